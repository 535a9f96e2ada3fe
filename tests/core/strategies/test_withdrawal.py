"""A site whose model gets other tensors says which, and nobody waits for it. The sites run in virtual time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune

from p2pcodistill import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.models.changed_tensors import describe_change
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    SnapshotSkipped,
    TensorsLeftOut,
    WaitEnded,
    WorkerWarned,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.copies import Copies

NUM_STEPS, NEVER = 40, 1000
INPUTS = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)


class Pruner:
    """Has a mask between these two steps."""

    def __init__(self, join: Join, steps: tuple[int, int]) -> None:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3))
        self.steps, self.optimizer = steps, torch.optim.SGD(self.model.parameters(), 0.1)
        self.codistiller = join(
            self.model,
            validate=lambda model: functional.cross_entropy(model(INPUTS), LABELS),
            num_steps=NUM_STEPS,
        )

    def update(self) -> bool:
        step = self.codistiller.num_steps
        if step == self.steps[0]:
            prune.l1_unstructured(self.model[0], "weight", 0.5)
        if step == self.steps[1]:
            prune.remove(self.model[0], "weight")
        if step == NUM_STEPS:
            self.codistiller.finish()
            return False
        logits = self.model(INPUTS)
        (functional.cross_entropy(logits, LABELS) + self.codistiller.loss(logits, INPUTS, LABELS)).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.codistiller.step()
        return True


class Pair:
    """Site a takes 0.1 s for a step, and b takes `slow_s`."""

    def __init__(self, pruned: Mapping[str, tuple[int, int]], slow_s: float = 0.1, **keys: Any) -> None:
        self._events: dict[str, list[tuple[float, Event]]] = defaultdict(list)
        Copies(
            build_topology("pair", ["a", "b"]),
            lambda name, join: Pruner(join, pruned.get(name, (NEVER, NEVER))),
            codistillation=CodistillationConfig(
                **{"averaging_share": "auto", "wait_s": 600.0, "weight": 0.0} | keys
            ),
            step_time_s={"a": 0.1, "b": slow_s},
            on_event=lambda time_s, site, event: self._events[site].append((time_s, event)),
        ).run()

    def told(self, site: str, kind: type[Event]) -> list[Any]:
        return [event for _, event in self._events[site] if isinstance(event, kind)]

    def ended_s(self, site: str) -> float:
        return max(time_s for time_s, event in self._events[site] if isinstance(event, FinalMeanTried))


@pytest.mark.parametrize("keys", [{}, {"wait_s": 0.0, "exchange_interval_steps": 4}])
@pytest.mark.parametrize("step", [12, NUM_STEPS])
def test_two_sites_that_prune_do_not_wait_for_each_other(keys: dict[str, float], step: int) -> None:
    pair = Pair(dict.fromkeys("ab", (step, NEVER)), **keys)
    for site in "ab":
        assert pair.ended_s(site) < 10
        why = pair.told(site, SnapshotSkipped)[-1].why
        assert "gone: '0.weight'; new: '0.weight_mask', '0.weight_orig'" in why and "persistent" not in why
        assert not pair.told(site, TensorsLeftOut), "the new name of the weight is trained as well"


@pytest.mark.parametrize(("step", "burn_in_steps"), [(5, 0), (2, 4)])
def test_a_slow_site_that_has_pruned_holds_nobody_up(step: int, burn_in_steps: int) -> None:
    pair = Pair({"b": (step, NEVER)}, slow_s=2.0, burn_in_steps=burn_in_steps)
    assert pair.ended_s("a") < 25 < 2.0 * NUM_STEPS <= pair.ended_s("b")
    assert not any(each.given_up for each in pair.told("a", WaitEnded))
    assert any("b stopped publishing" in each.why for each in pair.told("a", WorkerWarned))


def test_a_site_whose_tensors_are_as_before_takes_part_again() -> None:
    pair = Pair({"b": (12, 16)})
    assert 12 < pair.told("b", SnapshotSkipped)[-1].step <= 16
    assert [pair.told(site, FinalMeanTried)[-1].teachers for site in "ab"] == [["b"], ["a"]]


@pytest.mark.parametrize("keys", [{}, {"averaging_share": 0.0, "weight": 1.0, "burn_in_steps": 0}])
def test_a_head_of_another_shape_is_named_in_place_of_the_raw_error(
    keys: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    update = Pruner.update

    def update_with_new_head(site: Pruner) -> bool:
        if site.codistiller.num_steps == 12:
            site.model[2] = nn.Linear(8, 5)
        return update(site)

    monkeypatch.setattr(Pruner, "update", update_with_new_head)
    with pytest.raises(ConfigError, match=r"another shape: '2\.bias', '2\.weight'"):
        Pair({}, **keys)


def test_buffers_that_get_their_shape_late_need_a_batch_before_join() -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("min_val", torch.zeros(0))
    before = take_snapshot(model, 0).schema
    model.register_buffer("min_val", torch.zeros(2))
    said = describe_change(before, take_snapshot(model, 1))
    assert "(another shape: 'min_val')" in said and "one batch before join" in said
    said = describe_change(before, take_snapshot(model.double(), 1))
    assert "another dtype: 'bias', 'min_val', 'weight'" in said and "batch" not in said


def test_a_pruned_weight_beside_frozen_ones_is_not_said_to_have_been_frozen() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
    part = ModelPart.of(model, "trained")
    prune.l1_unstructured(model[1], "weight", 0.5)
    with pytest.raises(ConfigError, match=r"new tensors .*'1\.weight_orig'"):
        part.check_frozen()
