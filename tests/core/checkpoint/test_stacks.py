"""Small tensors that are stacked get the results that each would get on its own."""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint import stacks
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder, require_finite
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe, write_initial_keyframe
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.snapshot import Snapshot, take_snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.updates import UpdateRecency, checksums
from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    assign_average,
    distance_and_size,
)
from p2pcodistill.errors import NonFiniteError

SHAPES = ((), (0, 3), (1,), (7,), (5, 3), (40, 30), (2, 3, 4), (130, 130))
BUFFERS = frozenset({"0 1 0", "3 0 2", "4 0 1"})


def experts(seed: int, scale: float = 1.0) -> dict[str, Tensor]:
    """Three of each shape and dtype, in turn. Each has a size of its own."""
    generator = torch.Generator().manual_seed(seed)
    return {
        f"{place} {kind} {expert}": (scale * 3**expert * torch.randn(shape, generator=generator)).to(dtype)
        for expert in range(3)
        for place, shape in enumerate(SHAPES)
        for kind, dtype in enumerate((torch.float32, torch.bfloat16, torch.float64))
    }


def checksums_by_name(tensors: dict[str, Tensor]) -> dict[str, int]:
    names, sums = checksums(tensors)
    return dict(zip(names, sums.tolist(), strict=True))


@pytest.fixture
def both(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], Any]], tuple[Any, Any]]:
    """Returns what a function gives with stacks, and without."""

    def results(function: Callable[[], Any]) -> tuple[Any, Any]:
        stacked = function()
        monkeypatch.setattr(stacks, "SMALL_NUMBERS", 0)
        return stacked, function()

    return results


def test_only_small_tensors_of_one_layout_and_kind_are_alike() -> None:
    small, large = torch.zeros(4), torch.zeros(stacks.SMALL_NUMBERS + 1)
    others = [
        small.half(),
        small.view(2, 2),
        large,
        large,
        small[:0],
        small[:0],
        nn.Parameter(small),
        small.to_sparse(),
    ]
    tensors = dict(enumerate([small, small, *others, small, small]))
    assert stacks.stackable_groups(tensors, lambda key: key == 11) == [
        [0, 1, 10],
        *([key] for key in range(2, 10)),
        [11],
    ]


def test_a_stack_stays_small() -> None:
    groups = stacks.stackable_groups(dict.fromkeys(range(1000), torch.zeros(stacks.SMALL_NUMBERS)))
    assert [key for group in groups for key in group] == [*range(1000)]
    assert 1 < max(map(len, groups)) <= 2**18 // stacks.SMALL_NUMBERS


@pytest.mark.parametrize("keys", [{}, {"delta": "lossless"}, {"keyframe": "int8"}, {"keyframe": "bf16"}])
def test_frames_have_the_same_bytes(both: Any, keys: dict[str, Any]) -> None:
    def frames() -> list[bytes]:
        tensors, encoder, written, reference = experts(0), FrameEncoder(FramesConfig(**keys)), [], None
        start = InitFingerprint(Snapshot(0, tensors, {}, BUFFERS))
        for step, scale in enumerate((1e-3, 0.1, 0.1), 1):
            moves = experts(step, scale)
            tensors = {
                name: each if name.endswith("1") else each + moves[name] for name, each in tensors.items()
            }
            tensors["4 0 2"] = tensors["4 0 2"] * (1e6 if step == 3 else 1)  # beyond fp16
            snapshot = Snapshot(step, tensors, {}, BUFFERS, is_draft=step == 1)
            encoder.encode(start.mark(snapshot), sink := io.BytesIO())
            reference = decode_frame(sink.getvalue(), reference, max_bytes=1 << 30)
            written.append(sink.getvalue())
        return written

    stacked, alone = both(frames)
    assert stacked == alone


@pytest.mark.parametrize("value", [math.nan, -math.inf])
@pytest.mark.parametrize("name", ["0 0 1", "4 1 2", "5 2 1"])
def test_the_one_that_is_not_finite_is_named(name: str, value: float) -> None:
    tensors = experts(0)
    tensors[name].view(-1)[-1] = value
    with pytest.raises(NonFiniteError, match=name):
        require_finite(tensors)


