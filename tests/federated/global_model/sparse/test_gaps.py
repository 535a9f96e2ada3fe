"""Old steps are pruned, and sites that lack them still end with the one model."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from federated.global_model.audit import audited
from federated.global_model.consortia import NUM_STEPS, SparseConsortium, back_up
from helpers.seeds import seeds
from helpers.wording import Naming

from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.core.checkpoint.log import CHECKPOINT
from p2pcodistill.core.telemetry.node_events import FramePublished, SumFetched, SumServed
from p2pcodistill.core.telemetry.training_events import TeacherRefused, WorkerWarned
from p2pcodistill.federated.global_model.events import MembersAwaited
from p2pcodistill.federated.global_model.sparse import entries, retention

MAX_LOSS = 1.15
soak = pytest.mark.soak


@pytest.fixture(autouse=True)
def audit(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(retention, "_MAX_FRAMES", 16)  # without a member that serves
    with audited():
        yield


def begun(names: str, duration_s: float, **options: Any) -> SparseConsortium:
    consortium = SparseConsortium(names, **options)
    consortium.start(names)
    consortium.wait(duration_s)
    return consortium


def end_well(consortium: SparseConsortium, names: str) -> None:
    """Sites that have ended at different times run their command again, as they advise."""
    consortium.run(names)
    if len({getattr(consortium.outcomes[name].finished, "digest", name) for name in names}) > 1:
        consortium.run(names)
    assert consortium.agreed(names).loss < MAX_LOSS


def warnings_of(consortium: SparseConsortium, site: str) -> str:
    return " ".join(event.why for event in consortium.of(WorkerWarned, site))


def test_old_steps_are_pruned_and_a_relaunch_needs_none_of_them() -> None:
    consortium = SparseConsortium("ab").run("ab")
    digest = consortium.agreed("ab").finished.digest

    assert len(consortium.of(FramePublished, "a")) > 27
    assert all(len(consortium.nodes["a"].store.frames(origin)) <= 12 for origin in "ab")
    assert consortium.run("ab").agreed("ab").finished.digest == digest
    assert consortium.of(SumFetched, "a") == consortium.of(WorkerWarned, "a") == []


@pytest.mark.parametrize("has_lost_folder", [False, True])
def test_no_sum_leaves_a_site_that_has_not_agreed_and_the_waiting_site_is_told(has_lost_folder: bool) -> None:
    consortium = SparseConsortium("ab", serves_checkpoints=False).run("ab" if has_lost_folder else "a")
    consortium.wipe("b")
    num_updates = consortium.num_updates("b")
    consortium.start("b")
    consortium.wait(30.0)

    assert consortium.of(SumServed, "a") == [] and not consortium.nodes["b"].store.frames(CHECKPOINT)
    assert consortium.num_updates("b") == num_updates
    assert consortium.of(MembersAwaited, "b")[-1].reason == "checkpoint"
    assert "serves_checkpoints" in consortium.of(WorkerWarned, "a")[-1].why
    assert consortium.of(WorkerWarned, "b")[-1].why == Naming("waits", "serves_checkpoints")

    consortium.nodes["b"].leave()
    consortium.wait(3.0)
    assert not consortium.nodes["b"].is_up, "it can be stopped while it waits"
    consortium.start("b")
    consortium.wait(3.0)
    consortium.configure("a", serves_checkpoints=True)
    end_well(consortium, "ab")
    assert len(consortium.of(SumFetched, "b")) == 1


@pytest.mark.parametrize("server", [pytest.param("a", marks=soak), "c"])
def test_one_server_is_enough_even_if_it_is_away(server: str) -> None:
    consortium = SparseConsortium(serves_checkpoints=False, num_tokens=3 * NUM_STEPS)
    consortium.configure(server, serves_checkpoints=True)
    consortium.start("abc")
    consortium.wait(6.0)
    consortium.kill("c")
    consortium.wait(11.0)
    end_well(consortium, "abc")

    assert len(consortium.of(SumFetched, "c")) == (server == "a")


def test_sides_that_have_ended_apart_come_to_agree_in_their_buffers_too() -> None:
    consortium = begun("ab", 6.0)
    consortium.cut("b")
    consortium.settle()
    consortium.heal("b")
    end_well(consortium, "ab")

    assert sum("discards" in warnings_of(consortium, name) for name in "ab") == 1


@pytest.mark.parametrize("budget", [pytest.param(None, marks=soak), 4 * NUM_STEPS])
@pytest.mark.parametrize("apart_s", [pytest.param(each, marks=[soak] * (each != 4)) for each in range(2, 10)])
def test_two_against_two_for_about_as_long_as_logs_reach(apart_s: int, budget: int | None) -> None:
    consortium = begun("abcd", 4.0, num_tokens=budget, late_s=0.1)
    consortium.cut("ad")
    consortium.wait(apart_s)
    consortium.heal("ad")
    end_well(consortium, "abcd")

    told = {name: warnings_of(consortium, name) for name in "abcd"}
    discarding = {name for name in told if "discards" in told[name]}
    assert discarding <= {*"ad"} or discarding <= {*"bc"}
    assert not any(consortium.of(TeacherRefused, name) for name in told)
    assert "cannot scale back" not in str(told)


@pytest.mark.parametrize("delay_s", [0.0, *(pytest.param(each, marks=soak) for each in (0.3, 0.6, 1.2))])
def test_a_kill_just_after_a_checkpoint_has_arrived(delay_s: float) -> None:
    consortium = begun("abc", 3.0, num_tokens=3 * NUM_STEPS, late_s=0.1)
    consortium.cut("c")
    consortium.wait(11.0)
    consortium.heal("c")
    consortium.wait_for(SumFetched, "c")
    consortium.wait(delay_s)
    consortium.kill("c")
    end_well(consortium, "abc")

    assert ["discards" in event.why for event in consortium.of(WorkerWarned, "c")] == [True]


@pytest.mark.parametrize("is_large", [pytest.param(False, marks=soak), True])
def test_a_backup_that_is_older_than_the_logs_loses_nothing(
    is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entries, "MAX_SHARED_BYTES", 1)
    with contextlib.ExitStack() as stack:
        for context in (as_if_large(1), in_fragments(4)) if is_large else ():
            stack.enter_context(context)
        consortium = begun("ab", 7.0)
        restore = back_up(consortium, "b")
        consortium.settle()
        digest = consortium.agreed("ab").finished.digest
        restore()

        assert consortium.run("b").agreed("ba").finished.digest == digest
    assert consortium.of(SumFetched, "b")
    assert any(event.is_fragment for event in consortium.of(FramePublished, "b")) == is_large


@pytest.mark.parametrize("at_s", [1.9, pytest.param(12.3, marks=soak)])
def test_a_step_that_only_one_member_has_got_before_its_site_lost_it_is_dropped(at_s: float) -> None:
    consortium = begun("abc", at_s)
    consortium.kill("a")
    consortium.wait_for(FramePublished, "c")
    consortium.wait(0.4)
    consortium.cut("b")
    consortium.wipe("c")
    consortium.start("ac")
    consortium.wait(5.0)
    consortium.heal("b")
    end_well(consortium, "abc")

    assert not consortium.of(TeacherRefused, "b")


def test_retiring_the_only_member_with_the_pruned_steps_ends_the_wait() -> None:
    consortium = SparseConsortium("ab", serves_checkpoints=False).run("a")
    consortium.start("b")
    consortium.wait(3.0)
    consortium.copies.revoke("a", keeps_contribution=True)
    end_well(consortium, "b")

    assert [*consortium.outcomes["b"].finished.left_out] == ["a"]
    assert "without the last steps of a" in warnings_of(consortium, "b")


@soak
def test_a_newcomer_gets_the_pruned_steps_of_a_retired_member() -> None:
    consortium = SparseConsortium().run("ab")
    consortium.copies.revoke("a", keeps_contribution=True)
    end_well(consortium, "bc")

    assert consortium.outcomes["c"].finished.steps == dict.fromkeys("abc", NUM_STEPS)


def test_a_lone_site_that_has_lost_its_sum_is_told_to_roll_back() -> None:
    consortium = begun("a", 12.0)
    consortium.kill("a")
    consortium.nodes["a"].store.drop(CHECKPOINT)

    assert consortium.run("a").outcomes["a"].said == Naming("lost", "--from")


@soak
def test_a_site_with_a_wrong_seed_joins_once_that_is_corrected() -> None:
    consortium = SparseConsortium()
    consortium.seeds["c"] = 1
    consortium.start("abc")
    consortium.wait(16.0)
    consortium.kill("c")
    del consortium.seeds["c"], consortium.checkpoints["c"]
    end_well(consortium, "abc")

    assert "other weights" in warnings_of(consortium, "c")


@soak
def test_weights_and_buffers_in_bfloat16() -> None:
    class Halved(SparseConsortium):
        def make_model(self) -> torch.nn.Module:
            model = super().make_model().bfloat16()
            model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
            model.register_forward_hook(lambda _, __, outputs: outputs.float())
            return model

    consortium = Halved("ab")
    consortium.start("ab")
    consortium.wait(15.0)
    consortium.wipe("b")
    end_well(consortium, "ab")

    assert consortium.of(SumFetched, "b")


@pytest.mark.parametrize("seed", seeds(20, in_ci=[15]))
def test_cuts_and_kills_that_overlap(seed: int) -> None:
    """With the seed 15, a loser's node prunes steps that it has to take back, after it has made its last one."""
    draw = random.Random(seed)
    consortium = begun("abcd", 2.0, num_tokens=4 * NUM_STEPS if seed % 4 else None, late_s=0.1)
    for _ in range(6):
        name = draw.choice("abcd")
        if not consortium.nodes[name].is_up:
            consortium.start(name)
        else:
            draw.choice([consortium.cut, consortium.cut, consortium.heal, consortium.kill])(name)
        consortium.wait(draw.uniform(0, 5))
    for name in "abcd":
        consortium.heal(name)
        consortium.wait(draw.uniform(0, 1.5))
    end_well(consortium, "abcd")
