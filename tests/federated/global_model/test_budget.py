"""A run with one budget of tokens: nobody waits for a slow or absent site, and all follow the same progress."""

import contextlib
import functools
import itertools
from typing import Any

import pytest
import torch
from federated.global_model import labs
from federated.global_model.audit import also_sparse, sparse_in_soak
from federated.global_model.labs import (
    BATCH_ROWS,
    BUDGET,
    INTERVAL_STEPS,
    NUM_STEPS,
    STEP_S,
    Run,
    train,
)

from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.core.telemetry.training_events import (
    TeacherRefused,
    TeacherSwapped,
    WaitTimeoutChanged,
    WorkerWarned,
)
from p2pcodistill.federated.global_model import launching
from p2pcodistill.federated.global_model.events import (
    BudgetSpent,
    GlobalModelFinished,
    MembersAwaited,
    MembersGivenUp,
    TroublesChanged,
)
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.rounds import Rounds
from p2pcodistill.simulation.link_shape import LinkShape


def fault(kind: str, at_s: float) -> dict[str, Any]:
    return {"kind": kind, "sites": ("c",), "at_s": at_s}


def with_budget(**options: Any) -> Run:
    return train(**{"num_tokens": BUDGET, "late_steps": 2} | options)


_calm_with = functools.cache(with_budget)


@pytest.fixture
def calm(steps: dict[str, Any]) -> Run:
    return _calm_with(**steps)


def waiting_share(run: Run, site: str) -> float:
    """The share of the time between its first and its last exchange in which the site made no update."""
    times_s = [at_s for at_s, _ in run.timed(BudgetSpent, site)]
    return 1 - run.num_updates(site) * STEP_S / (times_s[-1] - times_s[0])