def test_initial_weights_keep_their_checksum() -> None:
    tensors = experts(0) | {str(index): torch.full((3,), index) for index in range(300)}
    write_initial_keyframe(tensors.items(), sink := io.BytesIO())
    assert InitialKeyframe(sink.getvalue()).is_intact()


def test_checksums_keep_their_order(both: Any) -> None:
    stacked, alone = both(lambda: checksums_by_name(experts(0)))
    assert stacked == alone and len({*stacked}) > len(stacked) / 2


def test_tensors_of_all_shapes_and_dtypes_move_together_as_each_does_alone() -> None:
    state, theirs = experts(0), {name: each.half() for name, each in experts(1).items()}
    earlier = {name: each for name, each in experts(2).items() if not name.endswith("0")}
    move = AveragingUpdate(theirs, ReferenceWeights(earlier, None, 0.25), 0.5, BUFFERS)
    amounts = {name: each for some in move.amounts(state) for name, each in some.items()}
    moved, kept, at_origin, mean = (experts(0) for _ in range(4))
    move.add_to(moved)
    move.on_host(state, CopyStream()).add_to(kept)
    move.assign_origin(at_origin)
    assign_average(mean, [theirs, state], [*state], move.owners)
    for name, own in state.items():
        origin = own.double() if name in BUFFERS else earlier.get(name, own).double().lerp(own.double(), 0.25)
        amount = (theirs[name] - origin) / 2
        expected = [own + amount, own + amount, origin, (own.double() + theirs[name]) / 2, amount]
        found = [each[name] for each in (moved, kept, at_origin, mean, amounts)]
        torch.testing.assert_close(found, [*map(Tensor.to, expected, found, strict=True)], msg=name)
    apart, own = (
        torch.cat([each.double().flatten() for each in tensors])
        for tensors in ([theirs[name].to(each) - each for name, each in state.items()], state.values())
    )
    exact = [float(each.square().mean().sqrt()) for each in (apart, own)]
    assert distance_and_size(state, theirs, [*state], Ranks()) == pytest.approx(exact, rel=1e-5)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_script_s_autocast_changes_nothing(dtype: torch.dtype) -> None:
    def moved() -> list[Any]:
        state, theirs = experts(0), {name: each.half() for name, each in experts(1).items()}
        AveragingUpdate(theirs, ReferenceWeights(), 0.5).add_to(state)
        return [state, checksums_by_name(state), checksums_by_name(theirs), require_finite(state)]

    with torch.autocast("cpu", dtype):
        within = moved()
    torch.testing.assert_close(within, moved(), rtol=0, atol=0)


def test_the_pickled_state_of_a_start_holds_each_sample_once() -> None:
    tensors = {str(index): torch.full((256,), float(index)) for index in range(100)}
    state = InitFingerprint(Snapshot(0, tensors, {})).state_dict()
    assert len(pickle.dumps(state)) < 2 * sum(each.nbytes for each in tensors.values())


def test_a_turn_that_is_repeated_counts_each_time() -> None:
    turns = UpdateRecency()
    for now in range(1, 5):
        turns.note({"a", "b"}, now)
    turns.note({"a", "b"}, 7)
    turns.note({"a"}, 9)
    assert turns.ongoing() == {"a", "b"}
    turns.note({"a"}, 10)
    assert turns.ongoing() == {"a"}


@pytest.mark.parametrize("size", [0, 1])
def test_a_single_number_that_was_cut_from_a_table_travels(size: int) -> None:
    model, encoder = torch.nn.Linear(2, 2), FrameEncoder(FramesConfig())
    model.register_buffer("scale", torch.ones(3, 4)[:size, 0])
    for step in (1, 2):
        model.get_buffer("scale").add_(1)
        encoder.encode(take_snapshot(model, step), io.BytesIO())
    assert encoder.reference is not None and encoder.reference.tensors["scale"].tolist() == size * [3]
