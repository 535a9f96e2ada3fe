"""Publishing and averaging share one snapshot, which never changes while anybody holds it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from torch import Tensor, nn

from p2pcodistill import Codistiller, Strategy
from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.core.checkpoint.host_copy import HostCopy
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.series.teachers import OwnFragments
from p2pcodistill.core.strategies.averaging import moves, origins
from p2pcodistill.core.strategies.averaging.moves import Move, Origin, distance_and_size
from p2pcodistill.core.strategies.base import Context

INPUTS = torch.ones(1, 200)


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Tensor]]:
    """All snapshots that averaging takes."""
    found = []

    def copy(*arguments: Any) -> HostCopy:
        found.append((made := HostCopy(*arguments)).tensors)
        return made

    monkeypatch.setattr(origins, "HostCopy", copy)
    return found


def train(exchange: Any, *strategies: Strategy, **config: Any) -> list[Tensor]:
    """Returns the last layer's weight after each step."""
    model = nn.Sequential(nn.Linear(200, 200).requires_grad_(False), nn.Linear(200, 200))
    table = EACH_STEP.model_copy(update={"averaging_share": 0.5, "weight": 0.0} | config)
    site = Codistiller(model, table, exchange=exchange, teachers=[{"tokyo": 1.0}], strategies=strategies)
    weights = []
    for _ in range(6):
        model(INPUTS).sum().backward()
        model[1].weight.data += 0.01
        site.step()
        weights.append(model[1].weight.detach().clone())
    return weights


def test_the_origin_is_published_and_stays_as_it_is_for_a_slow_encoder(kept: list[dict[str, Tensor]]) -> None:
    weights = train(exchange := ScriptedExchange())
    published = [each.tensors["1.weight"] for each in exchange.published]
    assert published[-1] is kept[-1]["1.weight"] and "0.weight" in exchange.published[-1].tensors
    assert torch.equal(torch.stack(published), torch.stack(weights))


def test_fragments_are_encoded_from_the_origin(
    kept: list[dict[str, Tensor]], monkeypatch: pytest.MonkeyPatch
) -> None:
    class InFragments(ScriptedExchange):
        cut_oversized = release = follow_teachers = after_close = lambda *_: None

    handed = []
    monkeypatch.setattr(fragments, "MAX_FRAGMENT_WEIGHTS", 50_000)
    monkeypatch.setattr(OwnFragments, "keep", lambda _, snapshot: handed.append(snapshot))
    train(InFragments())
    assert handed[-1].tensors["1.weight"] is kept[-1]["1.weight"]


def test_a_moving_average_is_published_in_place_of_the_origin(kept: list[dict[str, Tensor]]) -> None:
    weights = train(exchange := ScriptedExchange(), published_average_decay=0.9)
    assert torch.equal(kept[-1]["1.weight"], weights[-1])
    assert (exchange.published[-1].tensors["1.weight"] < weights[-1] - 0.01).all()


def test_what_another_strategy_changes_before_publishing_is_published() -> None:
    class Clipping(Strategy):
        def setup(self, context: Context) -> None:
            self._weight = context.model[1].weight

        def before_publish(self, step: int) -> bool:
            self._weight.data.clamp_(max=0.02)
            return True

    train(exchange := ScriptedExchange(), Clipping())
    assert exchange.published[-1].tensors["1.weight"].max() == pytest.approx(0.02)


def test_memory_is_used_again_only_once_no_view_of_it_is_left() -> None:
    first = HostCopy({"free": torch.zeros(200, 200).T, "read": torch.zeros(200, 200)})
    address, view = first.tensors["free"].data_ptr(), first.tensors["read"].detach()[3:].numpy()
    memory = first._loans["free"].memory  # so that the allocator cannot hand it out again
    second = HostCopy({"free": torch.ones(200, 200).T, "read": torch.ones(200, 200)}, first)
    assert second.tensors["free"].data_ptr() == address == memory.data_ptr() and not view.any()
    assert all(each.is_contiguous() and each.all() for each in second.tensors.values())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("position", [0.0, 0.3])
def test_computing_a_few_rows_at_a_time_changes_no_bit(
    dtype: torch.dtype, position: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moves, "_HOST_NUMBERS", 100)
    own, theirs, earlier, later = torch.randn(4, 301, 37, generator=torch.Generator().manual_seed(0)).to(
        dtype
    )
    expected = own.clone().add_(theirs.float() - earlier.float().lerp(later.float(), position), alpha=1 / 3)
    exact = [float(each.double().square().mean().sqrt()) for each in (theirs - own, own)]
    assert distance_and_size({"w": own}, {"w": theirs}, ["w"], Ranks()) == pytest.approx(exact)
    Move({"w": theirs}, Origin({"w": earlier}, {"w": later}, position), 1 / 3).add_to({"w": own})
    assert torch.equal(own, expected)