@also_sparse
def test_equal_sites_spend_the_budget_in_equal_parts(calm: Run) -> None:
    progresses = calm.launches["a"][0].progresses

    assert calm.differ() == calm.of(TroublesChanged, "a") == []
    assert [calm.num_updates(name) for name in "abc"] == [NUM_STEPS] * 3
    assert progresses == sorted(progresses)
    assert progresses[NUM_STEPS // 2] == pytest.approx(0.5, abs=0.01)
    assert calm.of(BudgetSpent, "a")[-1] == BudgetSpent(1.0, BUDGET, BUDGET // 3)


@pytest.mark.parametrize("is_large", [False, True])
@sparse_in_soak
def test_a_slow_site_makes_fewer_steps_and_holds_nobody_up(
    calm: Run, is_large: bool, steps: dict[str, Any]
) -> None:
    with as_if_large(2) if is_large else contextlib.nullcontext():
        run = with_budget(step_time_s={"c": 2 * STEP_S}, **steps)

    assert run.differ() == []
    assert run.num_updates("c") == pytest.approx(run.num_updates("a") / 2, rel=0.1)
    assert sum(map(run.num_updates, "abc")) * BATCH_ROWS == pytest.approx(BUDGET, rel=0.03)
    assert waiting_share(run, "a") < 0.02
    assert run.loss() < 1.15 * calm.loss()


@pytest.mark.parametrize("steps", ["dense"], indirect=True)
def test_a_site_with_fewer_than_four_updates_in_a_round_comes_late_and_still_counts(
    calm: Run, steps: dict[str, Any]
) -> None:
    run = with_budget(step_time_s={"c": 3 * STEP_S}, **steps)

    assert run.differ() == [] and waiting_share(run, "a") < 0.02
    assert run.num_updates("c") == pytest.approx(run.num_updates("a") / 3, rel=0.1)
    assert run.loss() < 1.3 * calm.loss()


@pytest.mark.in_ci("dense-kill")
@pytest.mark.parametrize("kind", ["kill", "leave"])
@sparse_in_soak
def test_a_site_that_comes_back_joins_at_the_present(calm: Run, kind: str, steps: dict[str, Any]) -> None:
    run = with_budget(faults=[fault(kind, 6.5), fault("restart", 15.0)], **steps)
    before, after = (lab.progresses for lab in run.launches["c"])
    present = next(spent.share for at_s, spent in run.timed(BudgetSpent, "a") if at_s > 15.0)

    assert run.differ() == []
    assert before[-1] < 0.35
    assert after[0] == pytest.approx(present, abs=0.07)
    assert waiting_share(run, "a") < 0.02
    assert run.loss() < 1.05 * calm.loss()
    assert run.of(WorkerWarned, "a") == [], "its old frames do not count as late"


def test_progress_from_a_training_checkpoint_does_not_make_a_site_take_its_link_for_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def with_running_clock(*arguments: Any) -> LocalMember:
        *others, clock = arguments
        ticks = itertools.count()  # virtual time stands still within a step
        return LocalMember(*others, lambda: clock() + 1e-6 * next(ticks))

    monkeypatch.setattr(launching, "LocalMember", with_running_clock)
    faults = [fault("kill", 3.7), fault("restart", 3.8)]  # after a checkpoint, and before the next exchange
    run = with_budget(num_tokens=BUDGET // 2, late_steps=2.5, faults=faults)

    assert labs.CHECKPOINT_STEPS < len(run.launches["c"][0].progresses) < 3 * INTERVAL_STEPS
    assert run.of(WorkerWarned, "c") == []


@sparse_in_soak
def test_a_member_whose_start_is_refused_stops_and_is_not_said_to_have_been_silent(
    monkeypatch: pytest.MonkeyPatch, steps: dict[str, Any]
) -> None:
    seeds, make_model = iter([0, 0, 1]), labs.make_model
    monkeypatch.setattr(labs, "make_model", lambda: make_model(next(seeds)))
    failures: dict[str, Exception] = {}
    run = with_budget(num_tokens=BUDGET // 10, on_failure=failures.__setitem__, **steps)

    assert [*failures] == ["c"] and "other weights" in str(failures["c"])
    assert run.num_updates("c") == 0
    assert run.of(TeacherRefused, "a")
    assert run.of(MembersGivenUp, "a") == []


@sparse_in_soak
def test_a_site_whose_job_is_still_queued_joins_later(calm: Run, steps: dict[str, Any]) -> None:
    run = with_budget(faults=[fault("join", 70.0)], **steps)

    assert run.differ() == []
    assert run.timed(BudgetSpent, "a")[0][0] < 61, "the others began without it after a minute"
    assert run.of(MembersAwaited, "a")[0] == MembersAwaited(0, ["c"], "start", 600.0, 60.0)
    at_s, timeout = run.timed(WaitTimeoutChanged, "a")[0]
    assert at_s + timeout.left_s == pytest.approx(run.timed(MembersGivenUp, "a")[0][0], abs=2), (
        "as `status` says"
    )
    assert run.of(MembersGivenUp, "a") == [MembersGivenUp(0, ["c"], "start", 60.0)]
    assert run.of(MembersGivenUp, "c") == []
    assert run.launches["c"][0].progresses[0] > 0.25
    assert run.loss() < 1.05 * calm.loss()


def test_a_late_site_on_a_slow_link_says_that_it_waits_for_the_present_model() -> None:
    slow = (LinkShape(bandwidth_mbit=0.02), LinkShape())
    run = with_budget(faults=[fault("join", 70.0)], shapes={("a", "c"): slow, ("b", "c"): slow})

    assert run.of(MembersAwaited, "c")[0].reason == "present"


@sparse_in_soak
def test_the_others_spend_the_budget_of_a_site_that_never_comes_back(
    calm: Run, steps: dict[str, Any]
) -> None:
    run = with_budget(faults=[fault("kill", 6.5)], **steps)
    finished = run.of(GlobalModelFinished, "a")[-1]

    assert run.differ(["a", "b"]) == []
    assert (finished.confirmed, finished.unfinished) == (["b"], ["c"])
    assert sum(finished.steps.values()) * BATCH_ROWS == pytest.approx(BUDGET, rel=0.03)
    assert {event.reason for event in run.of(MembersAwaited, "a")} == {"end"}
    assert [event.troubles for event in run.of(TroublesChanged, "a")] == [{"c": "silent"}]
    assert run.duration_s < 100
    assert run.loss() < 1.05 * calm.loss()


@sparse_in_soak
def test_a_site_that_comes_back_after_the_end_takes_the_model_and_trains_no_more(
    steps: dict[str, Any],
) -> None:
    run = with_budget(faults=[fault("kill", 6.5), fault("restart", 40.0)], **steps)

    assert run.differ() == []
    assert run.launches["c"][-1].progresses == []


@pytest.mark.in_ci("dense")
@also_sparse
def test_a_lost_disk_still_ends_with_one_good_model(calm: Run, steps: dict[str, Any]) -> None:
    run = with_budget(faults=[fault("replace", 8.5)], **steps)

    assert run.differ() == run.of(WorkerWarned, "a") == []
    assert run.loss() < 1.25 * calm.loss()


@pytest.mark.in_ci("dense-False")
@pytest.mark.parametrize("is_cut", [False, True])
@sparse_in_soak
def test_a_healed_partition_does_not_overshoot_while_its_backlog_travels(
    calm: Run, is_cut: bool, steps: dict[str, Any]
) -> None:
    with in_fragments(4200) if is_cut else contextlib.nullcontext():
        run = with_budget(
            faults=[fault("black-hole", 6.5), fault("heal", 15.0)], late_steps=2 - is_cut, **steps
        )

    assert run.differ() == run.of(WorkerWarned, "a") == []
    assert run.loss() < 1.1 * calm.loss()


@pytest.mark.soak
def test_a_fork_whose_backlog_stops_coming_stays_out_of_the_model() -> None:
    run = with_budget(faults=[fault("black-hole", 6.5), fault("heal", 15.0), fault("black-hole", 17.3)])
    counted_s = [at_s for at_s, event in run.timed(TeacherSwapped, "a") if event.teacher == "c"]

    assert run.differ(["a", "b"]) == []
    assert max(counted_s) < 15


@sparse_in_soak
def test_on_a_link_that_is_too_slow_the_interval_grows_and_the_site_says_so(
    calm: Run, steps: dict[str, Any]
) -> None:
    run = with_budget(late_steps=1.5 * INTERVAL_STEPS, **steps)

    assert run.differ() == []
    assert len(run.of(BudgetSpent, "a")) < 0.6 * len(calm.of(BudgetSpent, "a"))
    assert len(run.of(WorkerWarned, "a")) == 1
    assert run.loss() < 1.3 * calm.loss()


@pytest.mark.in_ci("upload")
@pytest.mark.parametrize("direction", [1, -1], ids=["upload", "download"])
def test_if_one_direction_between_two_sites_is_slow_both_lengthen_the_interval(direction: int) -> None:
    one_way = (LinkShape(bandwidth_mbit=0.008), LinkShape())[::direction]
    run = with_budget(names="ab", shapes={("a", "b"): one_way})

    assert run.differ() == []
    assert sum(map(run.num_updates, "ab")) * BATCH_ROWS == pytest.approx(BUDGET, rel=0.05)
    for name in "ab":
        (before_s, _), (last_s, _) = run.timed(BudgetSpent, name)[-4:-2]
        assert last_s - before_s > 2 * INTERVAL_STEPS * STEP_S
        assert len(run.of(WorkerWarned, name)) == 1


def test_a_very_slow_site_does_not_lengthen_the_interval_of_the_others() -> None:
    run = with_budget(step_time_s={"c": 8 * STEP_S}, late_steps=1, num_tokens=BUDGET // 2)

    assert run.num_updates("a") < 1.2 * INTERVAL_STEPS * len(run.of(BudgetSpent, "a"))
    assert run.of(WorkerWarned, "a") == []


@sparse_in_soak
def test_frames_are_passed_on_along_a_ring(steps: dict[str, Any]) -> None:
    run = with_budget(
        names=("a", "b", "c", "d", "e"), topology="ring", step_time_s={"e": 2 * STEP_S}, **steps
    )

    assert run.differ() == []
    assert sum(map(run.num_updates, "abcde")) * BATCH_ROWS == pytest.approx(BUDGET, rel=0.03)


@pytest.mark.parametrize(
    ("latenesses", "expected"),
    [([1, 1, 9, 1, 9, 9], [10, 10, 10, 10, 27, 27]), ([9, 1, 1], [10, 10, 10]), ([9, 9], [10, 27])],
)
def test_one_late_round_does_not_stretch_the_interval(latenesses: list[int], expected: list[int]) -> None:
    rounds, intervals = Rounds(10), []
    for its_round, late_steps in enumerate(latenesses, start=1):
        rounds.exchange(10, ["b"])
        rounds.hear({"b": its_round}, 0)
        rounds.take("b", its_round, late_steps)
        intervals.append(rounds.interval_steps)

    assert intervals == expected


def test_frames_that_queue_up_stretch_the_interval_before_any_has_arrived_but_a_lost_frame_does_not() -> None:
    rounds = Rounds(10)
    rounds.take("b", 0, 0)
    rounds.exchange(10, ["b"])
    rounds.hear({"b": 1}, 0)
    rounds.hear({"b": 1}, 14)
    assert rounds.interval_steps == 10

    rounds.hear({"b": 2}, 15)
    rounds.hear({"b": 2}, 500)
    assert rounds.interval_steps == 45


@sparse_in_soak
def test_a_finished_run_goes_on_in_silence_when_all_raise_the_budget(steps: dict[str, Any]) -> None:
    run = with_budget(num_tokens=BUDGET // 5, **steps)
    num_updates, copies = run.num_updates("a"), run.copies
    for name, site in copies.network.sites.items():
        site.kill()
        ranks = copies._ranks[name]
        ranks._global_model = ranks._global_model.model_copy(update={"num_tokens": 2 * BUDGET // 5})
    for site in copies.network.sites.values():
        site.start()
    copies.network.clock.run(copies.now_s + 0.5)
    copies.run()

    assert run.num_updates("a") == pytest.approx(2 * num_updates, rel=0.2)
    assert run.differ() == [] and run.of(WorkerWarned, "a") == []


@pytest.mark.in_ci("dense-False")
@pytest.mark.parametrize("is_cut", [False, True])
@sparse_in_soak
def test_dropped_intervals_spend_no_budget_and_their_site_stops(
    calm: Run, is_cut: bool, monkeypatch: pytest.MonkeyPatch, steps: dict[str, Any]
) -> None:
    draw = labs.draw
    num_drawn = itertools.count()

    def spoilt_at_c(num_rows: int, generator: torch.Generator) -> tuple[torch.Tensor, torch.Tensor]:
        inputs_NF, targets_NK = draw(num_rows, generator)
        if generator.initial_seed() == 2 and next(num_drawn) % 3 == 0:
            inputs_NF[0] = torch.nan
        return inputs_NF, targets_NK

    monkeypatch.setattr(labs, "draw", spoilt_at_c)
    failures: dict[str, Exception] = {}
    with in_fragments(4200) if is_cut else contextlib.nullcontext():
        run = with_budget(
            step_time_s={"c": STEP_S / 2}, late_steps=1, on_failure=failures.__setitem__, **steps
        )

    assert [*failures] == ["c"] and "dropped every interval" in str(failures["c"])
    assert run.num_updates("c") < 18 * INTERVAL_STEPS
    assert sum(map(run.num_updates, "ab")) * BATCH_ROWS == pytest.approx(BUDGET, rel=0.03)
    assert run.of(GlobalModelFinished, "a")[-1].weights["c"] < 0.01 * BUDGET
    assert run.loss() < 1.1 * calm.loss()


def behind_a_firewall(late: str, *later: dict[str, Any], **options: Any) -> Run:
    times_s = {"black-hole": 0.0, "join": 14.0, "heal": 20.0}
    faults = [{"kind": kind, "sites": (*late,), "at_s": at_s} for kind, at_s in times_s.items()]
    return with_budget(faults=[*faults, *later], wait_s=1.0, late_steps=0.5, **options)


@pytest.mark.in_ci("dense-cd-False")
@pytest.mark.parametrize(("late", "is_large"), [("c", True), ("cd", False)])
@sparse_in_soak
def test_latecomers_behind_a_firewall_take_the_model_of_the_run(
    calm: Run, late: str, is_large: bool, steps: dict[str, Any]
) -> None:
    with contextlib.ExitStack() as stack:
        for context in (as_if_large(1), in_fragments(4200)) if is_large else ():
            stack.enter_context(context)
        run = behind_a_firewall(late, names="ab" + late, **steps)
    counted = run.of(GlobalModelFinished, "a")[-1].weights
    history = run.launches["a"][0].codistiller.exchanging.syncer.coordinator.member.own.metadata.history

    assert run.differ() == []
    assert sum(counted.values()) == pytest.approx(BUDGET, rel=0.04)
    for name in late:
        assert history.apart[name].num_settled == 0, "a has scaled nothing back"
        assert sum("cut off" in event.why for event in run.of(WorkerWarned, name)) == 1
        assert 0 < counted[name] < (run.num_updates(name) - 3 * INTERVAL_STEPS) * BATCH_ROWS
    assert run.loss() < 1.1 * calm.loss()


@sparse_in_soak
def test_a_latecomer_that_never_gets_the_model_of_the_run_stays_out_of_it(steps: dict[str, Any]) -> None:
    only_uploads = (LinkShape(bandwidth_mbit=0.01), LinkShape())
    shapes = {("a", "c"): only_uploads, ("b", "c"): only_uploads}
    run = behind_a_firewall("c", fault("kill", 27.0), shapes=shapes, **steps)

    assert "c" in run.launches["a"][0].codistiller.exchanging.syncer.coordinator.member.deferred
    assert run.differ("ab") == []
    assert not run.of(GlobalModelFinished, "a")[-1].steps.get("c")
