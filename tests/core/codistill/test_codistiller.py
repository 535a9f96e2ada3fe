"""The codistiller: one loss term and one call per step, and what it publishes."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend, joined, linear, reference_of
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    SnapshotSkipped,
    StepMeasured,
    TeacherSwapped,
    TrainingEnded,
)
from p2pcodistill.errors import ConfigError

# --- the loss ------------------------------------------------------------------------------------------------


def test_a_student_on_its_own_trains_as_without_codistillation() -> None:
    model = linear(0)
    codistiller = joined(model, None)
    for _ in range(3):
        logits = model(torch.ones(2, 3))
        loss = codistiller.loss(logits, torch.ones(2, 3))
        assert loss.item() == 0 and codistiller.last_distillation_loss is None
        (logits.sum() + loss).backward()
        codistiller.step()
    codistiller.publish()
    codistiller.report(SnapshotSkipped(1, "busy", ""))
    codistiller.close()
    assert codistiller.num_steps == 3
    assert codistiller.exchange_s == 0
    assert not codistiller.stop_requested


def test_a_loop_that_fails_has_not_finished(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    codistiller.log(loss=2.0)
    with pytest.raises(ZeroDivisionError), contextlib.closing(codistiller):
        raise ZeroDivisionError
    ended = exchange.events[-1]
    assert isinstance(ended, TrainingEnded) and not ended.finished


def test_a_resumed_loop_does_not_tell_of_the_same_exchange_again(exchange: ScriptedExchange) -> None:
    first = joined(linear(0), exchange)
    first.exchange_s = 1000.0
    state = first.state_dict()
    resumed = joined(linear(0), exchange)
    resumed.load_state_dict(state)
    resumed.log(loss=2.0)
    [measured] = [event for event in exchange.events if isinstance(event, StepMeasured)]
    assert measured.exchange_s < 1000 <= resumed.exchange_s


def test_the_held_out_loss_of_a_loop_is_known_to_the_gate(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    codistiller.log(loss=0.1)
    assert unpack(codistiller.state_dict())["held_out_loss"] is None
    codistiller.log(val_loss=1.5)
    codistiller.step()
    codistiller.step()  # the ranks agree on it in a round, which ends with the next step
    assert unpack(codistiller.state_dict())["held_out_loss"] == 1.5
    other_unit = Codistiller(
        linear(0),
        EACH_STEP,
        exchange=exchange,
        teachers=[{"tokyo": 1.0}],
        criterion=lambda logits, _: logits.sum(),
    )
    other_unit.log(val_loss=812.0)
    other_unit.step()
    other_unit.step()
    assert unpack(other_unit.state_dict())["held_out_loss"] is None


def test_distillation_begins_after_burn_in_and_with_a_teacher(exchange: ScriptedExchange) -> None:
    model, peer = linear(0), linear(1)
    config = CodistillationConfig(burn_in_steps=4, agreement_interval_steps=1, loss="kl", weight=0.5)
    codistiller = joined(model, exchange, config)
    exchange.ready = reference_of(peer, 7)
    exchange.offer(7)
    inputs = torch.randn(5, 3)
    losses = []
    for _ in range(6):
        losses.append(codistiller.loss(model(inputs), inputs))
        codistiller.step()
    assert [loss.item() > 0 for loss in losses] == [False] * 4 + [True] * 2
    assert codistiller.last_distillation_loss is not None
    assert losses[-1].item() == pytest.approx(0.5 * codistiller.last_distillation_loss.item())
    log_q, log_p = model(inputs).log_softmax(-1), peer(inputs).log_softmax(-1)
    expected = (log_p.exp() * (log_p - log_q)).sum(-1).mean()
    assert codistiller.last_distillation_loss.item() == pytest.approx(expected.item(), rel=1e-2)


def test_padding_is_left_out_by_a_mask_whatever_models_say_of_it(exchange: ScriptedExchange) -> None:
    """The student agrees with its teacher at the positions that count. Elsewhere, neither is even finite."""
    model = linear(0)
    codistiller = joined(model, exchange)
    exchange.ready = reference_of(linear(1), 7)
    exchange.offer(7)
    inputs = torch.randn(5, 3)
    for _ in range(3):
        codistiller.loss(model(inputs), inputs)
        codistiller.step()
    mask = torch.tensor([1, 1, 1, 0, 0])
    padded = inputs.masked_fill(mask.unsqueeze(-1) == 0, torch.nan)
    targets = torch.zeros(5, dtype=torch.int64).masked_fill(mask == 0, -100)
    loss = codistiller.loss(model(padded), padded, targets, mask=mask)
    expected = codistiller.loss(model(inputs[:3]), inputs[:3], targets[:3])
    assert expected.item() > 0
    assert loss.item() == pytest.approx(expected.item())
    loss.backward()
    assert codistiller.teacher_weights == {"tokyo": 1.0}


def test_a_mask_of_another_shape_is_refused(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    with pytest.raises(ValueError, match=r"the mask has the shape \(4,\).*\(5, 4\)"):
        codistiller.loss(torch.zeros(5, 4), torch.zeros(5, 3), mask=torch.ones(4))


IN_BURN_IN = CodistillationConfig(burn_in_steps=100)


def returns_a_tuple(model: nn.Module, inputs: Any, state: Any) -> tuple[Any, Any]:
    return (model(inputs), None), None


@pytest.mark.parametrize(
    ("forward", "inputs", "sentence"),
    [
        (None, torch.ones(2, 7), "RuntimeError: .*mat1 and mat2"),
        (lambda model, inputs, state: model(inputs), torch.ones(3, 3), "too many values to unpack"),
        (returns_a_tuple, torch.ones(2, 3), "'tuple' object has no attribute"),
        (
            lambda model, inputs, state: (model(inputs)[:1], None),
            torch.ones(2, 3),
            r"\(1, 4\), the student's \(2, 4\)",
        ),
    ],
)
def test_a_forward_that_does_not_fit_is_told_at_the_first_step(
    exchange: ScriptedExchange, forward: Any, inputs: Tensor, sentence: str
) -> None:
    codistiller = Codistiller(
        linear(0), IN_BURN_IN, exchange=exchange, teachers=[{"tokyo": 1.0}], forward=forward
    )
    with pytest.raises(ConfigError, match=sentence) as raised:
        codistiller.loss(torch.zeros(2, 4), inputs)
    assert "forward=" in str(raised.value) and "\n" not in str(raised.value)
    assert raised.value.__cause__ is not None


def test_logits_without_classes_are_told_at_the_first_step(exchange: ScriptedExchange) -> None:
    codistiller = joined(nn.Linear(3, 1), exchange, IN_BURN_IN)
    with pytest.raises(ConfigError, match=r"no axis of classes.*outputs="):
        codistiller.loss(torch.zeros(2, 1), torch.ones(2, 3))


def test_each_teacher_that_runs_does_so_once_a_batch() -> None:
    ran: list[nn.Module] = []

    def forward(module: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        ran.append(module)
        return module(inputs), None

    board = MemoryBoard()
    for name in ("tokyo", "lagos"):
        board.exchange(name, ()).publish(take_snapshot(linear(0), 1))
    model = linear(0)
    codistiller = Codistiller(
        model,
        EACH_STEP.model_copy(update={"weight": 1.0}),
        exchange=board.exchange("berlin", ("tokyo", "lagos")),
        teachers=[{"tokyo": 2.0, "lagos": 1.0}, {"tokyo": 1.0}],
        num_students=0,
        forward=forward,
    )
    inputs, targets = torch.randn(5, 3), torch.zeros(5, dtype=torch.int64)
    codistiller.loss(model(inputs), inputs, targets)  # tries out one of them
    codistiller.step()
    nums_run = []
    for _ in range(8):
        ran.clear()
        num_running = codistiller.num_running_teachers
        codistiller.loss(model(inputs), inputs, targets)
        codistiller.step()
        assert len(ran) == len(set(ran)) == num_running
        nums_run.append(num_running)
    assert {1, 2} <= set(nums_run), "by the tables of the schedule, in turn"


def test_the_trial_happens_once_and_leaves_no_trace(exchange: ScriptedExchange) -> None:
    states: list[Any] = []

    def forward(model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        states.append(state)
        assert not model.training and torch.is_grad_enabled() == (len(states) == 2)
        return model(inputs), len(states)

    model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.5))
    config = CodistillationConfig(burn_in_steps=3, agreement_interval_steps=1)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], forward=forward)
    exchange.ready = reference_of(model, 10)
    exchange.offer(10)
    inputs = torch.ones(2, 3)
    random_state = torch.get_rng_state()
    codistiller.loss(torch.zeros(2, 4), inputs)
    assert torch.equal(torch.get_rng_state(), random_state)
    for _ in range(5):
        codistiller.step()
        codistiller.loss(torch.zeros(2, 4), inputs)
    assert states == [None, None, None, 3, 4], (
        "the trial and its check, then the teacher from its first state on"
    )


def test_two_students_of_one_process_come_to_agree() -> None:
    torch.manual_seed(0)
    board = MemoryBoard()
    models = {"berlin": linear(0), "tokyo": linear(1)}
    events: list[Event] = []
    students = {
        name: Codistiller(
            model,
            EACH_STEP,
            exchange=board.exchange(name, models.keys() - {name}, on_event=events.append),
            teachers=[{other: 1.0 for other in models if other != name}],
        )
        for name, model in models.items()
    }

    inputs = torch.randn(64, 3)

    def divergence() -> float:
        p, q = (model(inputs).softmax(-1) for model in models.values())
        return (p - q).abs().mean().item()

    before = divergence()
    for _ in range(60):
        for name, model in models.items():
            loss = students[name].loss(model(inputs), inputs)
            if loss.requires_grad:
                loss.backward()
                descend(model, 0.5)
            students[name].step()
    assert divergence() < 0.2 * before
    assert sum(isinstance(event, TeacherSwapped) for event in events) > 100


def test_the_scripts_default_device_and_dtype_make_no_difference() -> None:
    board, models, inputs = MemoryBoard(), {"berlin": linear(0), "tokyo": linear(1)}, torch.randn(8, 3)
    targets, events = torch.zeros(8, dtype=torch.int64), list[Event]()
    torch.set_default_dtype(torch.bfloat16)
    try:
        # Stands in for a GPU: tensors meant for the host must not be created there.
        with torch.device("meta"):
            students = {
                name: Codistiller(
                    model,
                    EACH_STEP,
                    exchange=board.exchange(name, models.keys() - {name}, on_event=events.append),
                    teachers=[{other: 1.0 for other in models if other != name}],
                )
                for name, model in models.items()
            }
            for _ in range(6):
                for name, model in models.items():
                    loss = students[name].loss(model(inputs), inputs, targets)
                    with torch.no_grad():
                        model.weight *= 1.1
                    students[name].step()
    finally:
        torch.set_default_dtype(torch.float32)
    assert loss.dtype == torch.float32 and loss.item() > 0
    assert any(isinstance(event, TeacherSwapped) for event in events)


def test_weights_that_are_not_finite_are_not_published() -> None:
    events: list[Event] = []
    model = linear(0)
    board = MemoryBoard()
    codistiller = Codistiller(
        model, EACH_STEP, exchange=board.exchange("berlin", (), on_event=events.append), teachers=[]
    )
    with torch.no_grad():
        model.get_parameter("weight")[0, 0] = float("nan")
    codistiller.step()
    assert not board.newest
    assert [type(event) for event in events] == [SnapshotSkipped]


# --- publishing ----------------------------------------------------------------------------------------------


def test_snapshots_are_published_at_their_interval_and_once_at_the_end(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = joined(model, exchange, CodistillationConfig(burn_in_steps=0, exchange_interval_steps=3))
    for _ in range(7):
        codistiller.step()
    codistiller.publish()
    codistiller.publish()
    assert [snapshot.step for snapshot in exchange.published] == [3, 6, 7]
    assert torch.equal(exchange.published[-1].tensors["weight"], model.get_parameter("weight"))
    assert codistiller.exchange_s > 0


def test_what_is_published_at_the_last_step_is_not_published_twice(exchange: ScriptedExchange) -> None:
    config = CodistillationConfig(burn_in_steps=3, exchange_interval_steps=3)
    codistiller = joined(linear(0), exchange, config)
    for _ in range(6):
        codistiller.step()
    codistiller.publish()
    assert [snapshot.step for snapshot in exchange.published] == [3, 6]


def test_in_burn_in_only_the_end_of_training_is_published(exchange: ScriptedExchange) -> None:
    config = CodistillationConfig(burn_in_steps=10, exchange_interval_steps=1)
    codistiller = joined(linear(0), exchange, config)
    for _ in range(9):
        codistiller.step()
    assert exchange.published == []
    codistiller.publish()
    assert [snapshot.step for snapshot in exchange.published] == [9]


def test_a_student_from_whom_nobody_learns_publishes_nothing(exchange: ScriptedExchange) -> None:
    codistiller = Codistiller(
        linear(0), EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], num_students=0
    )
    codistiller.step()
    codistiller.publish()
    assert exchange.published == []


# --- averaging -----------------------------------------------------------------------------------------------

AVERAGED = CodistillationConfig(burn_in_steps=4, exchange_interval_steps=2, published_average_decay=0.5)


def step_with_weights(codistiller: Codistiller, model: nn.Module, values: list[float]) -> None:
    for value in values:
        with torch.no_grad():
            model.get_parameter("weight").fill_(value)
        codistiller.step()


def test_the_average_of_the_student_is_published(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = joined(model, exchange, AVERAGED)
    step_with_weights(codistiller, model, [100.0, 100.0, 1.0, 3.0, 4.0])
    codistiller.publish()
    weights = [snapshot.tensors["weight"].unique().tolist() for snapshot in exchange.published]
    assert [snapshot.step for snapshot in exchange.published] == [4, 5]
    assert weights == [[2.0], [3.0]], "of the last interval of burn-in, and of what came after it"
    assert (model.get_parameter("weight") == 4).all()


def test_before_the_average_has_begun_the_student_itself_is_published(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = joined(model, exchange, AVERAGED)
    step_with_weights(codistiller, model, [1.0, 2.0])
    codistiller.publish()
    assert exchange.published[0].tensors["weight"].unique().tolist() == [2.0]


def test_a_resumed_student_goes_on_with_its_average(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = joined(model, exchange, AVERAGED)
    step_with_weights(codistiller, model, [0.0, 0.0, 1.0])
    restarted = ScriptedExchange()
    resumed = joined(model, restarted, AVERAGED)
    resumed.load_state_dict(codistiller.state_dict())
    step_with_weights(resumed, model, [3.0, 4.0])
    assert restarted.published[0].tensors["weight"].unique().tolist() == [3.0]


def test_without_students_nothing_is_averaged(exchange: ScriptedExchange) -> None:
    for codistiller in (
        joined(linear(0), None, AVERAGED),
        Codistiller(linear(0), AVERAGED, exchange=exchange, teachers=[{"tokyo": 1.0}], num_students=0),
        joined(linear(0), exchange),
    ):
        for _ in range(6):
            codistiller.step()
        assert unpack(codistiller.state_dict()).get("average") is None


def test_an_evaluation_has_no_distillation_loss(exchange: ScriptedExchange) -> None:
    model, teacher = linear(0), linear(1)
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}])
    exchange.ready = reference_of(teacher, 1)
    exchange.offer(1)
    for _ in range(4):
        codistiller.step()
    inputs = torch.randn(6, 3)
    with torch.no_grad():
        assert codistiller.loss(model(inputs), inputs) == 0
    assert codistiller.loss(model(inputs), inputs) > 0


def test_a_model_that_has_got_other_tensors_is_published_no_more(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[])
    codistiller.step()
    model.register_buffer("mask", torch.ones(4))
    codistiller.step()
    assert [snapshot.step for snapshot in exchange.published] == [1]
    [skipped] = [event for event in exchange.events if isinstance(event, SnapshotSkipped)]
    assert (skipped.step, skipped.reason) == (2, "wrong-schema") and "have changed since" in skipped.why


# --- teachers on a part of each batch ------------------------------------------------------------------------


def test_teachers_run_on_the_first_rows_only(exchange: ScriptedExchange) -> None:
    model, teacher, inputs = linear(0), linear(1), torch.randn(6, 3)
    exchange.ready = reference_of(teacher, 1)
    exchange.offer(1)
    num_rows = []

    def forward(model: nn.Module, batch: dict[str, Tensor], state: Any) -> tuple[Tensor, Any]:
        num_rows.append(len(batch["inputs"]))
        return model(batch["inputs"]), state

    losses = []
    for share, rows in ((0.5, 6), (1.0, 3)):
        config = EACH_STEP.model_copy(update={"teacher_batch_share": share})
        codistiller = Codistiller(
            model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], forward=forward
        )
        for _ in range(3):
            codistiller.step()
        batch = {"inputs": inputs[:rows], "scale": torch.ones(1)}
        targets, mask = torch.zeros(rows, dtype=torch.int64), torch.ones(rows)
        losses.append(codistiller.loss(model(inputs[:rows]), batch, targets, mask=mask))
    assert losses[0] > 0
    # On some processors, the last bit of a product depends on its number of rows.
    torch.testing.assert_close(*losses, rtol=1e-5, atol=0)
    assert set(num_rows) == {3}


def test_a_share_is_taken_of_a_batch_that_answers_to_any_attribute(exchange: ScriptedExchange) -> None:
    class Dotted(dict[str, Tensor]):
        __getattr__ = dict.get

    model, exchange.ready = linear(0), reference_of(linear(1), 1)
    exchange.offer(1)
    codistiller = Codistiller(
        model,
        EACH_STEP.model_copy(update={"teacher_batch_share": 0.5}),
        exchange=exchange,
        teachers=[{"tokyo": 1.0}],
        forward=lambda model, batch, state: (model(batch["inputs"]), state),
    )
    for _ in range(3):
        codistiller.step()
    batch = Dotted(inputs=torch.ones(4, 3))
    assert codistiller.loss(model(batch["inputs"]), batch) > 0


def test_a_share_of_a_batch_needs_its_rows_in_front(exchange: ScriptedExchange) -> None:
    model = linear(0)
    codistiller = joined(model, exchange, EACH_STEP.model_copy(update={"teacher_batch_share": 0.5}))
    inputs = torch.randn(2, 5, 3)
    with pytest.raises(ConfigError, match=r"teacher_batch_share .* 10 rows"):
        codistiller.loss(model(inputs).flatten(0, 1), inputs)
