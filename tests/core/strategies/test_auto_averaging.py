"""With `averaging_share = "auto"`, a site takes as much of its neighbours' weights as its validation allows."""

from __future__ import annotations

import functools
import math
from collections import Counter
from typing import Any, TypeVar

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.strategies.averaging import shares
from p2pcodistill.core.strategies.averaging.moves import WeightAveraging
from p2pcodistill.core.strategies.averaging.shares import FACTORS, Share, judge_other_task, last_layer, search
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.core.teachers.schedule import in_turn
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAdopted, WeightsAveraged, WeightsKept
from p2pcodistill.simulation.board import MemoryBoard

Kind = TypeVar("Kind")
CENTRES = 0.5 * torch.randn(4, 24, generator=torch.Generator().manual_seed(0))


def network(seed: int = 0, width: int = 16) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(24, width), nn.ReLU(), nn.Linear(width, 4))


class Site:
    """It has too few rows to learn well alone. Its clock counts steps, and `validation_steps` for each validation."""

    def __init__(
        self,
        board: MemoryBoard,
        name: str,
        teachers: str,
        *,
        model: nn.Module | None = None,
        shift: int = 0,
        validation_steps: int = 0,
        weight: float = 0.0,
        **options: Any,
    ) -> None:
        generator = torch.Generator().manual_seed(ord(name))
        classes = torch.arange(432) % 4
        self.inputs = CENTRES[classes] + torch.randn(432, 24, generator=generator)
        self.labels = (classes + shift) % 4
        self.model = model or network()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.events: list[Event] = []
        self.num_steps = self.num_validations = 0
        self.validated_steps: set[int] = set()
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(averaging_share="auto", exchange_interval_steps=10, weight=weight),
            exchange=board.exchange(name, teachers, on_event=self.events.append),
            teachers=[dict.fromkeys(teachers, 1.0)],
            clock=lambda: self.num_steps + validation_steps * self.num_validations,
            **{"validate": self.validate} | options,
        )

    @torch.no_grad()
    def validate(self, model: nn.Module | None = None) -> Tensor:
        self.num_validations += 1
        self.validated_steps.add(self.num_steps)
        return functional.cross_entropy((model or self.model)(self.inputs[32:]), self.labels[32:])

    def update(self) -> None:
        inputs, labels = self.inputs[:32], self.labels[:32]
        logits = self.model(inputs)
        self.optimizer.zero_grad()
        (functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)).backward()
        self.optimizer.step()
        self.num_steps += 1
        self.codistiller.step()

    def told(self, kind: type[Kind]) -> list[Kind]:
        return [event for event in self.events if isinstance(event, kind)]


def train(num_steps: int, *sites: Site) -> None:
    for _ in range(num_steps):
        for site in sites:
            site.update()


@functools.cache
def alone(name: str, shift: int = 0) -> Site:
    site = Site(MemoryBoard(), name, "", shift=shift)
    train(120, site)
    return site


def test_sites_with_seeds_of_their_own_agree_on_a_start_and_gain() -> None:
    board = MemoryBoard()
    line = {"a": "b", "b": "ac", "c": "b"}
    sites = {name: Site(board, name, others, model=network(ord(name))) for name, others in line.items()}
    train(120, *sites.values())
    assert sum(bool(site.told(WeightsAdopted)) for site in sites.values()) == 2
    for name, site in sites.items():
        assert site.validate() < 0.9 * alone(name).validate()
        shares = [event.share or 0 for event in site.told(WeightsAveraged)]
        assert max(shares) == pytest.approx(1 / (1 + len(line[name])))


def test_a_site_that_numbers_its_classes_differently_is_not_harmed() -> None:
    board = MemoryBoard()
    odd, other = Site(board, "a", "b", shift=1), Site(board, "b", "a")
    train(120, odd, other)
    assert odd.validate() < 1.02 * alone("a", 1).validate()
    assert other.validate() < 1.02 * alone("b").validate()


