"""With `weight = "auto"`, a neighbour that is averaged does not also teach. Any other does."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from core.strategies.test_auto_averaging import Site, network, train
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Strategy, TeacherLoss
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.telemetry.training_events import (
    TeachersIdle,
    TeachersWeighed,
    WeightsAdopted,
    WeightsAveraged,
    WeightsKept,
)


def pair(weight: Any = "auto", *, other: dict[str, Any] | None = None, **options: Any) -> tuple[Site, Site]:
    board = MemoryBoard()
    return Site(board, "a", "b", weight=weight, **options), Site(board, "b", "", **other or {})


def taught_steps(num_steps: int, site: Site, *others: Site) -> list[int]:
    steps = []
    for _ in range(num_steps):
        if site.codistiller.num_running_teachers:
            steps.append(site.num_steps)
        train(1, site, *others)
    return steps


def has_copy(site: Site, name: str = "b") -> bool:
    return site.codistiller.context.teachers.teachers[name].is_allocated


def test_the_default_is_auto_and_only_differs_from_fitted_beside_automatic_averaging() -> None:
    assert CodistillationConfig().weight == "auto" and CodistillationConfig().fits_weights
    shares = (0.0, 0.5, "auto")
    assert [CodistillationConfig(averaging_share=each).averaged_do_not_teach for each in shares] == [0, 0, 1]


def test_an_averaged_neighbour_is_neither_run_nor_fitted_and_the_means_are_those_of_weight_0() -> None:
    (site, other), untaught = pair(), pair(0.0, strategies=[Strategy()])
    assert not taught_steps(120, site, other) and not site.told(TeachersWeighed) and not has_copy(site)
    assert [each.reasons for each in site.told(TeachersIdle)] == [{"b": "averaged"}]
    train(120, *untaught)
    assert has_copy(untaught[0]) and site.told(WeightsAveraged) == untaught[0].told(WeightsAveraged) != []
    torch.testing.assert_close(site.model.state_dict(), untaught[0].model.state_dict(), rtol=0, atol=0)


class Squared(TeacherLoss):
    def distil(self, batch: Batch, predictions: Sequence[Tensor], weights: Sequence[Any]) -> Tensor:
        return (batch.logits - predictions[0]).square().mean()


@pytest.mark.parametrize(
    "options",
    [
        {"weight": "fitted"},
        {"weight": 0.3},
        {"share": 0.5},
        {"strategies": [Squared()]},
        {"other": {"share": 0.0}},
        {"other": {"model": network(width=8)}, "teacher_models": {"b": network(width=8)}},
    ],
)
def test_who_teaches_as_before(options: dict[str, Any]) -> None:
    site, other = pair(**copy.deepcopy(options))
    assert taught_steps(60, site, other) or site.told(
        TeachersWeighed
    )  # it may have been found to add nothing
    assert has_copy(site) and not site.told(TeachersIdle)


def test_of_two_neighbours_only_the_one_that_does_not_average_teaches() -> None:
    board = MemoryBoard()
    site = Site(board, "a", "bc", weight="auto")
    train(60, site, Site(board, "b", ""), Site(board, "c", "", share=0.0))
    assert {name for each in site.told(TeachersWeighed) for name in each.weights} == {"c"}
    assert has_copy(site, "c") and not has_copy(site, "b")


@pytest.mark.parametrize("averaging_share", [0.0, 0.5])
def test_the_context_offers_the_neighbours_of_each_graph_with_their_edge_weights(
    averaging_share: float,
) -> None:
    schedule = [{"b": 2.0, "c": 0.5}, {"c": 1.0}]
    config = CodistillationConfig(
        averaging_share=averaging_share, exchange_interval_steps=10, burn_in_steps=0
    )
    exchange = MemoryBoard().exchange("a", ["b", "c"])
    codistiller = Codistiller(network(), config, exchange=exchange, teachers=schedule)
    assert [codistiller.context.neighbours(step) for step in (0, 9, 10, 20)] == [
        schedule[at] for at in (0, 0, 1, 0)
    ]
    codistiller.close()
    assert Codistiller(network(), config, exchange=None, teachers=[]).context.neighbours(0) == {}


def test_asking_for_the_trusted_teachers_lets_them_teach() -> None:
    site, other = pair()
    train(30, site, other)
    assert site.codistiller.context.trusted_teachers().keys() == {"b"}
    assert (
        taught_steps(30, site, other)
        and site.told(TeachersWeighed)
        and not site.told(TeachersIdle)[-1].reasons
    )


def test_a_script_gets_a_model_that_follows_the_checkpoints_and_still_does_not_teach() -> None:
    site, other = pair()
    train(20, other, site)
    model = site.codistiller.teacher_models["b"]
    for _ in range(2):
        assert not taught_steps(10, site, other)
        site.codistiller.context.link.sync(site.num_steps)
        site.codistiller.context.link.sync(site.num_steps)
        assert not model.training and site.codistiller.teacher_versions["b"].step == other.num_steps
        torch.testing.assert_close(model.state_dict(), other.model.state_dict(), rtol=0, atol=0.02)


@pytest.mark.parametrize("seeds", [(0, 1), (1, 0)])
def test_sites_that_agree_on_a_start_never_make_a_copy(seeds: tuple[int, int], monkeypatch: Any) -> None:
    monkeypatch.delattr(UnallocatedCopy, "allocate")
    board = MemoryBoard()
    sites = [
        Site(board, *names, model=network(seed), weight="auto")
        for names, seed in zip(("ab", "ba"), seeds, strict=True)
    ]
    train(60, *sites)
    assert sum(len(site.told(WeightsAdopted)) for site in sites) == 1
    assert all([*site.told(TeachersIdle)[-1].reasons.values()] == ["averaged"] for site in sites)


def test_another_start_teaches_once_neither_site_has_taken_the_others() -> None:
    site, other = pair(other={"model": network(1), "shift": 1})
    site.codistiller.context.link.start.adopt(
        site.codistiller.context.link.start.describe() - 9
    )  # it comes first
    train(30, site, other)
    assert site.told(TeachersIdle)[-1].reasons == {"b": "adoption"} and not has_copy(site)
    train(30, site, other)
    assert "neither site" in site.told(WeightsKept)[-1].why
    assert has_copy(site) and site.told(TeachersWeighed) and not site.told(TeachersIdle)[-1].reasons


def test_a_run_that_had_fitted_weights_resumes_without_its_teachers() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", weight="fitted"), Site(board, "b", "")
    train(30, site, other)
    site.codistiller.context.fit.weights["b"] = 0.3
    assert taught_steps(1, site, other)
    resumed = Site(board, "a", "b", weight="auto", model=site.model)
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    assert not taught_steps(30, resumed, other) and resumed.told(WeightsAveraged)


def test_late_means_take_turns_when_there_is_little_time() -> None:
    board = MemoryBoard()
    site = Site(board, "a", "bc", validation_steps=0.4, length=10)
    train(300, site, Site(board, "b", "", length=10), Site(board, "c", "", length=10))
    judged = [each.teacher for each in site.events if isinstance(each, WeightsAveraged | WeightsKept)]
    assert 3 <= judged.count("c") <= judged.count("b") + 1 <= judged.count("c") + 2 < 10


def test_another_start_also_teaches_if_its_site_falls_silent() -> None:
    site, other = pair(other={"model": network(1), "shift": 1})
    site.codistiller.context.link.start.adopt(site.codistiller.context.link.start.describe() - 9)
    train(10, site, other)
    train(80, site)
    assert site.told(TeachersWeighed) and not site.told(TeachersIdle)[-1].reasons


def test_adoptions_that_keep_failing_come_under_the_budget() -> None:
    site, other = pair(0.0, other={"model": network(1), "shift": 1}, validation_steps=5, length=40)
    site.codistiller.context.link.start.adopt(site.codistiller.context.link.start.describe() + 9)
    train(100, site, other)
    num_before = site.num_validations
    train(200, site, other)
    assert not site.told(WeightsAdopted) and num_before >= 6 and site.num_validations - num_before <= 2


def test_a_script_may_ask_for_a_model_after_it_has_changed_its_own() -> None:
    site, other = pair()
    train(25, other, site)
    site.model.double()[2] = nn.Identity()
    assert site.codistiller.teacher_models["b"](site.inputs).shape == (432, 4)


class Centring(nn.Module):
    """Takes its shift from the first batch, as Glow's ActNorm does."""

    def __init__(self) -> None:
        super().__init__()
        self.shift, self.has_shift = nn.Parameter(torch.zeros(1, 24)), False

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.has_shift:
            self.shift.data.copy_(inputs.mean(0))
            self.has_shift = True
        return inputs - self.shift


