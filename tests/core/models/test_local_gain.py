"""Sites with heads of 10 and 8 classes gain from a common body: the example, in virtual time and with late frames.

Run as a script, this file prints the figures of the manual. It takes the example's `--renumbered`.
"""

from __future__ import annotations

import functools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from federated.global_model.hospitals import late_links
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies

EXAMPLE = (Path(__file__).parents[3] / "examples" / "own_heads.py").read_text()
SETUP, LOOP = EXAMPLE.replace("import p2pcodistill\n", "").split("for _ in codistiller.updates():\n")
WAYS: dict[str, dict[str, Any]] = {
    "alone": {"codistillation": CodistillationConfig(burn_in_steps=10**6)},
    "codistilled": {},
    "averaged": {"codistillation": CodistillationConfig(averaging_share="auto")},
    "global": {"global_model": GlobalModelConfig()},
}


class Student:
    """Virtual time makes one update at a time, so the example's loop is taken apart."""

    def __init__(self, number: int, seed: int, join: Any) -> None:
        site = SimpleNamespace(number=number, num_sites=2, seed=seed)
        self.names: dict[str, Any] = {"p2pcodistill": SimpleNamespace(site=lambda: site)}
        self.names["p2pcodistill"].join = lambda model, optimizer, **options: join(
            model, optimizer=optimizer, **options
        )
        exec(SETUP.replace("NUM_STEPS = 1500", "NUM_STEPS = 400"), self.names)
        self._update = compile("if True:\n" + LOOP.split("codistiller.finish()")[0], "own_heads", "exec")

    def update(self) -> bool:
        exec(self._update, self.names)
        if is_done := self.names["codistiller"].num_steps == self.names["NUM_STEPS"]:
            self.names["codistiller"].finish()
        return not is_done

    @torch.no_grad()
    def measure(self) -> Tensor:
        """The loss that training minimises, and the accuracy, on the test images."""
        model, images, classes, test = (self.names[key] for key in ("model", "images", "classes", "test"))
        logits_NK, labels_N = model.eval()(images[test]), classes[test]
        loss = functional.cross_entropy(logits_NK, labels_N, label_smoothing=0.1)
        return torch.stack([loss, (logits_NK.argmax(1) == labels_N).float().mean()])


@functools.cache
def measure(way: str, seed: int = 0) -> Tensor:
    """A row for each site."""
    students: dict[str, Student] = {}
    Copies(
        build_topology("pair", "ab"),
        lambda name, join: students.setdefault(name, Student("ab".index(name), seed, join)),
        step_time_s={"a": 0.1, "b": 0.12},
        shapes=late_links("ab", 0.5),
        **WAYS[way],
    ).run()
    return torch.stack([students[name].measure() for name in "ab"])


@pytest.mark.in_ci("averaged")
@pytest.mark.parametrize("way", ["averaged", "global"])
def test_the_sites_end_with_a_lower_mean_loss_than_alone(way: str) -> None:
    assert measure(way)[:, 0].mean() < measure("alone")[:, 0].mean()


if __name__ == "__main__":
    print("way, seed: the loss and the accuracy with 10 classes, and with 8")
    for way in WAYS:
        rows = {str(seed): measure(way, seed).flatten() for seed in range(3)}
        for seed, row in (rows | {"mean": sum(rows.values()) / len(rows)}).items():
            print(f"{way}, {seed}:", *(f"{figure:.3f}" for figure in row), flush=True)
