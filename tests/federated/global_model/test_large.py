"""Members with a large model hold each thing once, and work beside training. Here, small ones are made to do the same."""

import copy
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch
from federated.global_model import hospitals, test_events, test_histories
from federated.global_model.hospitals import INTERVAL_STEPS, Site, Student
from federated.global_model.test_restarts import Members
from helpers.seeds import seeds

from benchmarks.sites.as_if_large import as_if_large
from p2pcodistill.core.telemetry.training_events import TeacherSwapped
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.dense import round_stochastically
from p2pcodistill.federated.global_model.events import ContributionLeftOut
from p2pcodistill.federated.global_model.vectors import StoredVector, WeightDeltas, pieces

DELAY_STEPS = 3


@pytest.fixture(autouse=True)
def _large() -> Iterator[None]:
    with as_if_large(DELAY_STEPS, piece=1000):
        yield


def weights_of(student: Student) -> torch.Tensor:
    return torch.cat([weights.detach().flatten().float() for weights in student.model.parameters()])


def updated(student: Student, num_updates: int) -> Student:
    for _ in range(num_updates):
        student.update()
    return student


def beside_a_finished_member() -> tuple[Members, Student]:
    members = Members()
    members.train("b")
    return members, members.launch("a")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_all_members_end_with_one_good_model(dtype: torch.dtype) -> None:
    run = hospitals.train(sites=dict.fromkeys(hospitals.NAMES, Site(dtype=dtype)))
    assert not run.differ()
    assert hospitals.accuracy(run.students["a"].model.float()) > 0.65, "a lone site has 0.25"


@pytest.mark.parametrize("seed", seeds(100, in_ci=[0]))
def test_after_any_history_all_hold_one_good_model(seed: int) -> None:
    test_histories.test_after_any_history_all_hold_one_good_model(seed)


def test_a_refused_version_does_not_move_the_one_that_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    test_events.test_a_jump_is_refused_whatever_its_member_counts_and_its_last_sound_version_stays(
        monkeypatch
    )


def test_training_goes_on_during_an_exchange_and_what_it_learns_is_kept() -> None:
    members = Members()
    student = updated(members.launch("a"), 2 * INTERVAL_STEPS + DELAY_STEPS - 1)
    assert members.published_step("a") == INTERVAL_STEPS
    updated(student, 1)
    assert members.published_step("a") == 2 * INTERVAL_STEPS
    # Nobody else is there, so its share is all of its progress.
    alone = Members().launch("a")
    alone.codistiller.wait()
    alone.codistiller.step = lambda: None
    updated(alone, 2 * INTERVAL_STEPS + DELAY_STEPS)
    torch.testing.assert_close(weights_of(student), weights_of(alone), atol=2e-3, rtol=0)


@pytest.mark.parametrize("num_updates", [INTERVAL_STEPS + 1, INTERVAL_STEPS + DELAY_STEPS + 1])
def test_a_checkpoint_during_an_exchange_holds_as_much_as_a_stop_then_publishes(num_updates: int) -> None:
    (stopped, student), (crashed, twin) = beside_a_finished_member(), beside_a_finished_member()
    updated(student, num_updates).codistiller.publish()
    saved = copy.deepcopy(updated(twin, num_updates).codistiller.state_dict())
    (resumed := crashed.resume("a", saved).codistiller).wait()
    if num_updates % INTERVAL_STEPS < 4:  # too few to leave before the end
        assert crashed.published_step("a") == INTERVAL_STEPS
        resumed.publish()
    assert crashed.published_step("a") == stopped.published_step("a") == num_updates
    found, expected = (
        members.board.newest["a"].tensors["0.weight"].float() for members in (crashed, stopped)
    )
    assert (found - expected).norm() < 0.1 * expected.norm()


def test_an_exchange_that_finds_the_member_busy_is_put_off_by_at_most_an_interval() -> None:
    with as_if_large(10 * INTERVAL_STEPS):
        members = Members()
        student = updated(members.launch("a"), 3 * INTERVAL_STEPS - 1)
        assert members.published_step("a") == 0
        updated(student, 1)
        assert members.published_step("a") == INTERVAL_STEPS
        student.codistiller.state_dict()
        assert members.published_step("a") == 3 * INTERVAL_STEPS


