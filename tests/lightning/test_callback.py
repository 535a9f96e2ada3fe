"""The callback for Lightning: it counts updates, not batches, and survives a stop."""

from __future__ import annotations

import copy
import os
import pickle
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange, reference_of
from lightning.pytorch.callbacks import GradientAccumulationScheduler, LambdaCallback
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.tuner import Tuner
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader
from torchmetrics import SumMetric

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE
from p2pcodistill.core.group import joining
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import Evaluated, FinalMeanTried, StepMeasured, TrainingEnded
from p2pcodistill.errors import ConfigError
from p2pcodistill.lightning import callback as integration
from p2pcodistill.simulation.board import MemoryBoard

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*LeafSpec",
    "ignore:.*last checkpoint available",
    "ignore:.*exists and is not empty",
    "ignore:.*resuming from a checkpoint",
    "ignore:.*`srun` command is available",
)
FIXED = EACH_STEP.model_copy(update={"weight": 1.0})


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 4)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layer(inputs)

    def training_step(self, inputs: Tensor) -> Tensor:
        logits, targets = self(inputs), inputs.argmax(-1)
        loss = functional.cross_entropy(logits, targets)
        self.log("train_loss", loss)
        return loss + self.codistiller.loss(logits, inputs, targets)

    def validation_step(self, inputs: Tensor) -> None:
        self.log("val_loss", functional.cross_entropy(self(inputs), inputs.argmax(-1)))
        self.log("val_accuracy", 0.5)
        self.codistiller.loss(self(inputs), inputs, inputs.argmax(-1))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def make_trainer(
    exchange: ScriptedExchange, folder: Path, monkeypatch: pytest.MonkeyPatch, *callbacks: Any, **options: Any
) -> lightning.Trainer:
    config = options.pop("config", EACH_STEP)

    def join(model: nn.Module, **others: Any) -> Codistiller:
        return make_codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], **others)

    monkeypatch.setattr(integration, "join", join)
    quiet = {
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "logger": False,
        "accelerator": "cpu",
    }
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, save_last=True, every_n_train_steps=1)
    callbacks = callbacks or (integration.Codistillation(),)
    return lightning.Trainer(
        default_root_dir=folder, callbacks=[*callbacks, saving], log_every_n_steps=1, **quiet | options
    )


def fit(
    exchange: ScriptedExchange, folder: Path, monkeypatch: pytest.MonkeyPatch, *callbacks: Any, **options: Any
) -> Classifier:
    model, inputs = Classifier(), DataLoader(torch.eye(3).repeat(8, 1), batch_size=3)
    make_trainer(exchange, folder, monkeypatch, *callbacks, **options).fit(
        model, inputs, inputs, ckpt_path="last"
    )
    return model


def test_copies_of_the_module_have_no_codistiller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copies = []

    def save(_trainer: Any, module: Classifier, *_: Any) -> None:
        assert module.codistiller.is_connected and b"p2pcodistill" not in pickle.dumps(module)
        copies.append(copy.deepcopy(module))

    callbacks = integration.Codistillation(), LambdaCallback(on_train_batch_end=save)
    model = fit(ScriptedExchange(), tmp_path, monkeypatch, *callbacks, max_steps=2)
    assert len(copies) == 2
    assert not any({"codistiller", "__getstate__"} & vars(each).keys() for each in (model, *copies))


def test_a_step_for_each_update_and_none_is_lost_by_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange = ScriptedExchange(stop_requested=True)
    fit(exchange, tmp_path, monkeypatch, max_steps=6, accumulate_grad_batches=2)
    stopped_at = exchange.published[-1].step
    assert 0 < stopped_at < 6
    assert [event.finished for event in exchange.events if isinstance(event, TrainingEnded)] == [False]

    resumed = ScriptedExchange()
    model = fit(resumed, tmp_path, monkeypatch, max_steps=6, accumulate_grad_batches=2)
    assert [snapshot.step for snapshot in resumed.published] == [*range(stopped_at + 1, 7)]
    assert torch.equal(resumed.published[-1].tensors["layer.weight"], model.layer.weight)
    measured = [event for event in resumed.events if isinstance(event, StepMeasured)]
    assert [event.step for event in measured] == [*range(stopped_at + 1, 7)]
    evaluations = [event for event in resumed.events if isinstance(event, Evaluated)]
    assert evaluations and evaluations[-1].metrics == {"accuracy": 0.5}
    assert not hasattr(model, "codistiller"), "it could not be copied or saved with the model"


