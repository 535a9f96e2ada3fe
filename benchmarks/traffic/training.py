"""Trains the models on which the quality of frames is measured: all students of a run in one process, as in the demo.

There are two models: the demo's language model, with its data split as in the demo, and a small convolutional network with
batch norm on images of letters (`letters.py`). A run's description determines its result on a given machine.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor, nn

from benchmarks.traffic.letters import LettersTask
from p2pcodistill.assembly.config import CodistillationConfig, FramesConfig, GroupSpec, TrainingConfig
from p2pcodistill.assembly.config.tasks import LanguageModelConfig
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.teachers.bank import map_tensors
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped, TeacherRefused
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.simulation.data import split_scenario_text
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.training.tasks.base import Task
from p2pcodistill.training.tasks.device import choose_precision
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask
from p2pcodistill.training.trainer.optimizer import learning_rate

DEMO = Path(__file__).parents[2] / "simulations" / "pair_long.toml"
SITES = ("berlin", "tokyo")
EXACT = FramesConfig(delta="off")
"""fp16 keyframes only: every exchange sends the whole model."""
CONSTANT_LEARNING_RATE = 2e-3
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class Run:
    """The description of a run. `frames` says how checkpoints travel; None: the students train alone."""

    model: Literal["language-model", "letters"]
    schedule: Literal["cosine", "constant"]
    seed: int
    num_steps: int
    frames: FramesConfig | None

    def __str__(self) -> str:
        how = "alone" if self.frames is None else f"delta {self.frames.delta}"
        return f"{self.model}, {self.schedule}, {self.num_steps} steps, seed {self.seed}, {how}"


@dataclass
class SiteResult:
    """The history of one student: held-out loss by step, and the frames that it sent."""

    val_losses: dict[int, float] = field(default_factory=dict)
    frame_sizes: list[int] = field(default_factory=list)
    num_fp16_bytes: int = 0
    """The size of one checkpoint."""

    @property
    def final_loss(self) -> float:
        """The loss after the last step."""
        return self.val_losses[max(self.val_losses)]

    def first_step_at_or_below(self, loss: float) -> int | None:
        """The first evaluated step with at most this loss."""
        return next((step for step, value in sorted(self.val_losses.items()) if value <= loss), None)


def demo_scenario() -> ScenarioConfig:
    """The scenario of the demo."""
    return load_scenario(DEMO)


def training_config(run: Run, site: str) -> TrainingConfig:
    """The demo's configuration, with the run's schedule and length, and the seed that this site's node would use."""
    text = f"p2pcodistill-seed/{run.seed}/{site}"
    seed = int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "big") >> 1
    config = demo_scenario().training
    rate = config.learning_rate if run.schedule == "cosine" else CONSTANT_LEARNING_RATE
    if run.model == "letters":
        rate = CONSTANT_LEARNING_RATE
    update = {"learning_rate_schedule": run.schedule, "learning_rate": rate, "num_steps": run.num_steps}
    return config.model_copy(update=update | {"seed": seed})


def make_task(run: Run, site: str, folder: Path) -> Task:
    """The task of one site. The demo's text is in `folder`, and is written there if missing."""
    config = training_config(run, site)
    if run.model == "letters":
        return LettersTask(batch_size=64, seed=config.seed)
    held_out = _write_text(folder)
    task = demo_scenario().task.model_copy(
        update={
            "data": (folder / f"{site}.txt",),
            "held_out": (held_out,),
            "max_held_out_bytes": held_out.stat().st_size,
        }
    )
    spec = GroupSpec.model_construct(task=task, training=config)
    return LanguageModelTask(spec, rank=0, num_ranks=1, device=_CPU)


def _write_text(folder: Path) -> Path:
    held_out = folder / "held-out.txt"
    if not held_out.exists():
        scenario = demo_scenario()
        assert isinstance(scenario.task, LanguageModelConfig)
        text = split_scenario_text(scenario, scenario.task)
        for site, shard in text.shards.items():
            (folder / f"{site}.txt").write_bytes(shard)
        partial = held_out.with_suffix(f".{id(text)}")  # several processes may write it at once
        partial.write_bytes(text.held_out)
        partial.replace(held_out)
    return held_out


