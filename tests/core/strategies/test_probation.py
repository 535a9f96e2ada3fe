"""Between starts that are only near, no mean is taken by rule before one has been accepted."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.strategies.averaging.probation import Probation
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged, WeightsKept
from p2pcodistill.simulation.board import MemoryBoard
from tests.core.strategies.test_auto_averaging import CENTRES, Site, train


def base() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(24, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))


def last_weeks() -> nn.Module:
    model, labels = base(), torch.arange(400) % 4
    inputs, optimizer = CENTRES[labels] + torch.randn(400, 24), torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(40):
        optimizer.zero_grad()
        functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return model


def going_on(graph: dict[str, str], *, loads_late: bool = False, **options: Any) -> dict[str, Site]:
    """Site d is new. All train too slowly to make up for a setback."""
    board, trained, sites = MemoryBoard(), last_weeks(), {}
    for name, teachers in graph.items():
        model = base() if name == "d" or loads_late else copy.deepcopy(trained)
        sites[name] = site = Site(board, name, teachers, model=model, length=150, **options)
        site.optimizer.param_groups[0]["lr"] = 1e-4
        if loads_late and name != "d":
            model.load_state_dict(trained.state_dict())
    train(100, *sites.values())
    return sites


@pytest.mark.in_ci("options0", "options3")
@pytest.mark.parametrize(
    "options", [{}, {"validation_steps": 1000}, {"loads_late": True}, {"validate": None}]
)
def test_a_newcomer_catches_up_and_the_members_keep_what_they_have(options: dict[str, Any]) -> None:
    together = going_on({"a": "bd", "b": "ac", "c": "bd", "d": "ac"}, **options)
    alone = going_on(dict.fromkeys("abcd", ""), **options)
    for name in "abc":
        assert together[name].validate() < 1.03 * alone[name].validate()
    assert together["d"].validate() < 0.6 * alone["d"].validate()
    assert not any(site.told(WeightsAdopted) for site in together.values()), "the starts are near"


def test_a_newcomer_that_learns_from_nobody_is_never_averaged() -> None:
    member = going_on({"a": "d", "d": ""})["a"]
    assert member.told(WeightsKept) and not member.told(WeightsAveraged)


def test_a_neighbour_whose_full_mean_does_harm_passes_by_a_short_step() -> None:
    board, model, other = MemoryBoard(), base(), base()
    other[0].weight.data *= 1.2
    best = torch.lerp(model[0].weight, other[0].weight, 0.1).detach()
    site = Site(board, "a", "b", model=model, validate=lambda each: (each[0].weight - best).square().sum())
    sites = site, Site(board, "b", "", model=other)
    for each in sites:
        each.optimizer.param_groups[0]["lr"] = 1e-4
    train(45, *sites)
    taken = [(each.chosen_by, each.share) for each in site.told(WeightsAveraged)]
    assert len(site.told(WeightsKept)) == 1 and taken == [("validation", 0.125), ("rule", 0.5)]


def test_a_neighbour_that_comes_closer_by_itself_does_not_pass_by_a_short_step() -> None:
    """Both validations prefer a point close to the member's weights, which a short step would pass."""
    board, model, other = MemoryBoard(), base(), base()
    other[0].weight.data *= 1.2
    best = torch.lerp(model[0].weight, other[0].weight, 0.04).detach()

    def validate(each: nn.Module) -> torch.Tensor:
        return (each[0].weight - best).square().sum()

    member = Site(board, "a", "b", model=model, validate=validate)
    newcomer = Site(board, "b", "a", model=other, validate=validate)
    for each in member, newcomer:
        each.optimizer.param_groups[0]["lr"] = 1e-4
    train(35, member, newcomer)
    assert len(newcomer.told(WeightsAveraged)) >= 3
    assert len(member.told(WeightsKept)) >= 3 and not member.told(WeightsAveraged)


@pytest.mark.parametrize(
    ("version", "count"), [(Version(1, 60), None), (Version(2, 60), None), (Version(2, 1), 0)]
)
def test_a_stored_pass_holds_unless_the_neighbour_has_begun_anew(version: Version, count: int | None) -> None:
    start = InitFingerprint(Snapshot(0, {"weight": torch.ones(4, 4)}, {}))
    before, resumed, told = Probation(start), Probation(start), 1.1 * start.describe()
    assert [before.count("b", Version(1, step), told, 1.0) for step in range(5)] == [*range(5)]
    before.note_averaging_step("b", Version(1, 50))
    assert before.state_dict() == {"passed": {"b": [1, 50]}}
    resumed.load_state_dict({"passed": {"b": [1, 50]}})
    assert resumed.count("b", version, told, 1.0) == count
