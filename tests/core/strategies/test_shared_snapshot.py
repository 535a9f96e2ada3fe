"""Publishing and averaging share one snapshot, which never changes while anybody holds it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from torch import Tensor, nn

from p2pcodistill import Codistiller, Strategy
from p2pcodistill.core.checkpoint import fragments, staging
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.series.teachers import OwnFragments
from p2pcodistill.core.strategies.averaging import arithmetic, own_snapshots
from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    distance_and_size,
)
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.core.strategies.base import Context

INPUTS = torch.ones(1, 200)


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Tensor]]:
    """All snapshots that averaging takes."""
    found = []

    def copy(*arguments: Any) -> Snapshot:
        found.append((made := arithmetic.copy_of(*arguments)).tensors)
        return made

    monkeypatch.setattr(own_snapshots, "copy_of", copy)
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


def test_a_backup_shares_the_origin_only_while_that_has_the_present_weights() -> None:
    state, copy_stream = {"weight": torch.zeros(3), "buffer": torch.ones(3)}, CopyStream()
    kept, backup = (
        own_snapshots.OwnSnapshots(["b", "c"], copy_stream),
        arithmetic.WeightBackup(TensorOwners(), copy_stream),
    )
    origin = kept.remember(5, {"weight": state["weight"]}, 5)
    backup.take(state, state, kept.present(5))
    assert backup.tensors()["weight"] is origin.tensors["weight"] and backup.tensors()["buffer"].all()
    assert not kept.present(6)
    kept.note_move("b", ["b"])
    assert not kept.present(5)


def test_tensors_in_another_order_in_memory_move_like_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arithmetic, "_BUCKET_NUMBERS", 3000)
    own, theirs, earlier = ({str(i): torch.randn(8, 7, 5, 5) for i in range(5)} for _ in range(3))
    reordered = [
        {
            name: each.clone(memory_format=torch.channels_last) if name in names else each.clone()
            for name, each in tensors.items()
        }
        for tensors, names in ((own, "012"), (theirs, "23"))
    ]
    distances = distance_and_size(own, theirs, [*own], Ranks())
    assert distance_and_size(*reordered, [*own], Ranks()) == pytest.approx(distances)
    expected = {name: each + (theirs[name] - earlier[name]) / 2 for name, each in own.items()}
    AveragingUpdate(reordered[1], ReferenceWeights(earlier), 0.5).add_to(reordered[0])
    torch.testing.assert_close(reordered[0], expected)
    assert not reordered[0]["0"].is_contiguous()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("position", [0.0, 0.3])
def test_computing_a_few_blocks_at_a_time_changes_no_bit(
    dtype: torch.dtype, position: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "HOST_PIECE_BYTES", 4096)
    own, theirs, earlier, later = torch.randn(4, 301, 37, generator=torch.Generator().manual_seed(0)).to(
        dtype
    )
    expected = own.clone().add_(theirs.float() - earlier.float().lerp(later.float(), position), alpha=1 / 3)
    exact = [float(each.double().square().mean().sqrt()) for each in (theirs - own, own)]
    assert distance_and_size({"w": own}, {"w": theirs}, ["w"], Ranks()) == pytest.approx(exact)
    AveragingUpdate({"w": theirs}, ReferenceWeights({"w": earlier}, {"w": later}, position), 1 / 3).add_to(
        {"w": own}
    )
    assert torch.equal(own, expected)
