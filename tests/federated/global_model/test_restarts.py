"""Stops, restarts and revocations at awkward moments. Members share a board, and the test is their clock."""

import copy
from concurrent.futures import Future
from typing import Any

import pytest
import torch
from federated.global_model.hospitals import INTERVAL_STEPS, NUM_STEPS, Site, Student

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.assembly.updates import Updates
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.exchange import NO_VERSION
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ChecksumError, ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import METADATA, ContributionMetadata
from p2pcodistill.federated.global_model.events import ContributionLeftOut, MembersAwaited
from p2pcodistill.federated.global_model.status import event_in_words

NAMES = ("a", "b", "c")


class Members:
    """`orders` are fields of the inbox that the node sets."""

    def __init__(self) -> None:
        self.board = MemoryBoard()
        self.orders: dict[str, Any] = {}
        self.events: list[Event] = []
        self.now_s = 0.0

    def _sleep(self, _duration_s: float) -> None:
        self.now_s += 1.0

    def launch(
        self,
        name: str,
        site: Site | None = None,
        *,
        wait_s: float = 0.0,
        max_lead_intervals: float = 0.2,
        **options: Any,
    ) -> Student:
        exchange: Any = self.board.exchange(name, NAMES, on_event=self.events.append)
        self.exchange = exchange
        inbox = exchange.inbox
        exchange.inbox = lambda: inbox()._replace(**self.orders)

        def join(model: torch.nn.Module, **known: Any) -> Codistiller:
            return make_codistiller(
                model,
                CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
                exchange=exchange,
                teachers=[{other: 1.0 for other in NAMES if other != name}],
                site=name,
                global_model=GlobalModelConfig(wait_s=wait_s, max_lead_intervals=max_lead_intervals),
                **known | {"clock": lambda: self.now_s, "sleep": self._sleep} | options,
            )

        return Student(NAMES.index(name), site or Site(), join)

    def train(self, name: str, site: Site | None = None) -> Student:
        student = self.launch(name, site)
        while student.update():
            pass
        return student

    def resume(self, name: str, saved: dict[str, Any]) -> Student:
        student = self.launch(name)
        student.codistiller.load_state_dict(saved)
        return student

    def warnings(self) -> list[str]:
        return [event.why for event in self.events if isinstance(event, WorkerWarned)]

    def published_step(self, name: str) -> int:
        return ContributionMetadata.decode(self.board.newest[name].tensors[METADATA]).step


def test_a_loop_that_never_calls_wait_contributes_every_step_and_trains_nothing_when_run_again() -> None:
    members = Members()
    first = members.train("a")
    assert members.published_step("a") == NUM_STEPS
    again = members.train("a")
    assert again.num_updates == 0
    assert again.codistiller.global_model.digest == first.codistiller.global_model.digest
    assert members.now_s < 5, "nothing is waited for in vain"


def test_a_site_that_is_stopped_while_it_waits_publishes_its_last_steps() -> None:
    members = Members()
    for name in "bc":
        members.launch(name).codistiller.wait()
    student = members.launch(
        "a", wait_s=600.0, max_lead_intervals=0.5, sleep=lambda _s: members.orders.update(stop_requested=True)
    )
    while student.update():
        pass
    assert INTERVAL_STEPS < student.num_updates < 2 * INTERVAL_STEPS
    assert members.published_step("a") == student.num_updates


@pytest.mark.parametrize(("stop_step", "published"), [(2, [0, 10]), (12, [0, 10, 20]), (18, [0, 10, 18, 22])])
def test_updates_that_are_too_few_to_leave_at_a_stop_leave_with_later_ones(
    stop_step: int, published: list[int]
) -> None:
    members, steps = Members(), {0}
    student = members.launch("a")
    for step in range(1, stop_step + 1):
        members.orders["stop_requested"] = step == stop_step
        student.update()
        steps.add(members.published_step("a"))
    members.orders.clear()
    resumed = members.resume("a", copy.deepcopy(student.codistiller.state_dict()))
    resumed.codistiller.wait()
    torch.testing.assert_close(resumed.model.state_dict(), student.model.state_dict(), atol=1e-2, rtol=0)
    while resumed.update():
        steps.add(members.published_step("a"))
    assert sorted(steps)[: len(published)] == published
    assert members.published_step("a") == NUM_STEPS == stop_step + resumed.num_updates


def ignore_stop(student: Student) -> None:
    """Like a loop that never looks at `stop_requested`."""
    while student.codistiller.num_steps < NUM_STEPS:
        student.update()
    student.codistiller.finish()