def test_the_dry_run_does_not_initialise_the_student_again() -> None:
    site = Site(MemoryBoard(), "a", "b", weight="auto", model=nn.Sequential(Centring(), network()))
    site.model[0].has_shift = True
    site.codistiller.loss(site.model(site.inputs), site.inputs, site.labels)
    assert not site.model[0].shift.any()


@pytest.mark.parametrize("swaps_weights", [False, True])
def test_validation_batches_judge_the_means_without_a_lasting_copy(swaps_weights: bool) -> None:
    def normalised() -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(24), network())

    options = {"validate": None, "forward": lambda model, inputs, _: (model(inputs), None)}
    site, other = pair(other={"model": normalised()}, model=normalised(), **options)
    for _ in range(12):
        train(10, site, other)
        weight = site.model[1][0].weight
        with torch.no_grad():
            weight *= 1 + swaps_weights
            site.codistiller.loss(
                site.model.eval()(site.inputs[32:64]), site.inputs[32:64], site.labels[32:64]
            )
            weight /= 1 + swaps_weights
        site.model.train()
    train(1, site)
    assert site.codistiller.context.judge.is_available and not has_copy(site)
    assert not any(each.chosen_by == "gate" for each in site.told(WeightsAveraged))


class Merging(nn.Linear):
    """Like LoRA, it adds another weight to its own in eval mode."""

    def __init__(self) -> None:
        super().__init__(3, 3)
        self.extra, self.is_merged = nn.Parameter(torch.zeros(3, 3)), False

    def train(self, mode: bool = True) -> Merging:
        if mode == self.is_merged:
            self.weight.data += self.extra.data * (-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs) + (0 if self.is_merged else inputs @ self.extra.T)


@pytest.mark.parametrize("is_training", [True, False])
def test_a_hollow_copy_runs_on_the_students_weights_and_never_changes_them(is_training: bool) -> None:
    model = nn.Sequential(Merging(), nn.BatchNorm1d(3), nn.Dropout(), nn.Linear(3, 3)).train(is_training)
    model[3].weight = model[0].extra
    unallocated, inputs = UnallocatedCopy(ModelPart.of(model)), torch.randn(5, 3)
    nn.init.normal_(model.train()[0].extra)
    before = copy.deepcopy(model)
    for change in (unallocated.allocate, unallocated.free, unallocated.allocate):
        with unallocated.runnable():
            torch.testing.assert_close(unallocated.part.module(inputs), copy.deepcopy(before).eval()(inputs))
        change()
        if unallocated.is_allocated:
            unallocated.part.module.train().load_state_dict(before.state_dict())
            unallocated.part.module.eval()
        assert bool(unallocated.part.module[0].weight.numel()) == unallocated.is_allocated
    assert unallocated.part.module[3].weight is unallocated.part.module[0].extra
    torch.testing.assert_close(model.state_dict(), before.state_dict(), rtol=0, atol=0)
