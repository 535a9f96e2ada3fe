"""The reference loop: what it reports and saves, and that a resumed run equals one that never stopped."""

from __future__ import annotations

import errno
import gc
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.patience import GENEROUS_S
from helpers.ranks import run_ranks
from helpers.wording import Naming
from safetensors.torch import load_file, load_model
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, GroupConfig
from p2pcodistill.core.group import exchange as exchange_module
from p2pcodistill.core.group.link import RankLink
from p2pcodistill.core.group.link_messages import Left, StopRequested, VersionKnown
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    RowsCounted,
    SnapshotSkipped,
    StartTaken,
    StepMeasured,
    TeacherExpired,
    TeacherGated,
    TeacherSwapped,
    TrainingCheckpointed,
    TrainingEnded,
    TrainingStarted,
    WorkerWarned,
)
from p2pcodistill.errors import DataError, GroupError, MachineError
from p2pcodistill.training.tasks import device as device_module
from p2pcodistill.training.tasks.base import Evaluation
from p2pcodistill.training.tasks.device import (
    choose_device,
    choose_precision,
    has_bfloat16_layers,
    require_same_device,
)
from p2pcodistill.training.tasks.language_model.recurrent import LSTMModel
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask
from p2pcodistill.training.trainer import main as train_module
from p2pcodistill.training.trainer import resuming
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoints
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.main import main, train
from p2pcodistill.training.trainer.model_file import save_model_file

Launch = Callable[[GroupSpec], Path]


def write_frame(
    folder: Path, spec: GroupSpec, origin: str = "tokyo", *, is_ruined: bool = False
) -> CheckpointOffer:
    """Write a teacher's keyframe of step 100, and return the offer of it. A ruined teacher is sure of all its
    predictions."""
    model = LSTMModel(spec.task)
    if is_ruined:
        with torch.no_grad():
            model.readout.weight.mul_(1000)
    with (folder / f"{origin}.frame").open("wb") as file:
        FrameEncoder(FramesConfig()).encode(take_snapshot(model, 100), file)
    return CheckpointOffer(origin, 1, 100, str(folder), (ChainFile(1, 100, f"{origin}.frame"),))


def with_training(spec: GroupSpec, **changes: Any) -> GroupSpec:
    return spec.model_copy(update={"training": spec.training.model_copy(update=changes)})


def in_folder(spec: GroupSpec, folder: Path) -> GroupSpec:
    folder.mkdir(exist_ok=True)
    return spec.model_copy(
        update={"training_folder": folder / "training", "model_path": folder / "model.safetensors"}
    )


@pytest.fixture
def run(launch: Launch, stub_node) -> Callable[[GroupSpec], dict[str, Tensor]]:
    """Train like a freshly started rank. Returns the final model, if it got that far."""

    def run_rank(spec: GroupSpec) -> dict[str, Tensor]:
        launch(spec)
        torch.manual_seed(12345)  # a new process has other random states
        train(spec)
        stub_node.wait_for(lambda: stub_node.messages[-1] == Left())
        return load_file(spec.model_path) if spec.model_path.exists() else {}

    return run_rank


class Crash(Exception):
    """An injected crash of the training script."""


def crash_at(monkeypatch: pytest.MonkeyPatch, num_batches: int) -> list[int]:
    """Make the task fail at its batch `num_batches` (0-based). The returned list has one entry per crash."""
    crashes: list[int] = []
    next_batch = LanguageModelTask.next_batch
    calls = iter(range(10**6))

    def failing(self: LanguageModelTask) -> tuple[Tensor, Tensor]:
        if next(calls) == num_batches:
            crashes.append(num_batches)
            raise Crash
        return next_batch(self)

    monkeypatch.setattr(LanguageModelTask, "next_batch", failing)
    return crashes