def test_a_loop_that_ignores_a_stop_publishes_once_and_the_rest_only_if_that_is_resumed() -> None:
    members = Members()
    student = members.launch("a")
    checkpoint_after(student, 14)
    members.orders["stop_requested"] = True
    student.update()
    at_stop = members.board.newest["a"]
    ignore_stop(student)
    assert members.board.newest["a"] is at_stop and members.published_step("a") == 15

    members.orders.clear()
    resumed = members.resume("a", copy.deepcopy(student.codistiller.state_dict()))
    resumed.codistiller.wait()
    assert members.published_step("a") == NUM_STEPS
    torch.testing.assert_close(resumed.model.state_dict(), student.model.state_dict(), atol=1e-2, rtol=0)


@pytest.mark.parametrize("calls_wait", [True, False])
def test_a_site_that_is_stopped_while_it_is_held_at_its_start_contributes_nothing(calls_wait: bool) -> None:
    members = Members()
    student = members.launch("a", wait_s=600.0, sleep=lambda _s: members.orders.update(stop_requested=True))
    if not calls_wait:
        student.codistiller.step()
    ignore_stop(student)
    assert members.published_step("a") == 0


def test_a_training_checkpoint_makes_up_for_a_frame_that_a_crash_has_lost() -> None:
    members = Members()
    student = members.launch("a")
    for _ in range(2):
        stored = dict(members.board.newest)
        for _ in range(INTERVAL_STEPS):
            student.update()
    saved = copy.deepcopy(student.codistiller.state_dict())
    members.board.newest.update(stored)
    resumed = members.launch("a")
    resumed.codistiller.load_state_dict(saved)
    resumed.codistiller.wait()
    assert members.published_step("a") == 2 * INTERVAL_STEPS
    torch.testing.assert_close(resumed.model.state_dict(), student.model.state_dict(), atol=1e-3, rtol=0)


def checkpoint_after(student: Student, num_updates: int) -> dict[str, Any]:
    for _ in range(num_updates):
        student.update()
    return copy.deepcopy(student.codistiller.state_dict())


def test_a_crash_loses_none_of_the_steps_that_a_training_checkpoint_holds() -> None:
    stopped, crashed = Members(), Members()
    for members in (stopped, crashed):
        members.train("b")
    student = stopped.launch("a")
    checkpoint_after(student, 16)
    stopped.orders["stop_requested"] = True
    student.update()
    stopped.orders.clear()
    expected = stopped.launch("a")
    expected.codistiller.wait()

    saved = checkpoint_after(crashed.launch("a"), 17)
    crashed.orders["stop_requested"] = True  # a launch that ends before it knows the members keeps them, too
    brief = crashed.resume("a", saved).codistiller
    brief.wait()
    crashed.orders.clear()
    assert crashed.published_step("a") == INTERVAL_STEPS
    for _ in range(2):  # the second launch finds them published
        resumed = crashed.resume("a", brief.state_dict())
        resumed.codistiller.wait()
        assert crashed.published_step("a") == 17
        for found, weights in zip(resumed.model.parameters(), expected.model.parameters(), strict=True):
            assert (found - weights).square().mean().sqrt() < 3e-3


@pytest.mark.parametrize(("num_saved", "told"), [(0, "loses all"), (15, "up to step 15")])
def test_a_site_whose_own_frames_cannot_be_read_says_what_is_lost(num_saved: int, told: str) -> None:
    members, damaged = Members(), Future[Any]()
    student = members.launch("a")
    saved = checkpoint_after(student, num_saved)
    checkpoint_after(student, 20)
    resumed = members.resume("a", saved)
    damaged.set_exception(ChecksumError("a frame is damaged"))
    members.exchange.prepare = lambda _offer: damaged
    assert resumed.codistiller.skip_published_steps() == members.published_step("a") == num_saved
    (warning,) = members.warnings()
    assert "a frame is damaged" in warning and told in warning


def test_a_site_that_was_refused_for_its_start_joins_once_that_is_corrected() -> None:
    members = Members()
    members.train("b")
    members.train("a", Site(seed=1))
    again = members.train("a")
    assert again.codistiller.global_model.steps == {"a": NUM_STEPS, "b": NUM_STEPS}
    assert again.num_updates == NUM_STEPS and "other weights" in members.warnings()[0]


def test_a_site_that_refuses_a_member_names_that_while_it_waits_and_after_a_stop() -> None:
    members = Members()
    members.launch("b", Site(seed=1)).codistiller.wait()
    student = members.launch("a", wait_s=600.0, sleep=None)
    for _ in range(2):
        for _ in range(5):
            student.codistiller.poll()
            members.now_s += 1.0
        members.launch("c", Site(seed=2)).codistiller.wait()
    assert [event_in_words(event, "a") for event in members.events if isinstance(event, MembersAwaited)] == [
        "waits for c to start, for at most 600 s",
        "waits for b and c to send a model that fits, in place of the one that was refused, for at most 30 s",
    ]

    members.orders["stop_requested"] = True
    ignore_stop(student)
    student.codistiller.close()
    refused, stopped = members.warnings()
    assert "was stopped" in stopped and "resume" not in stopped
    assert "contribution of b and c: it began with other weights" in refused