@pytest.mark.filterwarnings("ignore:.*length.* is zero")
def test_a_loader_without_any_batch_is_no_finished_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = make_trainer(exchange := ScriptedExchange(), tmp_path, monkeypatch, max_epochs=2)
    with pytest.raises(ConfigError, match="without any step"):
        trainer.fit(
            Classifier(),
            DataLoader(torch.eye(3), batch_size=4, drop_last=True),
            DataLoader(torch.eye(3), batch_size=3),
        )
    assert not exchange.published


def test_a_stop_at_the_last_step_leaves_a_finished_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fit(exchange := ScriptedExchange(stop_requested=True), tmp_path, monkeypatch, max_steps=1)
    assert [event.finished for event in exchange.events if isinstance(event, TrainingEnded)] == [True]


@pytest.mark.parametrize(("hook", "num_rows"), [("validation", 24), ("train", None)])
def test_num_rows_counts_if_validation_has_logged_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hook: str, num_rows: int | None
) -> None:
    def log_rows(self: Classifier, outputs: Any, batch: Tensor, index: int) -> None:
        self.log("num_rows", float(len(batch)), reduce_fx="sum")

    monkeypatch.setattr(Classifier, f"on_{hook}_batch_end", log_rows)
    fit(exchange := ScriptedExchange(), tmp_path, monkeypatch, max_epochs=2)
    logged = [event for event in exchange.events if isinstance(event, Evaluated) and event.metrics]
    assert {event.metrics.get("num_rows") for event in logged} == {num_rows}


def test_the_module_learns_from_its_teacher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    teacher = Classifier()
    nn.init.zeros_(teacher.layer.weight)
    teacher.layer.bias.data = torch.tensor([0.0, 0.0, 0.0, 0.5])  # no label is of the last class
    biases = []
    for name, exchange in (
        ("alone", ScriptedExchange()),
        ("taught", ScriptedExchange(ready=reference_of(teacher, 1))),
    ):
        if exchange.ready is not None:
            exchange.offer(1)
        torch.manual_seed(0)
        biases.append(fit(exchange, tmp_path / name, monkeypatch, max_steps=8, config=FIXED).layer.bias[3])
    assert biases[1] > biases[0] + 0.02


@pytest.mark.parametrize("options", [{}, {"log_metrics": True}])
def test_tensorboard_only_gets_the_neighbours_names_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, bool]
) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    exchange = ScriptedExchange(ready=reference_of(Classifier(), 1))
    exchange.offer(1)
    logger = lightning.pytorch.loggers.TensorBoardLogger(tmp_path / "board")
    config = EACH_STEP.model_copy(update={"weight": 0.5})
    callback = integration.Codistillation(**options)
    fit(exchange, tmp_path, monkeypatch, callback, max_steps=4, config=config, logger=logger)
    board = EventAccumulator(logger.log_dir).Reload()
    assert board.Scalars("distillation_loss")[-1].value > 0
    if not options:
        assert "tokyo" not in str(board.Tags())
        return
    weights = board.Scalars("teacher_weight/tokyo")
    assert [point.step for point in weights] == [point.step for point in board.Scalars("train_loss")]
    assert weights[-1].value == 0.5
    assert {"teacher_staleness_steps/tokyo", "waiting_seconds"} <= set(board.Tags()["scalars"])