def assert_same_model(one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    assert one.keys() == other.keys() and one
    assert all(torch.equal(one[name], other[name]) for name in one)


# --- a run ---------------------------------------------------------------------------------------------------


def test_a_run_reports_its_events_and_leaves_a_model(spec: GroupSpec, run: Any, stub_node) -> None:
    model_tensors = run(spec)
    events = stub_node.events
    _described, counted, started = events[:3]
    assert isinstance(counted, RowsCounted) and isinstance(started, TrainingStarted)
    assert (started.start_step, started.num_steps, started.num_ranks) == (0, 12, 1)
    assert started.num_parameters == sum(tensor.numel() for tensor in model_tensors.values())
    assert (started.device, started.precision) == ("cpu", "float32")
    assert [event.step for event in events if isinstance(event, StepMeasured)] == [4, 8, 12]
    assert [event.step for event in events if isinstance(event, Evaluated)] == [5, 10, 12]
    assert [event.step for event in events if isinstance(event, TrainingCheckpointed)] == [6, 12]
    last, _closing = events[-2:]
    assert isinstance(last, TrainingEnded) and last.finished and last.step == 12
    measured = [event for event in events if isinstance(event, StepMeasured)]
    assert 0 < sum(event.duration_s for event in measured) <= last.duration_s
    assert 0 < sum(event.exchange_s for event in measured) <= last.exchange_s < last.duration_s
    assert all(event.distillation_loss is None for event in measured)
    published = [frame.step for frame in stub_node.frames]
    skipped = [event.step for event in events if isinstance(event, SnapshotSkipped)]
    assert sorted(published + skipped) == [4, 8, 12] and published[-1] == 12, "the last step is published"
    assert isinstance(stub_node.messages[-1], Left), "everything was handed over before the end"
    load_model(LSTMModel(spec.task), spec.model_path)


@pytest.mark.parametrize(("kept", "expected"), [(None, [2, 4, 12]), (8, [2, 4, 8, 12])])
def test_a_large_model_is_not_saved_most_of_the_time(
    spec: GroupSpec,
    run: Any,
    stub_node,
    monkeypatch: pytest.MonkeyPatch,
    kept: int | None,
    expected: list[int],
) -> None:
    monkeypatch.setattr(resuming, "LARGE_MODEL_PARAMETERS", 0)
    monkeypatch.setattr(resuming, "MAX_SAVING_RATIO", 0.0)  # whatever saving takes, it is too much
    run(with_training(spec, checkpoint_interval_steps=2, kept_checkpoint_interval_steps=kept))
    assert [event.step for event in stub_node.events if isinstance(event, TrainingCheckpointed)] == expected


def test_the_loss_falls(spec: GroupSpec, run: Any, stub_node) -> None:
    run(with_training(spec, num_steps=60, learning_rate=2e-2, evaluation_interval_steps=30))
    losses = [event.val_loss for event in stub_node.events if isinstance(event, Evaluated)]
    assert losses[-1] < losses[0] < 5.6


def test_a_teacher_teaches(spec: GroupSpec, run: Any, stub_node, tmp_path: Path) -> None:
    stub_node.offers = (write_frame(tmp_path, spec),)
    alone = run(in_folder(spec, tmp_path / "alone"))
    taught = run(in_folder(spec.model_copy(update={"teachers": ({"tokyo": 1.0},)}), tmp_path / "taught"))
    events = stub_node.events
    [swap] = [event for event in events if isinstance(event, TeacherSwapped)]
    assert (swap.teacher, swap.incarnation, swap.teacher_step) == ("tokyo", 1, 100)
    assert any(event.distillation_loss for event in events if isinstance(event, StepMeasured))
    assert not torch.equal(alone["readout.weight"], taught["readout.weight"])


def test_training_goes_on_when_a_teachers_weights_are_ruined(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path
) -> None:
    stub_node.offers = (write_frame(tmp_path, spec), write_frame(tmp_path, spec, "oslo", is_ruined=True))
    spec = with_training(spec, num_steps=60, learning_rate=1e-3, evaluation_interval_steps=30)
    run(spec.model_copy(update={"teachers": ({"tokyo": 1.0, "oslo": 1.0},)}))
    events = stub_node.events
    [gated] = [event for event in events if isinstance(event, TeacherGated)]
    assert (gated.teacher, gated.incarnation, gated.teacher_step) == ("oslo", 1, 100)
    assert gated.loss is not None and gated.student_loss is not None
    assert gated.loss > 20 > 6 > gated.student_loss
    measured = [event for event in events if isinstance(event, StepMeasured)]
    assert any(event.distillation_loss for event in measured if event.step > gated.step), (
        "tokyo goes on teaching"
    )
    losses = [event.val_loss for event in events if isinstance(event, Evaluated)]
    assert losses[-1] < losses[0] < 5.6


def test_a_teacher_whose_new_versions_do_not_arrive_exceeds_the_limit_on_staleness(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path
) -> None:
    stub_node.offers = (write_frame(tmp_path, spec),)
    stub_node.known = (VersionKnown("tokyo", 1, 350),)
    spec = with_training(spec, num_steps=60)
    codistillation = spec.codistillation.model_copy(update={"max_staleness_steps": 249})
    run(spec.model_copy(update={"teachers": ({"tokyo": 1.0},), "codistillation": codistillation}))
    [expired] = [event for event in stub_node.events if isinstance(event, TeacherExpired)]
    assert (expired.teacher, expired.teacher_step, expired.staleness_steps) == ("tokyo", 100, 250)
    measured = [event for event in stub_node.events if isinstance(event, StepMeasured)]
    assert all(event.distillation_loss is None for event in measured)


def test_the_average_is_evaluated_and_kept_beside_the_last_weights(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path
) -> None:
    spec = with_training(spec, learning_rate=5e-2, learning_rate_schedule="constant")
    last = run(in_folder(spec, tmp_path / "last"))
    without = [event for event in stub_node.events if isinstance(event, Evaluated)]
    average = run(in_folder(with_training(spec, average_decay=0.9), tmp_path / "average"))
    beside = [event for event in stub_node.events if isinstance(event, Evaluated)]
    assert not torch.equal(average["readout.weight"], last["readout.weight"])
    assert [event.metrics["unaveraged_loss"] for event in beside] == [event.val_loss for event in without]
    assert all(event.val_loss != event.metrics["unaveraged_loss"] for event in beside)
    model = LSTMModel(spec.task)
    model.load_state_dict(average)
    assert LanguageModelTask(spec, rank=0, num_ranks=1, device=torch.device("cpu")).evaluate(
        model
    ).loss == pytest.approx(beside[-1].val_loss)


def test_smoothed_labels_change_what_is_learnt_but_not_how_it_is_measured(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path
) -> None:
    def first_loss() -> float:
        return next(event.loss for event in stub_node.events if isinstance(event, StepMeasured))

    spec = with_training(spec, report_interval_steps=1)
    plain = run(in_folder(spec, tmp_path / "plain"))
    loss = first_loss()
    smoothed = run(in_folder(with_training(spec, label_smoothing=0.2), tmp_path / "smoothed"))
    assert first_loss() == loss
    assert not torch.equal(plain["readout.weight"], smoothed["readout.weight"])


def test_sites_that_share_a_seed_of_initialisation_start_from_the_same_model(
    spec: GroupSpec, launch: Launch
) -> None:
    def begin(**changes: Any) -> Training:
        launch(with_training(spec, **changes))
        return Training(with_training(spec, **changes), torch.device("cpu"), None)

    one, other = begin(seed=1, initialisation_seed=7), begin(seed=2, initialisation_seed=7)
    third = begin(seed=2)
    assert_same_model(one.model.state_dict(), other.model.state_dict())
    assert not torch.equal(
        other.model.state_dict()["readout.weight"], third.model.state_dict()["readout.weight"]
    )
    assert not torch.equal(one._task.next_batch()[0], other._task.next_batch()[0]), "in another order"


# --- stopping and resuming -----------------------------------------------------------------------------------


OPTIONS: list[dict[str, Any]] = [
    {},
    {"precision": "bfloat16" if has_bfloat16_layers() else "auto"},
    {"average_decay": 0.9, "label_smoothing": 0.1, "label_smoothing_prior": "unigram"},
    {"optimizer": "sgd", "momentum": 0.9, "nesterov": True, "learning_rate_drops": ((12, 0.1),)},
    {"optimizer": "adagrad", "weight_decay": 1e-2, "weight_decay_changes": ((12, 1e-3),)},
    {"weight_decay": 1e-2, "decay_norms_and_biases": False, "learning_rate_schedule": "linear"},
]


@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: ", ".join(options) or "defaults")
def test_a_crashed_run_resumes_bit_for_bit(
    spec: GroupSpec,
    run: Any,
    stub_node,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, Any],
) -> None:
    spec = with_training(spec, num_steps=20, checkpoint_interval_steps=10, **options)
    straight = run(in_folder(spec, tmp_path / "straight"))
    crashed = in_folder(spec, tmp_path / "crashed")
    with monkeypatch.context() as patch:
        crashes = crash_at(patch, 13)
        with pytest.raises(Crash):
            run(crashed)
    assert crashes == [13] and not crashed.model_path.exists()
    assert_same_model(run(crashed), straight)
    assert [event.start_step for event in stub_node.events if isinstance(event, TrainingStarted)] == [10]
    ended, _closing = stub_node.events[-2:]
    assert isinstance(ended, TrainingEnded) and ended.finished


