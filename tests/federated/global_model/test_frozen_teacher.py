"""The teacher for absent members is tried at the start, and is made like any other teacher."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.patience import GENEROUS_S
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed import barriers
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.training.frozen_teacher import TRIAL_UPDATE


class Site:
    def __init__(self, board: MemoryBoard, name: str, precision: str = "float32", **options: Any) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 64), nn.Dropout(0.5), nn.Linear(64, 4))
        if dist.is_initialized():
            fully_shard(self.model)
        self.events: list[Any] = []
        self.teachers: list[nn.Module] = []
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=2, teacher_precision=precision),
            exchange=board.exchange(name, ["berlin", "tokyo"], on_event=self.events.append),
            teachers=[{other: 1.0 for other in ("berlin", "tokyo") if other != name}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0),
            **{"weight": 10, "outputs": "classes", "num_steps": 12, "forward": self._forward} | options,
        )
        self.codistiller.wait()

    def _forward(self, model: nn.Module, inputs: Tensor, state: None) -> tuple[Tensor, None]:
        self.teachers.append(model)
        return model(inputs), None

    def train(self, num_steps: int) -> Site:
        optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
        for _ in range(num_steps):
            inputs = torch.randn(16, 8)
            logits, targets = self.model(inputs), inputs[:, :4].argmax(1)
            (
                functional.cross_entropy(logits, targets) + self.codistiller.loss(logits, inputs, targets)
            ).backward()
            optimizer.step()
            optimizer.zero_grad()
            self.codistiller.step()
        return self

    @property
    def warnings(self) -> list[str]:
        return [event.why for event in self.events if isinstance(event, WorkerWarned)]


def finished_tokyo() -> tuple[MemoryBoard, nn.Module]:
    board = MemoryBoard()
    tokyo = Site(board, "tokyo").train(12)
    tokyo.codistiller.finish()
    return board, tokyo.model.eval()


def test_the_trial_runs_once_and_changes_nothing() -> None:
    tried = Site(MemoryBoard(), "berlin").train(6)
    assert len(tried.teachers) == 1 and tried.warnings == [] and tried.codistiller.num_running_teachers == 0
    untried = Site(MemoryBoard(), "berlin", outputs="none").train(6)
    assert untried.teachers == [] and torch.equal(tried.model[0].weight, untried.model[0].weight)


@pytest.mark.parametrize(("precision", "tolerance"), [("float32", 1e-3), ("int8", 3e-2)])
def test_it_predicts_like_the_global_model_without_dropout_and_in_its_precision(
    precision: str, tolerance: float
) -> None:
    board, global_model = finished_tokyo()
    berlin = Site(board, "berlin", precision).train(1)
    teacher, inputs = berlin.teachers[-1], torch.randn(16, 8)
    assert berlin.codistiller.last_distillation_loss is not None
    torch.testing.assert_close(teacher(inputs), global_model(inputs), atol=tolerance, rtol=0)
    assert any(weight.ndim > 1 for weight in teacher.parameters()) == (precision == "float32")


@pytest.mark.parametrize("is_needed_at_once", [False, True])
def test_a_teacher_that_cannot_run_is_given_up_at_the_start(is_needed_at_once: bool) -> None:
    board = finished_tokyo()[0] if is_needed_at_once else MemoryBoard()
    berlin = Site(board, "berlin", forward=lambda model, inputs, _: (model(inputs.T), None)).train(
        TRIAL_UPDATE
    )
    (warning,) = berlin.warnings
    assert "forward=" in warning
    assert berlin.train(6).warnings == [warning] and berlin.codistiller.num_running_teachers == 0


def test_so_is_one_for_which_the_device_has_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 100)
    (warning,) = Site(MemoryBoard(), "berlin").train(TRIAL_UPDATE).warnings
    assert "teacher_precision" in warning


def test_the_memory_of_the_trial_does_not_count_against_the_teacher(monkeypatch: pytest.MonkeyPatch) -> None:
    berlin = Site(board := MemoryBoard(), "berlin").train(TRIAL_UPDATE + 1)
    Site(board, "tokyo").train(12).codistiller.finish()
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 100)
    assert berlin.train(6).warnings == [] and len(berlin.teachers) > 1


def test_a_sharded_teacher_is_only_given_up_if_it_fails_at_all_ranks(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


def rank_main(rank: int, folder: Path) -> None:
    def forward(model: nn.Module, inputs: Tensor, _: None) -> tuple[Tensor, None]:
        if rank in failing:
            raise torch.OutOfMemoryError
        return model(inputs), None

    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    failing = {0, 1}
    barriers.PATIENCE_S = GENEROUS_S
    site = Site(MemoryBoard(), "berlin", forward=forward).train(TRIAL_UPDATE + 1)
    assert ["no memory" in each for each in site.warnings] == [True] * (rank == 0)  # it speaks for the site
    failing = {1}
    barriers.PATIENCE_S = 0.1
    with pytest.raises(torch.OutOfMemoryError if rank else RuntimeError, match="distillation_weight"):
        Site(MemoryBoard(), "berlin", forward=forward).train(TRIAL_UPDATE)
    os._exit(0)  # which ends the other rank's gather


if __name__ == "__main__":
    fork_ranks(rank_main)