def test_a_stop_after_the_first_step_of_a_warm_up_is_not_followed_by_a_verdict_of_divergence() -> None:
    members = Members()
    student = members.launch("a", Site(learning_rate=1e-5))
    student.codistiller.wait()
    members.orders["stop_requested"] = True
    student.update()
    members.orders.clear()
    members.train("a")
    assert not any(isinstance(event, ContributionLeftOut) for event in members.events)


def test_members_in_lockstep_are_not_held_after_their_last_step() -> None:
    members = Members()
    students = [members.launch(name, wait_s=600.0, max_lead_intervals=0.0, sleep=None) for name in NAMES]
    for _ in range(2 * NUM_STEPS):
        for codistiller in (student.codistiller for student in students):
            codistiller.poll()
            if not codistiller.is_held and codistiller.num_steps < NUM_STEPS:
                codistiller.step()
    states = [(student.codistiller.num_steps, student.codistiller.is_held) for student in students]
    assert states == [(NUM_STEPS, False)] * len(NAMES)


def test_the_number_of_steps_may_be_any_kind_of_whole_number() -> None:
    members = Members()
    members.launch("a", num_steps=60.0).codistiller.wait()
    assert members.published_step("a") == 0, "the others can read its metadata"


@pytest.mark.parametrize("wrong", [{"num_steps": 62.5}, {"num_steps": -1}, {"class_counts": 5}])
def test_what_no_site_can_have_is_refused_by_join(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"{next(iter(wrong))}="):
        Members().launch("a", **wrong)


def test_a_library_that_repeats_steps_hears_a_request_to_stop() -> None:
    members = Members()
    members.train("a")
    codistiller = members.launch("a").codistiller
    updates = Updates(codistiller, 0, NUM_STEPS)
    updates.step(is_last=False)
    assert not codistiller.stop_requested
    members.orders["stop_requested"] = True
    updates.step(is_last=False)
    assert codistiller.stop_requested
    updates.finish(None)
    assert members.published_step("a") == NUM_STEPS


def test_a_late_site_no_longer_distils_what_a_revoked_member_has_taught() -> None:
    members = Members()
    for name in "bc":
        members.train(name)
    late = members.launch("a")
    late.codistiller.wait()
    members.orders["trusted_from"] = {"c": NO_VERSION}
    late.codistiller.exchanging.poll()
    logits_NK = late.model(late.inputs_NF)
    loss = late.codistiller.loss(logits_NK, late.inputs_NF, late.labels_N)
    (gradient_NK,) = torch.autograd.grad(loss, logits_NK)
    assert float(gradient_NK.abs().sum()) < 1e-4, (
        "its teacher is the model without that member, as it is itself"
    )


def test_a_late_site_that_resumes_near_its_end_still_distils_from_those_who_have_left() -> None:
    members = Members()
    members.train("b")
    saved = checkpoint_after(members.launch("a"), NUM_STEPS - INTERVAL_STEPS)
    resumed = members.resume("a", saved).codistiller
    resumed.wait()
    assert resumed.num_running_teachers == 1


def test_a_finished_site_that_is_not_offered_its_frames_keeps_the_running_statistics_of_its_checkpoint() -> (
    None
):
    """The node of a run's only member offers none."""
    first = Members().train("a", Site(has_norm=True))
    again = Members().launch("a", Site(has_norm=True))
    again.model.load_state_dict(first.model.state_dict())
    again.codistiller.load_state_dict(copy.deepcopy(first.codistiller.state_dict()))
    while again.update():
        pass
    assert again.num_updates == 0
    assert torch.equal(again.model[1].running_var, first.model[1].running_var)
    assert again.codistiller.global_model.digest == first.codistiller.global_model.digest


def test_a_site_without_a_checkpoint_goes_on_with_the_running_statistics_of_its_last_frame() -> None:
    members = Members()
    first = members.launch("a", Site(has_norm=True))
    first.codistiller.wait()
    checkpoint_after(first, 2 * INTERVAL_STEPS)
    again = members.launch("a", Site(has_norm=True))
    again.codistiller.wait()
    assert torch.equal(again.model[1].running_var, first.model[1].running_var)


def test_members_may_begin_to_count_their_classes_at_a_restart() -> None:
    members, counts = Members(), {"a": [90, 10, *[0] * 6], "b": [0, 0, 10, 90, *[0] * 4]}
    for name in counts:
        student = members.launch(name, class_counts=None)
        for _ in range(INTERVAL_STEPS):
            student.update()
    students = [members.launch(name, class_counts=own) for name, own in counts.items()]
    for _ in range(INTERVAL_STEPS + 2):
        for student in students:
            student.update()

    shifts = [student.codistiller.logit_shift for student in students]
    assert shifts[0][0] > 0 > shifts[0][3] and shifts[1][0] < 0 < shifts[1][3]