def test_weights_that_have_diverged_are_replaced_with_all_steps_since() -> None:
    members = Members()
    student = updated(members.launch("a"), INTERVAL_STEPS - 1)
    student.model[0].weight.data.fill_(torch.nan)
    updated(student, 1 + DELAY_STEPS)
    assert weights_of(student).isfinite().all()
    updated(student, 2 * INTERVAL_STEPS)
    assert [event.step for event in members.events if isinstance(event, ContributionLeftOut)] == [
        INTERVAL_STEPS
    ]


def fail_to_publish(members: Members) -> None:
    members.exchange.publish = mock.Mock(side_effect=MemoryError("no room for the contribution"))


def test_a_stop_at_the_end_of_an_interval_does_not_hide_that_the_exchange_fails() -> None:
    members = Members()
    student = updated(members.launch("a"), INTERVAL_STEPS - 1)
    fail_to_publish(members)
    members.orders["stop_requested"] = True
    with pytest.raises(MemoryError):
        student.update()


def test_closing_completes_the_exchange_that_is_under_way_or_says_why_not() -> None:
    members = Members()
    updated(members.launch("a"), INTERVAL_STEPS).codistiller.close()
    assert members.published_step("a") == INTERVAL_STEPS and not members.warnings()
    student = updated(members.launch("b"), INTERVAL_STEPS - 1)
    fail_to_publish(members)
    updated(student, 1).codistiller.close()
    (warning,) = members.warnings()
    assert "no room for the contribution" in warning


def test_a_site_that_loads_a_checkpoint_while_an_exchange_is_put_off_still_hears_the_others() -> None:
    with as_if_large(10 * INTERVAL_STEPS):
        members = Members()
        student = updated(members.launch("a"), 1)
        saved = copy.deepcopy(student.codistiller.state_dict())
        updated(student, 2 * INTERVAL_STEPS - 1).codistiller.load_state_dict(saved)
        student.codistiller.wait()
        members.train("b")
        members.events.clear()
        for _ in range(11 * INTERVAL_STEPS):  # as while it is held
            student.codistiller.exchanging.poll()
    assert "b" in [event.teacher for event in members.events if isinstance(event, TeacherSwapped)]


def test_pieces_are_the_same_however_a_vector_is_divided() -> None:
    values_N = torch.arange(2040).half()
    amounts = WeightDeltas(*values_N.clone().split_with_sizes([0, 3, 997, 0, 0, 1020, 20, 0]))
    assert torch.equal(torch.cat([amounts[piece] for piece in pieces(len(amounts))]), values_N)
    assert torch.equal(amounts.flat_N, values_N)


def test_memory_is_used_again_once_nothing_refers_to_it() -> None:
    first = vectors.empty_float16(777)
    address, view = first.data_ptr(), first[5:]
    del first
    second = vectors.empty_float16(777)
    assert second.data_ptr() != address
    del view
    assert vectors.empty_float16(777).data_ptr() == address


def test_steps_that_are_too_small_for_float16_add_up() -> None:
    amounts_P = torch.tensor([1.0, -1.0, 0.01]).half()
    for turn in range(1000):
        amounts_P = round_stochastically(amounts_P.float() + torch.tensor([1e-4, 1e-4, 0.0]), 0, turn).half()
    assert amounts_P.tolist() == pytest.approx([1.1, -0.9, 0.01], rel=0.005)


def test_a_stored_vector_leaves_no_file_and_can_be_saved(tmp_path: Path) -> None:
    values_N = torch.randn(2500)
    stored = StoredVector(values_N, tmp_path)
    assert not any(tmp_path.iterdir())
    assert torch.equal(torch.cat([stored[piece].clone() for piece in pieces(len(stored))]), values_N)
    torch.save(stored.mapped(), tmp_path / "saved")
    assert torch.equal(torch.load(tmp_path / "saved", weights_only=True), values_N)