def test_the_callback_takes_the_keywords_of_join(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    teacher = Classifier()
    exchange = ScriptedExchange(ready=reference_of(teacher, 1))
    exchange.offer(1)
    callback = integration.Codistillation(outputs="numbers", criterion=lambda logits, _: 0 * logits.sum())
    monkeypatch.setattr(
        Classifier, "configure_optimizers", lambda self: torch.optim.SGD(self.parameters(), lr=0.0)
    )
    model = fit(exchange, tmp_path, monkeypatch, callback, max_steps=4, config=FIXED)
    expected = functional.mse_loss(model(torch.eye(3)), teacher(torch.eye(3))).item()
    measured = [event for event in exchange.events if isinstance(event, StepMeasured)]
    assert measured[-1].distillation_loss == pytest.approx(expected, rel=1e-2)
    with pytest.raises(TypeError, match="no keyword 'output'"):
        integration.Codistillation(output="numbers")


def test_sites_that_average_try_the_mean_of_their_last_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    teacher, board, events = ModelPart.of(Classifier()), MemoryBoard(), list[Any]()
    start = InitFingerprint(teacher.read())
    teacher.state()["layer.weight"] += 5 * torch.eye(4, 3)
    board.exchange("tokyo", []).publish(start.mark(teacher.take_snapshot(1), is_last=True))
    exchange: Any = board.exchange("berlin", ["tokyo"], on_event=events.append)
    torch.manual_seed(0)
    config = EACH_STEP.model_copy(update={"averaging_share": 0.5})
    model = fit(exchange, tmp_path, monkeypatch, config=config, max_steps=2, val_check_interval=1)
    (tried,) = (event for event in events if isinstance(event, FinalMeanTried))
    found = functional.cross_entropy(model(torch.eye(3)), torch.arange(3)).item()
    assert tried.loss == pytest.approx(found, rel=1e-5) and found < tried.own_loss / 2


def test_the_trainer_tells_its_length_and_its_validation_judges_a_doubtful_mean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    teacher, board, events = ModelPart.of(Classifier()), MemoryBoard(), list[Any]()
    start = InitFingerprint(teacher.read())
    teacher.state()["layer.weight"] += 5 * torch.eye(4, 3)
    board.exchange("tokyo", []).publish(start.mark(teacher.take_snapshot(1), is_last=True))
    exchange: Any = board.exchange("berlin", ["tokyo"], on_event=events.append)
    torch.manual_seed(0)
    fit(
        exchange,
        tmp_path,
        monkeypatch,
        config=EACH_STEP.model_copy(update={"averaging_share": "auto"}),
        max_steps=4,
    )
    (averaged,) = (event for event in events if event.name == "weights-averaged")
    assert averaged.chosen_by == "validation" and averaged.loss < averaged.student_loss / 2
    assert not any("num_steps=" in event.why for event in events if event.name == "worker-warned")


def test_the_tuner_tries_its_steps_before_the_site_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Tuned(Classifier):
        batch_size, lr = 2, 0.1

        def train_dataloader(self) -> Any:
            return DataLoader(torch.eye(3).repeat(30, 1), batch_size=self.batch_size)

    exchange, model = ScriptedExchange(), Tuned()
    trainer = make_trainer(exchange, tmp_path, monkeypatch, max_steps=3, limit_val_batches=0)
    monkeypatch.setattr(Classifier, "validation_step", lightning.LightningModule.validation_step)
    Tuner(trainer).scale_batch_size(model, max_trials=2)
    Tuner(trainer).lr_find(model, num_training=25, update_attr=False)
    assert model.batch_size > 2 and not exchange.events and not hasattr(model, "codistiller")
    trainer.fit(model)
    assert [snapshot.step for snapshot in exchange.published] == [1, 2, 3]


@pytest.mark.parametrize(("world_size", "starts_ranks"), [("1", True), ("2", False)])
def test_lightning_starts_its_own_ranks_unless_the_node_has(
    world_size: str, starts_ranks: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = {GROUP_SPEC_VARIABLE: "group.json", "LOCAL_RANK": "0", "RANK": "0", "WORLD_SIZE": world_size}
    told |= {"SLURM_NTASKS": "1", "SLURM_JOB_NAME": "p2pcodistill"}
    told |= dict.fromkeys(("SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID"), "0")
    monkeypatch.setattr(
        SLURMEnvironment, "detect", vars(SLURMEnvironment)["detect"]
    )  # so that it is put back
    monkeypatch.setattr(os, "environ", os.environ | told)
    callback = integration.Codistillation()
    trainer = make_trainer(ScriptedExchange(), tmp_path, monkeypatch, callback, devices=2, strategy="ddp")
    assert trainer.strategy.cluster_environment.creates_processes_externally != starts_ranks
    fit(ScriptedExchange(), tmp_path, monkeypatch, callback, max_steps=1)
    assert os.environ["LOCAL_RANK"] == "0", "a script with one rank finds it again"
    told = {"devices": 2, "strategy": "ddp", "plugins": SLURMEnvironment()}
    with pytest.raises(ConfigError, match="no SLURMEnvironment"):
        callback.setup(
            make_trainer(ScriptedExchange(), tmp_path, monkeypatch, callback, **told), Classifier(), "fit"
        )


@pytest.mark.parametrize(("num_ranks", "advice"), [("2", "devices=2 "), ("4", "devices=2, num_nodes=2 ")])
def test_a_trainer_that_would_use_one_of_several_ranks_is_told_what_to_pass(
    num_ranks: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", os.environ | {"WORLD_SIZE": num_ranks, "LOCAL_WORLD_SIZE": "2"})
    monkeypatch.setattr(joining, "is_in_job", lambda: True)
    trainer = lightning.Trainer(
        default_root_dir=tmp_path,
        callbacks=[integration.Codistillation()],
        accelerator="cpu",
        max_steps=1,
        logger=False,
    )
    with pytest.raises(ConfigError, match=advice):
        trainer.fit(Classifier(), DataLoader(torch.eye(3)), DataLoader(torch.eye(3)))


def test_the_weights_are_fitted_in_validation_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = ScriptedExchange(ready=reference_of(ModelPart.of(Classifier(), "trained"), 1))
    exchange.offer(1)
    model = fit(exchange, tmp_path, monkeypatch, max_steps=12)
    assert [event.batches for event in exchange.events if event.name == "teachers-weighed"] == ["validation"]
    make_trainer(exchange, tmp_path, monkeypatch).validate(model, DataLoader(torch.eye(3)), verbose=False)
    assert not hasattr(model, "codistiller")


class Collecting(Classifier):
    """Its validation knows nothing of codistillation, and goes past `forward`."""

    def __init__(self) -> None:
        super().__init__()
        self.outputs: list[Tensor] = []
        self.num_rows = SumMetric()

    def validation_step(self, inputs: Tensor, index: int) -> None:
        self.outputs.append(self.layer(inputs))
        self.num_rows.update(len(inputs))
        self.log_dict({"val/loss": functional.cross_entropy(self.outputs[-1], inputs.argmax(-1))})


@pytest.mark.parametrize(("skill", "weight"), [(5, 0.25), (-5, 0.0)])
def test_a_validation_loader_is_enough_and_sees_nothing_of_the_fit(
    skill: float, weight: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    teacher = Collecting()
    teacher.layer.weight.data = skill * torch.eye(4, 3)
    exchange = ScriptedExchange(ready=reference_of(ModelPart.of(teacher, "trained"), 1))
    exchange.offer(1)
    model = Collecting()
    rows = DataLoader(torch.eye(3).repeat(8, 1), batch_size=3)
    make_trainer(exchange, tmp_path, monkeypatch, max_epochs=1, num_sanity_val_steps=0).fit(model, rows, rows)
    (event,) = (event for event in exchange.events if event.name == "teachers-weighed")
    assert (event.batches, event.weights) == ("own validation", {"tokyo": weight})
    assert len(model.outputs) == 8 and model.num_rows.compute() == 24


@pytest.mark.parametrize("form", ["val/{}", "{}/validation", "Valid_{}"])
def test_the_usual_names_of_figures_reach_the_node(
    form: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    figures = {form.format("aux_loss"): 1.0, form.format("loss"): 2.0, "interval_s": 3.0}
    monkeypatch.setattr(Classifier, "validation_step", lambda self, _: self.log_dict(figures))
    fit(exchange := ScriptedExchange(), tmp_path, monkeypatch, max_epochs=1)
    (logged,) = (event for event in exchange.events if isinstance(event, Evaluated))
    assert (logged.val_loss, logged.metrics) == (2.0, {"aux_loss": 1.0})


def test_a_trial_without_validation_ends_before_it_trains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PCODISTILL_SIMULATION", '{"start_file": "."}')
    with pytest.raises(ConfigError, match="validation loader"):
        fit(exchange := ScriptedExchange(), tmp_path, monkeypatch, max_epochs=1, limit_val_batches=0)
    assert not exchange.published


@pytest.mark.parametrize("monitor", ["val_loss", None])
def test_a_verdict_is_about_the_best_checkpoint_if_that_is_kept(
    monitor: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Overfitting(Classifier):
        def on_train_start(self) -> None:
            self.codistiller.ending._is_compared = True

        def validation_step(self, inputs: Tensor) -> None:
            self.log("val_loss", 2.0 + abs(self.current_epoch - 1))

    exchange, inputs = ScriptedExchange(), DataLoader(torch.eye(3), batch_size=3)
    best = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path / "best", monitor=monitor)
    trainer = make_trainer(exchange, tmp_path, monkeypatch, integration.Codistillation(), best, max_epochs=4)
    trainer.fit(Overfitting(), inputs, inputs)
    last = [event for event in exchange.events if isinstance(event, Evaluated)][-1]
    assert (last.step, last.val_loss) == (4, 2.0 if monitor else 4.0)
    assert any("best checkpoint" in getattr(event, "why", "") for event in exchange.events) == bool(monitor)


def test_a_test_gets_the_best_checkpoint_and_not_the_last_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path / "best", monitor="val_accuracy", mode="max")
    callback = integration.Codistillation(test=lambda module: ({"weight": module.layer.weight[0, 0]}, 1))
    model = fit(exchange := ScriptedExchange(), tmp_path, monkeypatch, callback, first, max_epochs=2)
    (own,) = (event for event in exchange.events if event.name == "model-tested")
    saved = torch.load(first.best_model_path, weights_only=True)["state_dict"]["layer.weight"]
    assert own.figures["weight"] == saved[0, 0] != model.layer.weight[0, 0]


class Manual(Classifier):
    """Two optimizers step at every fourth batch."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, inputs: Tensor, index: int) -> None:
        self.manual_backward(super().training_step(inputs))
        for optimizer in self.optimizers() if index % 4 == 3 else ():
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.SGD([each], lr=0.1) for each in self.parameters()]


@pytest.mark.parametrize(
    ("module", "limit", "lengths"),
    [
        (Manual, {"max_epochs": 2}, [4] * 4),
        (Manual, {"max_steps": 6}, [3] * 3),
        (Classifier, {"max_epochs": 2}, [16] * 8 + [11] * 3),
    ],
)
@pytest.mark.filterwarnings("ignore:Using ModelCheckpoint with manual")
def test_progress_follows_the_updates_that_are_really_made(
    module: type[Classifier],
    limit: dict[str, int],
    lengths: list[int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen, exchange, state = {}, ScriptedExchange(), CoreState()

    def note(_trainer: Any, model: Classifier, *_: Any) -> None:
        model.codistiller.reporter.reports_progress = True
        if step := model.codistiller.num_steps:
            seen[step] = round(step / model.codistiller.progress)

    callbacks = [integration.Codistillation(), LambdaCallback(on_train_batch_end=note)]
    callbacks += [GradientAccumulationScheduler({1: 3})] * (module is Classifier)
    trainer = make_trainer(exchange, tmp_path, monkeypatch, *callbacks, limit_val_batches=0, **limit)
    inputs = DataLoader(torch.eye(3).repeat(8, 1), batch_size=3)
    trainer.fit(module(), inputs, inputs)
    for event in exchange.events:
        state.update(to_record(event))
    assert [*seen.values()] == lengths and state.num_steps == lengths[-1]