def test_means_without_the_last_layer_are_taken_in_full_or_not_at_all() -> None:
    board = MemoryBoard()
    odd = Site(board, "a", "b", shift=1, validation_steps=4)
    train(600, odd, Site(board, "b", "a"))
    taken = {each.step: each.share for each in odd.told(WeightsAveraged) if each.keeps_last_layer}
    assert {*taken.values()} == {0.5}
    assert taken.keys() - odd.validated_steps, "between searches, too, or the models drift apart"
    assert any("their tasks or mixes" in each.why for each in odd.told(WeightsKept))


def test_a_neighbour_with_another_task_stays_refused_after_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "a")
    monkeypatch.setattr(shares, "search", lambda *_, **__: Share(0.0, True, loss=1.2, own_loss=1.0))
    train(30, site, other)
    resumed = Site(board, "a", "b")
    resumed.model.load_state_dict(site.model.state_dict())
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    monkeypatch.setattr(shares, "search", lambda *_, **__: Share(1.0, True, loss=1.0, own_loss=1.0))
    train(30, resumed, other)
    assert resumed.told(WeightsKept) and not resumed.told(WeightsAveraged)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_neighbour_with_an_unrelated_task_does_not_harm_a_short_run(seed: int) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", validation_steps=4), Site(board, "b", "a")
    other.inputs = other.inputs[:, torch.randperm(24, generator=torch.Generator().manual_seed(seed))]
    train(120, site, other)
    assert site.validate() < 1.02 * alone("a").validate()


@pytest.mark.parametrize(("without_last_layer", "is_left_out"), [(0.9, True), (0.99, False)])
def test_the_last_layer_of_another_task_is_examined_although_the_whole_mean_passes(
    without_last_layer: float, is_left_out: bool
) -> None:
    losses = {Share(0.0): 1.0, Share(1.0): 0.98, Share(1.0, True): without_last_layer}
    found = search(losses.__getitem__, FACTORS, 0.0, has_other_task=True)
    assert found is not None and found[:2] == (1.0, is_left_out)


def test_another_task_may_cost_a_little_at_first_and_only_a_clear_gain_ends_its_refusal() -> None:
    assert judge_other_task(0.01, 0.01, step=100)[0]
    is_taken, refused = judge_other_task(0.01, 0.01, step=500)
    assert not is_taken and not judge_other_task(refused, -0.04, step=525)[0]
    assert judge_other_task(refused, -0.3, step=5000)[0]
    assert not judge_other_task(-0.08, 0.09, step=2000)[0]


@pytest.mark.parametrize("seed", [0, 1], ids=["same seed", "own seed"])
def test_a_latecomer_catches_up_and_does_not_drag_the_other_down(seed: int) -> None:
    board = MemoryBoard()
    early = Site(board, "a", "b")
    train(120, early)
    before = early.validate()
    late = Site(board, "b", "a", model=network(seed))
    train(15, early, late)
    assert len(late.told(WeightsAdopted)) == 1 and not early.told(WeightsAdopted)
    assert early.validate() < before and late.validate() < 1.2 * before


@pytest.mark.parametrize("seed", range(4))
def test_ruined_weights_leave_no_trace(seed: int) -> None:
    board = MemoryBoard()
    site, ruined = Site(board, "a", "b"), Site(board, "b", "", model=network(seed))
    ruined.update()
    for weight in ruined.model.parameters():
        nn.init.normal_(weight, std=30.0)
    for _ in range(120):
        ruined.codistiller.step()
        site.update()
    assert site.told(WeightsKept)
    torch.testing.assert_close(site.model.state_dict(), alone("a").model.state_dict(), rtol=0, atol=0)


def test_a_slow_validation_is_asked_rarely_and_the_gate_guards_in_between() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", validation_steps=8), Site(board, "b", "a")
    train(160, site, other)
    assert site.num_validations <= 12 < len(site.told(WeightsAveraged))
    train(5, site)
    before = site.validate()
    for weight in other.model.parameters():
        nn.init.normal_(weight, std=30.0)
    for _ in range(20):
        other.codistiller.step()
        site.update()
    assert "on local batches" in site.told(WeightsKept)[-1].why and site.validate() < 1.1 * before