def train(
    run: Run, folder: Path, on_snapshot: Callable[[str, Snapshot], None] = lambda _site, _snapshot: None
) -> dict[str, SiteResult]:
    """Train the run's students in turn, one update each, and return their results by site.

    `on_snapshot` is called with every published checkpoint.
    """
    torch.set_num_threads(1)
    board = MemoryBoard()
    students = {site: _Student(run, site, board, folder, on_snapshot) for site in SITES}
    for _ in range(run.num_steps):
        for student in students.values():
            student.update()
    return {site: student.result for site, student in students.items()}


class _Student:
    def __init__(
        self,
        run: Run,
        site: str,
        board: MemoryBoard,
        folder: Path,
        on_snapshot: Callable[[str, Snapshot], None],
    ) -> None:
        self._config = training_config(run, site)
        self._dtype = choose_precision(self._config, _CPU)
        self._task = make_task(run, site, folder)
        torch.manual_seed(self._config.seed)
        self._model = self._task.make_model()
        self._optimizer = torch.optim.Adam(self._model.parameters())
        self._state: Any = None
        self._step = 0
        self.result = SiteResult()
        exchange, teachers = None, dict[str, float]()
        if run.frames is not None:
            teachers = {other: 1.0 for other in SITES if other != site}
            inner = board.exchange(site, list(teachers), frames=run.frames, on_event=self._count)
            exchange = _Tap(inner, lambda snapshot: on_snapshot(site, snapshot))
        config = codistillation_config(run)
        self._codistiller = Codistiller(
            self._model,
            config,
            exchange=exchange,
            teachers=[teachers],
            forward=self._task.forward,
            criterion=self._task.loss,
        )

    def update(self) -> None:
        """Make one update, as in `trainer.loop`, and evaluate if it is time."""
        inputs, targets = self._task.next_batch()
        with torch.autocast("cpu", torch.bfloat16, enabled=self._dtype == torch.bfloat16):
            logits, state = self._task.forward(self._model, inputs, self._state)
            loss = self._task.loss(logits, targets) + self._codistiller.loss(logits, inputs, targets)
        self._optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), self._config.max_gradient_norm)
        for group in self._optimizer.param_groups:
            group["lr"] = learning_rate(self._config, self._step)
        self._optimizer.step()
        self._codistiller.step()
        self._state = map_tensors(Tensor.detach, state)
        self._step += 1
        is_last = self._step == self._config.num_steps
        if is_last or self._step % self._config.evaluation_interval_steps == 0:
            self.result.val_losses[self._step] = evaluate(self._task, self._model, self._dtype)

    def _count(self, event: Event) -> None:
        match event:
            case FramePublished():
                self.result.frame_sizes.append(event.num_bytes)
                self.result.num_fp16_bytes = event.num_fp16_bytes
            case TeacherRefused() | SnapshotSkipped():
                raise RuntimeError(f"the exchange failed: {event}")


class _Tap:
    """Wraps an exchange, and reports the snapshots that are published."""

    def __init__(self, exchange: Exchange, on_snapshot: Callable[[Snapshot], None]) -> None:
        self._exchange, self._on_snapshot = exchange, on_snapshot
        self.inbox, self.prepare = exchange.inbox, exchange.prepare
        self.report, self.close = exchange.report, exchange.close

    def publish(self, snapshot: Snapshot) -> None:
        self._on_snapshot(snapshot)
        self._exchange.publish(snapshot)


def codistillation_config(run: Run) -> CodistillationConfig:
    """The demo's configuration, with a shorter burn-in if the run is short. The distillation weight is fixed, since a
    teacher that rests would hide what compression does to it."""
    config = demo_scenario().codistillation
    burn_in_steps = min(config.burn_in_steps, run.num_steps // 2)
    return config.model_copy(update={"burn_in_steps": burn_in_steps, "weight": 1.0})


def evaluate(task: Task, model: nn.Module, dtype: torch.dtype) -> float:
    """The held-out loss of a model. Leaves it in training mode."""
    model.eval()
    with torch.autocast("cpu", torch.bfloat16, enabled=dtype == torch.bfloat16):
        loss = task.evaluate(model).loss
    model.train()
    return loss


def evaluate_tensors(task: Task, model: nn.Module, tensors: Mapping[str, Tensor]) -> float:
    """The held-out loss of a checkpoint, in fp32. Loads it into `model`."""
    model.load_state_dict(dict(tensors))
    return evaluate(task, model, torch.float32)
