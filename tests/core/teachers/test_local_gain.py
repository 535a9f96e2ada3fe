"""Sites with heads of 10 and 8 classes gain from a common body: the example, in virtual time and with late frames."""

from __future__ import annotations

import functools
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from federated.global_model.hospitals import late_links
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies

EXAMPLE = (Path(__file__).parents[3] / "examples" / "own_heads.py").read_text()
SETUP, LOOP = EXAMPLE.replace("import p2pcodistill\n", "").split("for _ in codistiller.updates():\n")
WAYS: dict[str, dict[str, Any]] = {
    "alone": {"codistillation": CodistillationConfig(burn_in_steps=10**6)},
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
    def test_loss(self) -> float:
        model, images, classes, test = (self.names[key] for key in ("model", "images", "classes", "test"))
        return float(functional.cross_entropy(model.eval()(images[test]), classes[test]))


def losses_of(way: str, seed: int = 0) -> list[float]:
    students: dict[str, Student] = {}
    Copies(
        build_topology("pair", "ab"),
        lambda name, join: students.setdefault(name, Student("ab".index(name), seed, join)),
        step_time_s={"a": 0.1, "b": 0.12},
        shapes=late_links("ab", 0.5),
        **WAYS[way],
    ).run()
    return [students[name].test_loss() for name in "ab"]


@functools.cache
def alone() -> list[float]:
    return losses_of("alone")


@pytest.mark.parametrize("way", ["averaged", "global"])
def test_both_sites_end_better_than_alone(way: str) -> None:
    assert all(together < own for together, own in zip(losses_of(way), alone(), strict=True))