@pytest.mark.parametrize("validate", [None, lambda _model: 1.0], ids=["none", "one that reads another model"])
def test_without_validation_the_gate_decides_and_the_last_layer_stays(validate: Any) -> None:
    board = MemoryBoard()
    site = Site(board, "a", "b", validate=validate)
    train(60, site, Site(board, "b", "a"))
    assert {(each.chosen_by, each.keeps_last_layer) for each in site.told(WeightsAveraged)} == {
        ("gate", True)
    }


def test_another_architecture_only_teaches_and_teachers_take_turns() -> None:
    board = MemoryBoard()
    site = Site(board, "a", "bc", weight=0.3, teacher_models={"b": network(width=8)})
    train(45, site, Site(board, "b", "", model=network(width=8)), Site(board, "c", "a"))
    assert [each.why for each in site.told(WeightsKept) if each.teacher == "b"] == [
        "it has another architecture"
    ]
    assert (
        site.codistiller.teacher_weights.keys() == {"b", "c"} and site.codistiller.num_running_teachers == 1
    )
    turns = Counter(name for step in range(100) for name in in_turn({"b": 0.75, "c": 0.25}, step))
    assert turns.total() == 100 and turns["c"] == pytest.approx(25, abs=2)


def test_a_slow_site_keeps_what_a_finished_one_has_taught() -> None:
    board = MemoryBoard()
    slow, fast = Site(board, "a", "b"), Site(board, "b", "a")
    for _ in range(40):
        train(1, fast, fast, fast, slow)
    fast.codistiller.publish()
    train(100, slow)
    assert 80 < slow.told(WeightsAveraged)[-1].step <= 121


def test_the_search_backs_off_and_leaves_a_harmful_last_layer_out() -> None:
    def loss_of(share: Share) -> float:
        return 1 - share.factor / 10 + share.factor * (not share.keeps_last_layer)

    assert search(loss_of, FACTORS, 0.0)[:2] == (1.0, True)
    assert search(lambda share: (share.factor - 0.15) ** 2, FACTORS, 0.0)[:2] == (0.2, False)
    assert search(lambda share: math.nan if share.factor else -1.0, FACTORS, 0.5).factor == 0


def test_a_slight_harm_of_the_last_layer_is_not_taken_for_another_task() -> None:
    def loss_of(share: Share) -> float:
        return 1 + share.factor * (0.001 if share.keeps_last_layer else 0.002)

    assert search(loss_of, FACTORS, 0.0015)[:2] == (0.5, False)


def test_the_last_layer_is_found_wherever_it_was_registered() -> None:
    model = nn.ModuleDict({"head": nn.Linear(8, 3), "body": nn.Linear(5, 8)})
    assert last_layer(ModelPart.of(model), 3) == {"head.weight", "head.bias"}
    assert not last_layer(ModelPart.of(model["head"]), 3), "nothing else could move"


def test_a_checkpoint_that_is_many_exchanges_late_counts_and_two_snapshots_do() -> None:
    student = ModelPart.of(nn.Linear(1, 1, bias=False))
    averaging = WeightAveraging(student, Start(student.read()), [{"b": 1.0}], share=0.5, interval_steps=10)
    for step in range(10, 100, 10):
        student.state()["weight"].fill_(step)
        averaging.remember(step)
        averaging.hear({"b": Version(0, step)}, step)
        assert len(averaging._snapshots) <= 2
    move = averaging.find_move("b", Version(0, 30), {"weight": torch.full((1, 1), 34.0)}, 90)
    assert move is not None and float(move.differences["weight"]) == pytest.approx(2.0)