def test_a_task_may_draw_random_numbers_while_it_evaluates(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward, evaluate = LanguageModelTask.forward, LanguageModelTask.evaluate

    def noisy_forward(self: LanguageModelTask, *arguments: Any) -> Any:
        logits, state = forward(self, *arguments)
        return logits * torch.rand(()), state

    def drawing_evaluate(self: LanguageModelTask, model: nn.Module) -> Evaluation:
        torch.rand(())
        return evaluate(self, model)

    monkeypatch.setattr(LanguageModelTask, "forward", noisy_forward)
    monkeypatch.setattr(LanguageModelTask, "evaluate", drawing_evaluate)
    spec = with_training(spec, num_steps=20, checkpoint_interval_steps=10, evaluation_interval_steps=10)
    straight = run(in_folder(spec, tmp_path / "straight"))
    crashed = in_folder(spec, tmp_path / "crashed")
    with monkeypatch.context() as patch:
        crash_at(patch, 13)
        with pytest.raises(Crash):
            run(crashed)
    assert_same_model(run(crashed), straight)


def test_a_resumed_run_publishes_the_average_of_the_one_that_never_stopped(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_training(spec, num_steps=20, checkpoint_interval_steps=10)
    spec = spec.model_copy(
        update={
            "codistillation": spec.codistillation.model_copy(update={"published_average_decay": 0.9}),
            "frames": FramesConfig(delta="off", keyframe="fp32"),
        }
    )

    def last_published() -> dict[str, Tensor]:
        frame = stub_node.frames[-1]
        assert frame.step == 20
        return decode_frame(Path(frame.path).read_bytes(), None, max_bytes=1 << 20).tensors

    model_tensors = run(in_folder(spec, tmp_path / "straight"))
    average = last_published()
    assert not torch.equal(average["readout.weight"], model_tensors["readout.weight"])
    crashed = in_folder(spec, tmp_path / "crashed")
    with monkeypatch.context() as patch:
        crashes = crash_at(patch, 13)
        with pytest.raises(Crash):
            run(crashed)
    assert crashes == [13]
    run(crashed)
    assert_same_model(last_published(), average)


def test_a_run_with_muon_and_accumulated_batches_resumes_exactly(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_training(spec, optimizer="muon", gradient_accumulation_steps=3, learning_rate_schedule="wsd")
    straight = run(in_folder(spec, tmp_path / "straight"))
    crashed = in_folder(spec, tmp_path / "crashed")
    with monkeypatch.context() as patch:
        crashes = crash_at(patch, 3 * 8 + 1)
        with pytest.raises(Crash):
            run(crashed)
    assert crashes == [25]
    assert_same_model(run(crashed), straight)
    assert [event.start_step for event in stub_node.events if isinstance(event, TrainingStarted)] == [6]


def test_a_resume_passes_over_a_torn_checkpoint(
    spec: GroupSpec, run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_training(spec, num_steps=20, checkpoint_interval_steps=5)
    straight = run(in_folder(spec, tmp_path / "straight"))
    crashed = in_folder(spec, tmp_path / "crashed")
    with monkeypatch.context() as patch:
        crashes = crash_at(patch, 13)
        with pytest.raises(Crash):
            run(crashed)
    assert crashes == [13]
    torn = crashed.training_folder / "step-00000010" / "shared.pt"
    torn.write_bytes(torn.read_bytes()[:1000])
    assert_same_model(run(crashed), straight)


def test_a_stopped_run_checkpoints_and_goes_on_bit_for_bit(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_training(spec, checkpoint_interval_steps=1000)
    straight = run(in_folder(spec, tmp_path / "straight"))
    stopped = in_folder(spec, tmp_path / "stopped")
    received = threading.Event()

    class SignallingLink(RankLink):
        def __init__(self, address: str, token: str, on_message: Callable[[Any], None]) -> None:
            def hear(message: Any) -> None:
                on_message(message)
                if isinstance(message, StopRequested):  # the node also sends others
                    received.set()

            super().__init__(address, token, hear)

    next_batch = LanguageModelTask.next_batch
    calls = iter(range(10**6))

    def stop_in_step_4(self: LanguageModelTask) -> tuple[Tensor, Tensor]:
        if next(calls) == 3:
            stub_node.send(StopRequested())
            assert received.wait(GENEROUS_S)
        return next_batch(self)

    with monkeypatch.context() as patch:
        patch.setattr(exchange_module, "RankLink", SignallingLink)
        patch.setattr(LanguageModelTask, "next_batch", stop_in_step_4)
        assert run(stopped) == {}
    ended = stub_node.events[-1]
    assert isinstance(ended, TrainingEnded) and (ended.step, ended.finished) == (4, False)
    assert_same_model(run(stopped), straight)


def test_a_resumed_run_has_the_teachers_of_the_store_at_its_first_step(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stub_node.offers = (write_frame(tmp_path, spec),)
    spec = with_training(
        spec.model_copy(update={"teachers": ({"tokyo": 1.0},)}), num_steps=20, checkpoint_interval_steps=10
    )
    with monkeypatch.context() as patch:
        crashes = crash_at(patch, 12)
        with pytest.raises(Crash):
            run(spec)
    assert crashes == [12]
    stub_node.wait_for_event(TeacherSwapped)
    first_swap = next(event for event in stub_node.events if isinstance(event, TeacherSwapped))
    assert first_swap.step <= 10, "otherwise there was nothing to resume"
    run(spec)
    [swap] = [event for event in stub_node.events if isinstance(event, TeacherSwapped)]
    assert (swap.step, swap.teacher_step) == (10, 100)


def test_a_newcomer_that_resumes_does_not_start_from_its_teacher_again(
    spec: GroupSpec, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stub_node.offers = (write_frame(tmp_path, spec),)
    newcomer = spec.codistillation.model_copy(update={"start": "teacher"})
    spec = spec.model_copy(update={"teachers": ({"tokyo": 1.0},), "codistillation": newcomer})
    spec = with_training(spec, num_steps=108)
    with monkeypatch.context() as patch, pytest.raises(Crash):
        crash_at(patch, 3)
        run(spec)
    stub_node.wait_for_event(StartTaken)
    run(spec)
    assert [event.start_step for event in stub_node.events if isinstance(event, TrainingStarted)] == [102]
    assert not [event for event in stub_node.events if isinstance(event, StartTaken)]


def test_a_finished_run_that_is_started_again_evaluates_and_publishes_once_more(
    spec: GroupSpec, run: Any, stub_node, monkeypatch: pytest.MonkeyPatch
) -> None:
    model_tensors = run(spec)
    val_loss = [event.val_loss for event in stub_node.events if isinstance(event, Evaluated)][-1]
    crashes = crash_at(monkeypatch, 0)
    assert_same_model(run(spec), model_tensors)
    _described, _counted, _begun, evaluated, _spent, ended, _closing = stub_node.events
    assert isinstance(evaluated, Evaluated) and (evaluated.step, evaluated.val_loss) == (12, val_loss)
    assert isinstance(ended, TrainingEnded) and ended.finished and ended.step == 12
    assert [frame.step for frame in stub_node.frames] == [12]
    assert crashes == []


def test_a_finished_run_of_which_only_checkpoints_are_left_writes_its_model_again(
    spec: GroupSpec, run: Any
) -> None:
    run(spec)
    results = [spec.model_path, spec.model_path.with_name("predictions.safetensors")]
    before = [path.read_bytes() for path in results]
    for path in results:
        path.unlink()
    run(spec)
    assert [path.read_bytes() for path in results] == before


def test_a_finished_run_that_is_to_have_more_steps_goes_on(spec: GroupSpec, run: Any, tmp_path: Path) -> None:
    whole = with_training(spec, learning_rate_schedule="constant")
    run(in_folder(with_training(whole, num_steps=6), tmp_path / "parts"))
    assert_same_model(run(in_folder(whole, tmp_path / "parts")), run(in_folder(whole, tmp_path / "whole")))


def test_only_the_rank_that_reports_collects_measurements(spec: GroupSpec, launch: Launch) -> None:
    launch(with_training(spec, report_interval_steps=1000))
    training = Training(spec, torch.device("cpu"), None)
    training.is_rank_zero, training.state.rank = False, 1
    training.run()
    assert training.num_steps == spec.training.num_steps
    assert training.reporter._losses == []


def test_a_crash_after_the_model_was_written_is_repaired(
    spec: GroupSpec, run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    straight = run(in_folder(spec, tmp_path / "straight"))
    crashed = in_folder(spec, tmp_path / "crashed")
    num_crashes = 0

    def crash(*_arguments: object, **_keys: object) -> None:
        nonlocal num_crashes
        num_crashes += 1
        raise Crash

    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr("p2pcodistill.training.trainer.ending.save_model", crash)
        run(crashed)
    assert num_crashes == 1
    assert_same_model(run(crashed), straight)


# --- as a process --------------------------------------------------------------------------------------------


def test_two_ranks_train_as_one_group_and_resume(
    spec: GroupSpec, launch: Launch, run: Any, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_group() -> tuple[TrainingStarted, dict[str, Tensor]]:
        launch(spec)
        run_ranks(Path(__file__).parents[2] / "children" / "two_ranks.py", tmp_path)
        stub_node.wait_for_event(TrainingEnded)
        (started,) = (event for event in stub_node.events if isinstance(event, TrainingStarted))
        return started, load_file(spec.model_path)

    started, straight = run_group()
    assert (started.start_step, started.num_ranks) == (0, 2)
    spec.model_path.unlink()
    shutil.rmtree(spec.training_folder / "step-00000012")  # as if it had been stopped before
    started, resumed = run_group()
    assert (started.start_step, started.num_ranks) == (6, 2)
    assert_same_model(resumed, straight)

    shutil.rmtree(spec.training_folder / "step-00000012")
    with monkeypatch.context() as patch, pytest.raises(GroupError, match="num_ranks = 2"):
        patch.delattr(LanguageModelTask, "resume_from_ranks")
        run(spec)
    run(spec)
    (started,) = (event for event in stub_node.events if isinstance(event, TrainingStarted))
    (warned,) = (event for event in stub_node.events if isinstance(event, WorkerWarned))
    assert (started.start_step, started.num_ranks) == (6, 1) and "8 to 4" in warned.why


def test_main_reports_what_the_user_has_to_fix_in_one_line(
    spec: GroupSpec, launch: Launch, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(train_module, "die_with_parent", lambda: None)
    launch(with_training(spec, batch_size=100_000))
    assert main() == 2
    error = capsys.readouterr().err
    assert error.startswith("p2pcodistill: ") and error.count("\n") == 1 and "add more text" in error
    monkeypatch.delenv(GROUP_SPEC_VARIABLE)
    assert main() == 2
    assert "p2pcodistill node" in capsys.readouterr().err


def test_main_lets_the_node_retry_after_errors_that_may_pass(
    tmp_path: Path,
    spec: GroupSpec,
    launch: Launch,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(train_module, "die_with_parent", lambda: None)
    monkeypatch.setattr(exchange_module, "CONNECT_TIMEOUT_S", 0.1)
    launch(spec.model_copy(update={"link_address": f"ipc://{tmp_path}/nowhere"}))
    assert main() == 2
    assert "the node did not answer" in capsys.readouterr().err
    assert not spec.error_path.exists()


def test_a_diverged_model_does_not_take_the_place_of_a_sound_checkpoint(
    spec: GroupSpec, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    update = Training.update

    def diverge(self: Training) -> None:
        update(self)
        if self.num_steps == 8:
            next(self.model.parameters()).data[0, 0] = float("nan")

    monkeypatch.setattr(Training, "update", diverge)
    with pytest.raises(GroupError, match=r"step 12\..*\(step 6\).* training.learning_rate"):
        run(spec)
    kept = TrainingCheckpoints(spec.training_folder, None).load()
    assert kept is not None and kept.step == 6
    assert not spec.model_path.exists()


def test_evaluating_leaves_every_module_in_its_mode(
    spec: GroupSpec, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_model = LanguageModelTask.make_model
    monkeypatch.setattr(LanguageModelTask, "make_model", lambda self: make_model(self).eval())
    launch(spec)
    training = Training(spec, torch.device("cpu"), None)
    try:
        assert all(module.training for module in training.model.modules()), (
            "pretrained models come in eval mode"
        )
        frozen = training.model.get_submodule("readout").eval()
        training.learner.evaluate(training.model)
        training.learner.predict(training.model)
        assert [module for module in training.model.modules() if not module.training] == [frozen]
    finally:
        training.codistiller.close()


def test_a_model_that_could_not_be_saved_is_refused_at_the_start(
    spec: GroupSpec, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_model = LanguageModelTask.make_model

    def add_phases(task: LanguageModelTask) -> torch.nn.Module:
        model = make_model(task)
        model.register_buffer("phases", torch.zeros(3, dtype=torch.complex128))
        return model

    monkeypatch.setattr(LanguageModelTask, "make_model", add_phases)
    launch(spec)
    with pytest.raises(GroupError, match=r"complex128.* 'phases'"):
        Training(spec, torch.device("cpu"), None)


def test_what_a_task_has_frozen_stays_frozen(
    spec: GroupSpec, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_model = LanguageModelTask.make_model

    def freeze(task: LanguageModelTask) -> torch.nn.Module:
        model = make_model(task)
        model.get_submodule("readout").eval()
        return model

    monkeypatch.setattr(LanguageModelTask, "make_model", freeze)
    launch(spec)
    training = Training(spec, torch.device("cpu"), None)
    try:
        assert training.model.training and not training.model.get_submodule("readout").training
    finally:
        training.codistiller.close()


@pytest.mark.parametrize(("number", "is_the_users"), [(errno.ENOENT, True), (errno.EIO, False)])
def test_the_node_does_not_retry_what_only_the_user_can_fix(
    spec: GroupSpec, launch: Launch, monkeypatch: pytest.MonkeyPatch, number: int, is_the_users: bool
) -> None:
    def fail(_: GroupSpec) -> None:
        try:
            raise OSError(number, os.strerror(number))
        except OSError as error:
            raise DataError(f"cannot read the corpus: {error.strerror}") from None

    monkeypatch.setattr(train_module, "die_with_parent", lambda: None)
    monkeypatch.setattr(train_module, "train", fail)
    launch(spec)
    assert main() == 2
    assert spec.error_path.exists() == is_the_users


@pytest.mark.skipif(not gc.get_threshold()[2], reason="this Python collects old objects bit by bit")
def test_a_rank_searches_its_old_objects_for_garbage_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    usual, seen = gc.get_threshold(), []
    monkeypatch.setattr(os, "_exit", lambda _status: None)
    try:
        train_module.run_and_exit(lambda: seen.extend(gc.get_threshold()) or 0)
    finally:
        gc.set_threshold(*usual)
    assert tuple(seen[:2]) == usual[:2] and seen[2] >= 10 * usual[2]


def test_main_trains(spec: GroupSpec, launch: Launch, stub_node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(train_module, "die_with_parent", lambda: None)
    launch(spec)
    assert main() == 0
    assert spec.model_path.exists()


# --- choices -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("device", "num_gpus", "num_local_ranks", "expected"),
    [
        ("auto", 0, 1, "cpu"),
        ("auto", 2, 2, "cuda:1"),
        ("cpu", 2, 2, "cpu"),
        ("cuda", 2, 2, "cuda:1"),
    ],
)
def test_each_rank_has_a_gpu_of_its_own_or_none_has(
    monkeypatch: pytest.MonkeyPatch, device: Any, num_gpus: int, num_local_ranks: int, expected: str
) -> None:
    gpus(monkeypatch, num_gpus)
    chosen = choose_device(GroupConfig(device=device), num_local_ranks=num_local_ranks, local_rank=1)
    assert str(chosen) == expected


def gpus(monkeypatch: pytest.MonkeyPatch, count: int, said: str | None = None) -> None:
    """Pretend that the machine has so many GPUs, on which any computation fails with what is `said`."""
    zeros = torch.zeros

    def compute(*shape: int, device: Any = "cpu") -> Tensor:
        if torch.device(device).type == "cuda" and said is not None:
            raise RuntimeError(said)
        return zeros(*shape)

    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.setattr(torch, "zeros", compute)


@pytest.mark.parametrize(
    "said",
    [
        "The NVIDIA driver on your system is too old (found version 12080). Please update it.",
        "CUDA error: no kernel image is available for execution on the device\nfor debugging consider ...",
    ],
)
def test_gpus_that_pytorch_does_not_support_do_not_count(monkeypatch: pytest.MonkeyPatch, said: str) -> None:
    gpus(monkeypatch, 1, said)
    assert choose_device(GroupConfig(), num_local_ranks=1, local_rank=0) == torch.device("cpu")
    with pytest.raises(
        GroupError, match=r"cannot use the GPU \((The NVIDIA driver|CUDA error: no kernel).*\): update"
    ):
        choose_device(GroupConfig(device="cuda"), num_local_ranks=1, local_rank=0)


def test_the_node_hears_that_the_gpu_cannot_be_used(
    spec: GroupSpec, run: Any, stub_node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(device_module, "_find_obstacle", lambda _: "the driver is too old")
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # with it, a CUDA build takes the GPU for usable
    run(spec.model_copy(update={"group": GroupConfig(device="auto")}))
    assert "PYTORCH_NVML_BASED_CUDA_CHECK" not in os.environ
    [warned] = EventTail(spec.warnings_path).read()
    assert warned["why"] == Naming("CPU", "GPU", "the driver is too old")
    assert [each.device for each in stub_node.events if isinstance(each, TrainingStarted)] == ["cpu"]


def test_training_does_not_move_to_the_cpu_because_a_gpu_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    gpus(monkeypatch, 1, "CUDA error: all CUDA-capable devices are busy or unavailable")
    with pytest.raises(RuntimeError, match="busy or unavailable"):
        choose_device(GroupConfig(), num_local_ranks=1, local_rank=0)


def test_missing_gpus_are_an_error_that_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    gpus(monkeypatch, 1)
    with pytest.raises(GroupError, match=r"1 GPUs for 2 rank\(s\)"):
        choose_device(GroupConfig(device="cuda"), num_local_ranks=2, local_rank=0)
    with pytest.raises(GroupError, match=r'1 GPUs for 2 rank\(s\), but group.device is "auto"'):
        choose_device(GroupConfig(), num_local_ranks=2, local_rank=0)  # one of two has failed


def test_training_does_not_move_to_the_cpu_by_itself() -> None:
    with pytest.raises(MachineError, match=r'has run on GPUs.*set group.device to "cpu"'):
        require_same_device("cuda", torch.device("cpu"))
    for before in (None, "cpu"):
        require_same_device(before, torch.device("cpu"))
    require_same_device("cuda", torch.device("cuda"))


@pytest.mark.parametrize(
    ("precision", "capabilities", "expected"),
    [
        ("auto", {"avx512_bf16": True}, torch.bfloat16),
        ("auto", {"avx512_bf16": False, "amx_bf16": True}, torch.bfloat16),
        ("auto", {"avx2": True}, torch.float32),
        ("float32", {"avx512_bf16": True}, torch.float32),
        ("bfloat16", {}, torch.bfloat16),
    ],
)
def test_precision_follows_the_processor(
    monkeypatch: pytest.MonkeyPatch, precision: Any, capabilities: dict[str, bool], expected: torch.dtype
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: capabilities)
    assert choose_precision(TrainingConfig(precision=precision), torch.device("cpu")) == expected


def test_a_precision_that_the_processor_lacks_is_an_error_that_says_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_f": False})
    with pytest.raises(GroupError, match=r'training.precision is "bfloat16", .* set it to "auto"'):
        choose_precision(TrainingConfig(precision="bfloat16"), torch.device("cpu"))


def test_weights_that_share_one_storage_are_saved(tmp_path: Path) -> None:
    """As those of an LSTM do on a GPU."""
    model = torch.nn.LSTM(3, 5)
    weights = torch.randn(sum(parameter.numel() for parameter in model.parameters()))
    parts = weights.split([parameter.numel() for parameter in model.parameters()])
    for parameter, part in zip(model.parameters(), parts, strict=True):
        parameter.data = part.view(parameter.shape)
    save_model_file(model, tmp_path / "model.safetensors")
    copy = torch.nn.LSTM(3, 5)
    load_model(copy, tmp_path / "model.safetensors")
    assert all(map(torch.equal, copy.parameters(), model.parameters(), strict=True))
