"""Lingering: first for students, then to tell teachers, and for neither too long."""

import asyncio
import contextlib

import pytest
from helpers.patience import GENEROUS_S

from p2pcodistill.core.node import linger as lingering
from p2pcodistill.core.node.linger import linger


class Neighbours:
    """What gossip would know, set by hand."""

    def __init__(self, *, students_finished: bool, teachers_notified: bool) -> None:
        self.students_finished, self.teachers_notified = students_finished, teachers_notified
        self.moved = asyncio.Event()
        self.delivered: list[int] = []

    def learn(self, *, students_finished: bool | None = None, teachers_notified: bool | None = None) -> None:
        """Change what is known, and wake the lingering site."""
        if students_finished is not None:
            self.students_finished = students_finished
        if teachers_notified is not None:
            self.teachers_notified = teachers_notified
        self.moved.set()

    def linger(self, linger_s: float = 1e6) -> asyncio.Task[None]:
        """Linger in the background."""
        return asyncio.create_task(
            linger(self, self.moved, linger_s=linger_s, delivered=lambda: self.delivered)
        )


class Clock:
    """Replaces the `time` module for `linger`."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(lingering, "time", clock)
    return clock


async def has_ended(task: asyncio.Task[None]) -> bool:
    """Whether `task` has ended, after everything that can happen now has happened."""
    for _ in range(20):
        await asyncio.sleep(0)
    return task.done()


async def end_of(task: asyncio.Task[None]) -> None:
    async with asyncio.timeout(GENEROUS_S):
        await task


async def test_a_site_whose_teacher_is_away_just_then_waits_to_tell_it():
    neighbours = Neighbours(students_finished=True, teachers_notified=False)
    task = neighbours.linger()
    neighbours.learn()
    assert not await has_ended(task)
    neighbours.learn(teachers_notified=True)
    await end_of(task)


async def test_students_are_waited_for_first():
    neighbours = Neighbours(students_finished=False, teachers_notified=True)
    task = neighbours.linger()
    assert not await has_ended(task)
    neighbours.learn(students_finished=True, teachers_notified=False)
    assert not await has_ended(task)
    neighbours.learn(teachers_notified=True)
    await end_of(task)


async def test_who_waits_for_nobody_leaves_at_once():
    await end_of(Neighbours(students_finished=True, teachers_notified=True).linger())


@pytest.mark.parametrize("students_finished", [False, True])
async def test_no_time_to_linger_ends_it(students_finished):
    neighbours = Neighbours(students_finished=students_finished, teachers_notified=False)
    await end_of(neighbours.linger(linger_s=0.0))


async def test_teachers_that_are_gone_cost_a_moment_only(monkeypatch):
    monkeypatch.setattr(lingering, "TELL_TIMEOUT_S", 0.05)
    await end_of(Neighbours(students_finished=True, teachers_notified=False).linger())
    waiting = Neighbours(students_finished=False, teachers_notified=False).linger()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.2):
            await asyncio.shield(waiting)
    assert not waiting.done(), "students get their full time"
    waiting.cancel()


async def test_a_student_that_is_fetching_is_not_left_in_the_middle_of_it(clock):
    neighbours = Neighbours(students_finished=False, teachers_notified=True)
    task = neighbours.linger(linger_s=10.0)
    await has_ended(task)
    for second in range(5, 100, 5):
        neighbours.delivered = [*neighbours.delivered[-2:], second]  # only the last chunks are known
        clock.now_s = float(second)
        neighbours.moved.set()
        assert not await has_ended(task), "a chunk arrived only 5 s ago"
    clock.now_s = 104.0
    neighbours.moved.set()
    assert not await has_ended(task)
    clock.now_s = 105.0
    neighbours.moved.set()
    await end_of(task)


async def test_what_is_fetched_again_keeps_nobody_here(clock):
    neighbours = Neighbours(students_finished=False, teachers_notified=True)
    neighbours.delivered = [1]
    task = neighbours.linger(linger_s=10.0)
    await has_ended(task)
    for second, delivered in enumerate([[], [1], [2], [], [1, 2]], start=1):
        neighbours.delivered = delivered
        clock.now_s = 3.0 * second
        neighbours.moved.set()
        assert not await has_ended(task)
    clock.now_s = 19.0  # chunk 2 first arrived at 9 s
    neighbours.moved.set()
    await end_of(task)