def test_a_late_checkpoint_is_judged_with_the_sites_own_of_that_time_and_undoes_no_step() -> None:
    seen: list[Tensor] = []

    def validate(model: Any) -> float:
        seen.append(model[0].weight.clone())
        return 1 / len(seen)

    board = MemoryBoard()
    site, other = Site(board, "a", "b", validate=validate), Site(board, "b", "")
    twin = Site(MemoryBoard(), "a", "")
    train(10, site, twin)
    own = site.model[0].weight.detach().clone()
    train(3, site, twin)
    train(10, other)
    while not site.told(WeightsAveraged):
        assert site.num_steps < 19
        train(1, site, twin)
    move = (other.model[0].weight - own) / 2
    torch.testing.assert_close(seen[-2:], [own, own + move], rtol=0, atol=3e-4)
    torch.testing.assert_close(site.model[0].weight, twin.model[0].weight + move, rtol=0, atol=3e-4)


def test_it_needs_no_burn_in_unless_the_file_asks_for_one() -> None:
    assert CodistillationConfig(averaging_share="auto").burn_in_steps == 0
    assert CodistillationConfig(averaging_share="auto", burn_in_steps=7).burn_in_steps == 7
    assert CodistillationConfig(averaging_share=0.5).burn_in_steps == CodistillationConfig().burn_in_steps


def test_candidates_are_judged_with_statistics_of_their_own_and_leave_none() -> None:
    def normed() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(24, 16), nn.BatchNorm1d(16, momentum=0.0), nn.Linear(16, 4))

    def validate(model: Any) -> Tensor:
        torch.testing.assert_close(model[1].running_mean, model[0](site.inputs[:32]).mean(0))
        return site.validate(model)

    board = MemoryBoard()
    site = Site(board, "a", "b", model=normed(), validate=validate)
    train(30, site, Site(board, "b", "a", model=normed()))
    norm = site.model[1]
    assert site.num_validations >= 4 and norm.training
    assert (norm.momentum, norm.num_batches_tracked, norm.running_mean.any()) == (0.0, 30, False)


def test_a_loop_that_shows_the_gate_nothing_only_takes_what_it_has_validated() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", validation_steps=20, outputs="none"), Site(board, "b", "a")
    train(80, site, other)
    assert site.told(WeightsAveraged) and all(each.loss is not None for each in site.told(WeightsAveraged))


def test_a_validation_that_raises_on_a_neighbours_weights_refuses_them() -> None:
    def validate(model: Any) -> Tensor:
        if model[0].weight.abs().max() > 3:
            raise RuntimeError("all elements of input should be between 0 and 1")
        return site.validate(model)

    board = MemoryBoard()
    site, ruined = Site(board, "a", "b", validate=validate), Site(board, "b", "")
    ruined.update()
    nn.init.normal_(ruined.model[0].weight, std=300.0)
    for _ in range(30):
        ruined.codistiller.step()
        site.update()
    assert site.told(WeightsKept) and not site.told(WeightsAveraged)


def test_a_site_that_came_with_a_trained_model_keeps_it_from_a_worse_one() -> None:
    board, trained = MemoryBoard(), network()
    trained.load_state_dict(alone("a").model.state_dict())
    ahead = Site(board, "b", "", model=network(1))
    train(120, ahead)
    own = trained[0].weight.detach().clone()
    site = Site(
        board, "a", "b", model=trained, validate=lambda model: 1 + 0.3 * ((model[0].weight - own).norm() > 1)
    )
    train(10, site)
    assert site.codistiller.teacher_versions and not site.told(WeightsAdopted)


def test_a_refusal_outlasts_a_restart_until_the_next_validation() -> None:
    board = MemoryBoard()
    other = Site(board, "b", "")
    site = Site(board, "a", "b", validate=lambda model: (model[0].weight - twin.model[0].weight).norm())
    twin = Site(board, "a", "", num_students=0)
    train(25, twin, site, other)
    resumed = Site(board, "a", "b", model=site.model, validate=None)
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    train(30, resumed, other)
    assert resumed.told(WeightsKept) and not resumed.told(WeightsAveraged)
