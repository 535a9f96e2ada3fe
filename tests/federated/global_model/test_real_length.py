"""Members go by the length that their runs turn out to have. They run in virtual time, and frames are late."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from federated.global_model.hospitals import NUM_STEPS, Run, Site, Student, train

from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.events import MembersGivenUp
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.resuming import resume
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import WeightDeltas

PLANNED_STEPS = 6000


def member_of(run: Run, name: str) -> LocalMember:
    return run.students[name].codistiller.exchanging.syncer.coordinator.member


def planning(lengths: Callable[[int], int]) -> Callable[[Student], None]:
    """As a trainer, whose first length is only an estimate."""

    def before_step(student: Student) -> None:
        student.codistiller._progress._given_steps = None
        student.codistiller.plan_steps(lengths(student.codistiller.num_steps))

    return before_step


@pytest.mark.parametrize("first_steps", [NUM_STEPS // 3, 10 * NUM_STEPS])
def test_members_keep_pace_by_a_length_that_changes(first_steps: int) -> None:
    changing = Site(
        planned_steps=first_steps, before_step=planning(lambda step: first_steps if step < 15 else NUM_STEPS)
    )
    run = train(names="ab", sites={"a": changing}, step_time_s={"a": 0.02, "b": 0.1}, late_steps=2)
    assert not run.of(MembersGivenUp, "a") + run.of(MembersGivenUp, "b") + run.differ()
    published = {
        name: [
            (time_s, event)
            for time_s, site, event in run.events
            if site == name and event.name == "frame-published"
        ]
        for name in "ab"
    }
    third_s = {name: next(time_s for time_s, event in published[name] if event.step >= 30) for name in "ab"}
    assert abs(third_s["a"] - third_s["b"]) < 2


def test_a_length_is_only_compared_once_it_is_published() -> None:
    seen = {}

    def before_step(student: Student) -> None:
        planning(lambda step: NUM_STEPS if step < 12 else 90)(student)
        seen[student.codistiller.num_steps] = (
            student.codistiller.exchanging.syncer.coordinator.member.own.metadata.num_steps
        )

    run = train(names="ab", sites={"a": Site(before_step=before_step)})
    assert (seen[19], seen[20], member_of(run, "b").others["a"].num_steps) == (NUM_STEPS, 90, 90)


def logging(losses: tuple[float, ...]) -> Callable[[Student], None]:
    logged = dict(zip((5, 10, 15), losses, strict=False))

    def before_step(student: Student) -> None:
        if loss := logged.get(student.codistiller.num_steps):
            student.codistiller.log(val_loss=loss)

    return before_step


@pytest.mark.parametrize(
    ("losses", "is_done"),
    [((2.0, 1.0, 1.2), True), ((2.0, 1.0, 0.9), False), ((), False)],
    ids=["stalled", "still learning", "nothing logged"],
)
def test_a_site_whose_loss_has_risen_takes_a_member_that_stops_early_for_done(
    losses: tuple[float, ...], is_done: bool
) -> None:
    sites = {
        "a": Site(num_steps=25, planned_steps=PLANNED_STEPS),
        "b": Site(planned_steps=PLANNED_STEPS, before_step=logging(losses)),
    }
    run = train(names="ab", sites=sites, late_steps=2)
    pace = run.students["b"].codistiller.exchanging.syncer.coordinator.pace
    assert pace.absent == ([] if is_done else ["a"]) and not run.differ()


def test_members_that_stop_within_an_interval_end_with_the_model_of_a_right_plan() -> None:
    weights = []
    for planned_steps in (25, PLANNED_STEPS):
        site = Site(num_steps=25, planned_steps=planned_steps, before_step=logging((2.0, 1.0, 1.2)))
        run = train(names="abc", sites=dict.fromkeys("abc", site), interval_steps=50, late_steps=2)
        weights.append(torch.nn.utils.parameters_to_vector(run.students["a"].model.parameters()))
    assert (weights[0] - weights[1]).norm() < 0.01 * weights[0].norm()


@pytest.mark.parametrize(
    ("planned", "expected"), [(900, (40, True)), (1200, (1200, False)), (500, (500, True))]
)
def test_only_a_longer_plan_than_the_first_reopens_a_finished_run(
    planned: int, expected: tuple[int, bool]
) -> None:
    empty = Contribution(
        ContributionMetadata(num_steps=planned), WeightDeltas(torch.zeros(4).half()), torch.zeros(0), {}
    )
    work = TrainingStats.decode(b'{"first_steps":900}')  # as 0.8.0 stores it
    ended = ContributionMetadata(step=40, num_exchanges=4, num_steps=40, is_final=True, work=work)
    own, _ = resume("a", empty, None, replace(empty, metadata=ended), num_spent=0)
    assert (own.metadata.num_steps, own.metadata.is_final) == expected
