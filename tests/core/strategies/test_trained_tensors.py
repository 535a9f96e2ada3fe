"""No mean, adoption or final mean changes a tensor that the site's own training does not change."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from core.codistill.scripted import descend
from helpers.variants import in_soak
from torch import Tensor, nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.trained import TrainedTensors
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    TensorsLeftOut,
    WeightsAdopted,
    WeightsAveraged,
    WorkerWarned,
)
from p2pcodistill.report.terminal.averaging import left_out_in_words
from p2pcodistill.simulation.board import MemoryBoard

NUM_STEPS = 60


class Network(nn.Module):
    def __init__(self, seed: int, constant: float) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.norm = nn.Linear(8, 8), nn.BatchNorm1d(8)
        torch.manual_seed(seed)
        self.head = nn.Linear(8, 1)
        self.criterion = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([constant]))
        self.register_buffer("offset", torch.full((8,), constant / 10))
        self.register_buffer("running", torch.tensor(constant))
        self.detaches = False

    def forward(self, inputs: Tensor) -> Tensor:
        features = self.norm(self.backbone(inputs - self.offset))
        return self.head(features.detach() if self.detaches else features)


def everything(model: Network) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1)


def without_gradient(model: Network) -> torch.optim.Optimizer:
    model.backbone.requires_grad_(False)
    return everything(model)


def left_out(model: Network) -> torch.optim.Optimizer:
    return torch.optim.SGD([*model.head.parameters(), *model.norm.parameters()], 0.1)


def at_rate_zero(model: Network) -> torch.optim.Optimizer:
    groups = [{"params": model.head.parameters()}, {"params": model.backbone.parameters(), "lr": 0.0}]
    return torch.optim.SGD(groups, 0.1)


def detached(model: Network) -> torch.optim.Optimizer:
    model.detaches = True
    return everything(model)


def scheduled_at_zero(model: Network) -> torch.optim.Optimizer:
    optimizer = torch.optim.SGD([{"params": part.parameters()} for part in (model.head, model.backbone)], 0.1)
    torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda _: 1.0, lambda _: 0.0])
    return optimizer


def with_zeroed_gradients(model: Network) -> torch.optim.Optimizer:
    for weight in model.backbone.parameters():
        weight.register_hook(torch.zeros_like)
    return everything(model)


def by_hand(model: Network) -> None:
    return None


class Site:
    def __init__(
        self,
        board: MemoryBoard,
        name: str,
        model: Network,
        make: Callable[[Network], Any] = everything,
        share: float | str = "auto",
        **keys: Any,
    ) -> None:
        self.model, self.optimizer, self.events = model, make(model), list[Event]()
        self.inputs = torch.randn(256, 8, generator=torch.Generator().manual_seed(ord(name)))
        self.labels, other = (self.inputs[:, :1] > 0).float(), "ab".replace(name, "")
        self.codistiller = Codistiller(
            model,
            CodistillationConfig(
                averaging_share=share, burn_in_steps=0, exchange_interval_steps=5, weight=0.0, **keys
            ),
            exchange=board.exchange(name, other, on_event=self.events.append),
            teachers=[{other: 1.0}],
            validate=self.loss,
            outputs="multi-label",
            progress=TrainingProgress(NUM_STEPS),
            clock=lambda: 0.0,
        )

    def loss(self, model: Any) -> Tensor:
        return model.criterion(model(self.inputs), self.labels)

    def update(self) -> None:
        self.model.zero_grad()
        logits = self.model(self.inputs)
        loss = self.model.criterion(logits, self.labels)
        (loss + self.codistiller.loss(logits, self.inputs, self.labels)).backward()
        descend(self.model.head, 0.1) if self.optimizer is None else self.optimizer.step()
        self.codistiller.step()

    def end(self, other: Site) -> None:
        """The mean of both sites seems best."""
        wanted = (self.model.head.weight + other.model.head.weight).detach() / 2
        while (
            self.codistiller.ending.combine(
                lambda: float((self.model.head.weight.detach() - wanted).norm()), self.codistiller.num_steps
            )
            is None
        ):
            pass

    def has(self, kind: type[Event]) -> bool:
        return any(isinstance(event, kind) for event in self.events)


def train(num_steps: int, *sites: Site) -> None:
    for _ in range(num_steps):
        for site in sites:
            site.update()


@pytest.mark.each_value_once
@pytest.mark.parametrize("share", ["auto", 0.5])
@pytest.mark.parametrize(
    "freeze",
    [without_gradient, left_out, at_rate_zero, detached, scheduled_at_zero, with_zeroed_gradients, by_hand],
)
def test_means_leave_frozen_weights_and_constants_alone(freeze: Any, share: float | str) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 19.0), freeze, share), Site(board, "b", Network(0, 1.0))
    site.model.norm.eval()
    own = site.model.state_dict()
    kept = {
        name: own[name].clone() for name in own if not name.startswith(("head", "norm.weight", "norm.bias"))
    }
    train(NUM_STEPS, site, other)
    other.codistiller.publish()
    site.end(other)
    assert site.has(WeightsAveraged)
    assert [each.is_kept for each in site.events if isinstance(each, FinalMeanTried)] == [True]
    torch.testing.assert_close({name: own[name] for name in kept}, kept, rtol=0, atol=0)


def test_an_adoption_leaves_them_alone_and_tells_of_a_backbone_that_differs() -> None:
    board = MemoryBoard()
    ahead = Site(board, "b", Network(1, 1.0))
    train(NUM_STEPS, ahead)
    site = Site(board, "a", Network(2, 2.0), without_gradient)
    site.model.backbone.weight.data *= 3  # batch norm makes up for that
    backbone = site.model.backbone.weight.clone()
    train(5, site)
    assert site.has(WeightsAdopted) and site.model.criterion.pos_weight == 2.0
    assert torch.equal(site.model.backbone.weight, backbone)
    assert any("'backbone.weight'" in each.why for each in site.events if isinstance(each, WorkerWarned))


def test_an_adoption_during_warm_up_takes_weights_that_have_not_moved_yet() -> None:
    board = MemoryBoard()
    ahead = Site(board, "b", Network(1, 1.0))
    train(NUM_STEPS, ahead)
    site = Site(board, "a", Network(2, 1.0), lambda model: torch.optim.SGD(model.parameters(), 0.0))
    train(5, site)
    torch.testing.assert_close(site.model.head.weight, ahead.model.head.weight, rtol=0, atol=5e-2)


def test_a_layer_joins_in_once_it_is_unfrozen_and_leaves_once_it_is_frozen() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 1.0), without_gradient), Site(board, "b", Network(0, 1.0))

    def distance() -> float:
        return float((site.model.backbone.weight - other.model.backbone.weight).detach().norm())

    train(20, site, other)
    before = distance()
    site.model.backbone.requires_grad_(True)
    train(12, site, other)
    assert distance() < before / 2
    site.model.backbone.requires_grad_(False)
    train(1, site, other)
    frozen, num_events = site.model.backbone.weight.clone(), len(site.events)
    train(9, site, other)
    assert any(isinstance(each, WeightsAveraged) for each in site.events[num_events:])
    assert torch.equal(site.model.backbone.weight, frozen)


def test_a_body_stays_once_only_a_local_head_is_trained() -> None:
    board = MemoryBoard()
    site, other = (Site(board, name, Network(0, 1.0), local=["head.*"]) for name in "ab")
    train(10, site, other)
    site.optimizer = torch.optim.SGD(site.model.head.parameters(), 0.1)
    train(10, site, other)
    body = site.model.backbone.weight.clone()
    train(15, site, other)
    assert site.has(WeightsAveraged) and torch.equal(site.model.backbone.weight, body)


def test_the_rounding_of_a_moving_average_that_is_loaded_at_the_end_is_no_training() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 1.0), without_gradient), Site(board, "b", Network(0, 1.0))
    train(NUM_STEPS, site, other)
    for weight in site.model.parameters():
        weight.data *= 1 + 1e-6
    body = site.model.backbone.weight.clone()
    other.codistiller.publish()
    site.end(other)
    assert [each.is_kept for each in site.events if isinstance(each, FinalMeanTried)] == [True]
    assert torch.equal(site.model.backbone.weight, body)


@pytest.mark.parametrize("freeze", [without_gradient, left_out])
def test_a_layer_that_is_frozen_for_a_resumed_stage_stays(freeze: Any) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 1.0)), Site(board, "b", Network(0, 1.0))
    train(17, site, other)
    train(5, other)
    resumed = Site(board, "a", Network(0, 1.0), freeze)
    resumed.model.load_state_dict(site.model.state_dict())
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    train(10, resumed, other)
    assert resumed.has(WeightsAveraged)
    assert torch.equal(resumed.model.backbone.weight, site.model.backbone.weight)


def test_a_resumed_run_with_one_update_left_takes_the_final_mean() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 1.0)), Site(board, "b", Network(0, 1.0))
    train(NUM_STEPS - 1, site, other)
    resumed = Site(board, "a", site.model)
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    train(1, resumed, other)
    other.codistiller.publish()
    resumed.end(other)
    assert [each.is_kept for each in resumed.events if isinstance(each, FinalMeanTried)] == [True]


def test_an_adoption_waits_while_a_gradient_scaler_skips_the_optimizer() -> None:
    board = MemoryBoard()
    train(NUM_STEPS, Site(board, "b", Network(1, 1.0)))
    site = Site(board, "a", Network(2, 1.0), left_out)
    body = site.model.backbone.weight.clone()
    for _ in range(4):
        site.loss(site.model).backward()
        site.codistiller.step()
    train(5, site)
    assert site.has(WeightsAdopted) and torch.equal(site.model.backbone.weight, body)


def test_a_buffer_that_training_changes_is_averaged_unless_it_is_the_criterions() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 2.0)), Site(board, "b", Network(0, 1.0))
    for _ in range(30):
        site.model.running += 1e-3
        site.model.criterion.pos_weight += 1e-3
        train(1, site, other)
    assert site.model.running < 1.2 and float(site.model.criterion.pos_weight) == pytest.approx(
        2.03, abs=1e-4
    )


@pytest.mark.parametrize("epoch_steps", [2, *in_soak(5), 7])
def test_a_constant_that_the_script_sets_for_each_epoch_stays(epoch_steps: int) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 19.0)), Site(board, "b", Network(0, 1.0))
    for epoch in range(30 // epoch_steps):
        site.model.running.fill_(20.0 + epoch)
        train(epoch_steps, site, other)
        assert site.model.running == 20.0 + epoch
    assert site.has(WeightsAveraged)


def test_a_buffer_that_has_diverged_is_judged() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", Network(0, 1.0)), Site(board, "b", Network(0, 1.0))
    other.model.offset.fill_(1e15)
    for _ in range(30):
        site.model.offset += 1e-3
        train(1, site)
        other.codistiller.step()
    assert site.codistiller.teacher_versions and site.model.offset.max() < 1


def test_a_schedule_free_optimizer_does_not_pull_an_adoption_back() -> None:
    from schedulefree import AdamWScheduleFree

    board = MemoryBoard()
    ahead = Site(board, "b", Network(1, 1.0))
    train(NUM_STEPS, ahead)
    site = Site(board, "a", Network(2, 1.0), lambda model: AdamWScheduleFree(model.parameters(), 1e-4))
    site.optimizer.train()
    train(30, site)
    site.optimizer.eval()
    assert site.has(WeightsAdopted)
    torch.testing.assert_close(site.model.head.weight, ahead.model.head.weight, rtol=0, atol=5e-2)


def test_two_biases_that_move_by_opposite_amounts_are_trained() -> None:
    model = nn.Linear(1, 2)
    model.bias.data = torch.tensor([1.5, 1.5])
    trained = TrainedTensors(ModelPart.of(model), Ranks())
    model(torch.ones(1)).sum().backward()
    trained.after_update(1)
    model.bias.data += torch.tensor([0.25, -0.25])
    assert trained.names() == ["bias"]


def take_turn(site: Site, part: nn.Module, *, switches: bool) -> None:
    """As in a GAN: only `part` is updated."""
    if switches:
        site.model.requires_grad_(False)
        part.requires_grad_(True)
    site.model.zero_grad()
    site.loss(site.model).backward()
    descend(part, 0.1)


@pytest.mark.each_value_once
@pytest.mark.parametrize(("gap", "known_step"), [(1, 0), (3, 6), (7, 25)])
@pytest.mark.parametrize(("switches", "make"), [(False, by_hand), (True, by_hand), (True, without_gradient)])
def test_networks_that_take_turns_are_both_averaged(
    gap: int, known_step: int, switches: bool, make: Any
) -> None:
    """Once their pauses are known. With a gap of 7, the first whole interval without a turn ends at step 20."""
    board, moved = MemoryBoard(), {"backbone": 0, "head": 0}
    sites = [Site(board, name, Network(0, 1.0), make) for name in "ab"]
    for step in range(41):
        for site in sites:
            if step % gap == 0:
                take_turn(site, site.model.backbone, switches=switches)
            take_turn(site, site.model.head, switches=switches)
            before = {name: site.model.get_submodule(name).weight.clone() for name in moved}
            site.codistiller.step()
            for name in moved:
                moved[name] += step >= known_step and not before[name].equal(
                    site.model.get_submodule(name).weight
                )
    assert moved["backbone"] == moved["head"] > 3, (
        "an update that no hook sees puts the neighbour on probation"
    )


def test_a_network_that_rests_in_the_last_update_is_in_the_final_mean() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    trained = TrainedTensors(ModelPart.of(model), Ranks())
    for step in range(1, 14):
        model(torch.ones(2)).sum().backward()
        descend(model[1] if step % 3 else model, 0.01)
        trained.after_update(step)
        if step % 6 == 0:
            trained.look()
    assert trained.last_names() == trained.last_names() == [*model.state_dict()]


@pytest.mark.each_value_once
@pytest.mark.parametrize("requires_grad", [False, True])
@pytest.mark.parametrize("gap", [1, 2, 5])
def test_a_parameter_without_gradient_is_only_averaged_if_each_update_changes_it(
    gap: int, requires_grad: bool
) -> None:
    board, models = MemoryBoard(), [Network(0, 1.0), Network(0, 1.0)]
    for model in models:
        model.threshold = nn.Parameter(torch.tensor(0.0), requires_grad)
    sites = [Site(board, name, model, share=0.5) for name, model in zip("ab", models, strict=True)]
    for _ in range(30 // gap):
        models[0].threshold.data += 1
        train(gap, *sites)
    assert sites[0].has(WeightsAveraged) and (models[0].threshold == 30 // gap) == (gap > 1)


def test_each_tensor_that_is_left_out_is_named_once() -> None:
    board = MemoryBoard()
    site, other = (Site(board, name, Network(0, 1.0), local=["head.bias"]) for name in "ab")
    site.model.norm.eval()  # or it would cancel the bias before it
    train(30, site, other)
    site.model.backbone.requires_grad_(False)
    train(30, site, other)
    other.codistiller.publish()
    site.end(other)
    first, last = (each for each in site.events if isinstance(each, TensorsLeftOut))
    assert first == TensorsLeftOut("'criterion.pos_weight', 'offset', 'running'", "'head.bias'", True)
    assert last == TensorsLeftOut("'backbone.bias', 'backbone.weight'", "", False)
    assert all(word in left_out_in_words(first) for word in ("'offset'", "'head.bias'", "statistics"))


@pytest.mark.parametrize("gap", [5, 7, 20])
def test_a_generator_in_its_first_pauses_is_not_called_left_out(gap: int) -> None:
    """Early exchanges look after every update."""
    model, told = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), list[Event]()
    trained = TrainedTensors(ModelPart.of(model), Ranks(), told.append)
    for step in range(45):
        model(torch.ones(2)).sum().backward()
        descend(model[1] if step % gap else model, 0.001)
        trained.after_update(step + 1)
        trained.look()
    assert trained.last_names() == [*model.state_dict()] and not told
