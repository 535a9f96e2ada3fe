"""What it costs the global model if a member is revoked, loses its disk, dies or lies.

    python -m benchmarks departures

Unequal sites run the reference loop and the nodes' protocol in virtual time, with three seeds: a linear regression on
scikit-learn's diabetes table, a small convolutional network on its digits, and LoRA on a small BERT with docstrings. A loss
is the mean of the remaining sites' validation losses. The liar trains with four honest sites on the digits.
"""

from __future__ import annotations

import logging
import statistics
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from sklearn.datasets import load_diabetes

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.node.attempts import Attempts
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.contribution import Contribution, Layout
from p2pcodistill.federated.global_model.vectors import Amounts
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent
from p2pcodistill.training.trainer.loop import Join

SEEDS = (0, 1, 2)
SHARDS = {"a": [0], "b": [1, 2], "c": [3, 4, 5, 6], "d": [7], "e": [8]}
"""Of nine. The largest site is the one that leaves."""
LIAR_WEIGHT = 1.9e8
"""A million times its size."""
STEP_S = 0.1
TASKS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "regression": ({"name": "table", "label_column": "y"}, {"num_steps": 200}),
    "network": ({"name": "images"}, {"num_steps": 60, "batch_size": 16}),
    "lora": (
        {
            "name": "text-classification",
            "pretrained": "google/bert_uncased_L-2_H-128_A-2",
            "classes": ["asyncio", "email", "logging", "xml"],
            "max_tokens": 16,
        },
        {"num_steps": 60, "batch_size": 8, "learning_rate": 6e-3},
    ),
}


class Run:
    """The sites `names` with one of the TASKS, in `folder`."""

    def __init__(self, kind: str, names: str, seed: int, folder: Path, **table: float) -> None:
        task, training = TASKS[kind]
        if kind == "regression":
            rows_NF, labels_N = load_diabetes(return_X_y=True)
            header = ",".join([*(f"x{index}" for index in range(rows_NF.shape[1])), "y"])
            task = task | {"data": [str(folder / "rows.csv")]}
            np.savetxt(task["data"][0], np.c_[rows_NF, labels_N], "%.5f", ",", header=header, comments="")
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        self._configs = {
            name: parse_model(
                NodeConfig,
                {
                    "name": name,
                    "task": task | {"shards": SHARDS[name], "num_shards": 9},
                    "training": training | {"seed": seed, "evaluation_interval_steps": 1000},
                    "codistillation": {"exchange_interval_steps": 10},
                    "global_model": {"wait_s": 5.0, "own_model_share": 0.0, **table},
                },
                source=kind,
            )
            for name in names
        }
        self.num_steps: int = training["num_steps"]
        self._evaluated: dict[str, Evaluated] = {}
        first = self._configs[names[0]]
        self.copies = Copies(
            build_topology("full", [*names]),
            self._launch,
            codistillation=first.codistillation,
            global_model=first.global_model,
            step_time_s={name: STEP_S * (1 + 0.1 * index) for index, name in enumerate(names)},
            on_event=self._hear,
            forget=lambda name: Attempts(RunPaths(self._folder / name)).begin_again(),
        )

    def _launch(self, name: str, join: Join) -> ReferenceStudent:
        config = self._configs[name]
        spec = spec_of(config, self._folder / name).model_copy(update={"global_model": config.global_model})
        spec.training_folder.mkdir(parents=True, exist_ok=True)

        def join_as_told(model: torch.nn.Module, **options: Any) -> Any:
            return join(model, **options | ({"weight": LIAR_WEIGHT} if name == "e" else {}))

        return ReferenceStudent(spec, join_as_told, clock=lambda: self.copies.now_s)

    def _hear(self, _time_s: float, name: str, event: Event) -> None:
        if isinstance(event, Evaluated):
            self._evaluated[name] = event

    def play(self, at_share: float = 0.0, event: Callable[[Copies], None] | None = None) -> Run:
        """Train to the end. `event` happens after about that share of the run."""
        if event is not None:
            self.copies.network.clock.call_later(at_share * 1.3 * STEP_S * self.num_steps, event, self.copies)
        self.copies.run()
        return self

    def score(self, names: str, metric: str = "loss") -> float:
        """The mean over these sites of what their last model has on their validation rows."""
        last = [self._evaluated[name] for name in names]
        return statistics.mean(each.val_loss if metric == "loss" else each.metrics[metric] for each in last)


def _wipe(copies: Copies) -> None:
    node = copies.network.sites["c"]
    node.kill()
    node.forget()
    node.start()


def _noise(own: Contribution, scale: float) -> Contribution:
    if own.metadata.weight != LIAR_WEIGHT:
        return own
    amounts_N = scale * torch.randn(
        len(own.amounts), generator=torch.Generator().manual_seed(own.metadata.serial)
    )
    return Contribution(
        replace(own.metadata, has_importance=True),
        Amounts(amounts_N.half()),
        torch.full((len(own.amounts),), 8, dtype=torch.int8),
        own.buffers,
    )


def _print_against(name: str, kind: str, losses: list[float], fresh: list[float]) -> None:
    """How much higher the mean loss is than that of the `fresh` runs, in units of their range."""
    excess = (statistics.mean(losses) - statistics.mean(fresh)) / (max(fresh) - min(fresh))
    details = {"losses": [round(each, 4) for each in losses], "fresh": [round(each, 4) for each in fresh]}
    print_figure(f"{name}_{kind}", round(excess, 2), "ranges", on="virtual time, three seeds", **details)


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        for kind in TASKS:
            runs = [Run(kind, "abcd", seed, folder).play() for seed in SEEDS]
            fresh = [run.score("abd") for run in runs]
            if kind == "network":
                honest = statistics.mean(run.score("abcd", "accuracy") for run in runs)
            wiped = [Run(kind, "abcd", seed, folder).play(0.6, _wipe).score("abd") for seed in SEEDS]
            _print_against("lost_disk", kind, wiped, fresh)
            for run in runs:
                run.copies.revoke("c")
            without = [Run(kind, "abd", seed, folder).play().score("abd") for seed in SEEDS]
            _print_against("revoked", kind, [run.play().score("abd") for run in runs], without)
            left = [
                Run(kind, "ac", seed, folder).play(
                    0.2, lambda copies: copies.revoke("c", keeps_contribution=True)
                )
                for seed in SEEDS
            ]
            alone = [Run(kind, "a", seed, folder).play().score("a") for seed in SEEDS]
            _print_against("survivor", kind, [run.score("a") for run in left], alone)
        to_snapshot = Layout.to_snapshot
        with mock.patch.object(
            Layout,
            "to_snapshot",
            lambda layout, own, **options: to_snapshot(layout, _noise(own, 100.0), **options),
        ):
            lied = [Run("network", "abcde", seed, folder, max_share=0.25).play() for seed in SEEDS]
        accuracy = statistics.mean(run.score("abcd", "accuracy") for run in lied)
        print_figure(
            "liar_points_lost",
            round(100 * (honest - accuracy), 1),
            "points",
            on="virtual time, three seeds",
            accuracy=round(accuracy, 4),
            honest=round(honest, 4),
        )


if __name__ == "__main__":
    main()
