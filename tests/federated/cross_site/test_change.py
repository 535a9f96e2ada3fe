"""Kept weights are rebuilt from their change bit for bit, or else the wrong pieces are known."""

import contextlib
import io
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe, write_initial_keyframe
from p2pcodistill.core.distributed.full_tensors import PIECE_ELEMENTS, LazyFullTensor
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.errors import RefusedError
from p2pcodistill.federated.cross_site.change import rebuild, save_with_change
from p2pcodistill.federated.cross_site.folder import Guess, Offer, read_note
from p2pcodistill.federated.cross_site.standing import Standing
from p2pcodistill.federated.global_model.checkpoints.store import digest_of_file
from p2pcodistill.results.weights import WeightsHeader

STORED = Path(__file__).parent / "stored/weights.change"
STORED_START = {"body": torch.arange(4096.0).view(64, 64), "frozen": torch.ones(9), "bias": torch.zeros(2)}
STORED_KEPT = STORED_START | {"body": STORED_START["body"] - torch.eye(64), "bias": torch.ones(2)}


def frame_of(tensors):
    write_initial_keyframe(tensors.items(), frame := io.BytesIO())
    return frame.getvalue()


def offer(folder, start, kept):
    paths = folder / "sent", folder / "change"
    return save_with_change(kept, WeightsHeader(digest="0"), InitialKeyframe(frame_of(start)), kept, *paths)


def trained(dtype=torch.float32, moved=0.01):
    torch.manual_seed(0)
    shapes = {"body": (512, 256), "frozen": (512, 256), "head": (4, 256), "bias": (4,)}
    start = {name: torch.randn(shape, dtype=dtype) for name, shape in shapes.items()}
    kept = {name: each + moved * (name != "frozen") * torch.randn_like(each) for name, each in start.items()}
    return start, kept | {"count": torch.tensor(7)}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_same_start_gives_the_same_file_within_the_stated_rounding(tmp_path, dtype):
    start, kept = trained(dtype)
    assert offer(tmp_path, start, kept) and (tmp_path / "change").stat().st_size < 1.5 * 512 * 256
    rebuild(tmp_path / "change", InitialKeyframe(frame_of(start)), tmp_path / "guess")
    assert (tmp_path / "guess").read_bytes() == (tmp_path / "sent").read_bytes()
    sent = load_file(tmp_path / "sent")
    torch.testing.assert_close(sent, kept, atol=0.0105 / 32, rtol=torch.finfo(dtype).eps)
    assert all(torch.equal(sent[name], kept[name]) for name in ("frozen", "bias", "count"))


@pytest.mark.parametrize("name", ["head", "frozen"])
def test_one_other_number_in_the_start_costs_one_piece(tmp_path, name):
    start, kept = trained()
    offer(tmp_path, start, kept)
    start[name][2, 3] += 1e-6
    pieces = rebuild(tmp_path / "change", InitialKeyframe(frame_of(start)), tmp_path / "guess")
    assert len(pieces) == (tmp_path / "sent").stat().st_size // PIECE_BYTES


def test_a_large_tensor_is_rounded_and_rebuilt_piece_by_piece(tmp_path):
    torch.manual_seed(0)
    start, sizes = torch.randn(5, PIECE_ELEMENTS - 3).bfloat16(), []
    kept = start + 0.01 * torch.randn_like(start)

    def read(first, stop):
        sizes.append(stop - first)
        return kept.view(-1)[first:stop]

    assert offer(tmp_path, {"a": start}, {"a": LazyFullTensor(kept.dtype, kept.shape, read)})
    assert max(sizes) <= 2 * PIECE_ELEMENTS
    rebuild(tmp_path / "change", InitialKeyframe(frame_of({"a": start})), tmp_path / "guess")
    assert (tmp_path / "guess").read_bytes() == (tmp_path / "sent").read_bytes()
    torch.testing.assert_close(load_file(tmp_path / "sent")["a"], kept, atol=0.0105 / 32, rtol=2**-7)
    parts = decode_frame((tmp_path / "change").read_bytes(), None, max_bytes=1 << 26).tensors  # as 0.9.0 does
    assert parts["codes.a"].shape == kept.shape


def test_weights_that_have_moved_far_are_sent_as_they_are(tmp_path):
    assert not offer(tmp_path, *trained(moved=0.5)) and not [*tmp_path.iterdir()]


def test_a_stored_change_is_read(tmp_path):
    rebuild(STORED, InitialKeyframe(frame_of(STORED_START)), tmp_path / "guess")
    torch.testing.assert_close(load_file(tmp_path / "guess"), STORED_KEPT, rtol=0, atol=0)


def test_the_stored_notes_about_a_change_are_read():
    offered = read_note(STORED.with_name("change-offer.json"), Offer)
    stated = Standing.decode(STORED.with_name("change-standing.json").read_bytes())
    assert offered.change == stated.change and stated.changes == (digest_of_file(STORED),)
    assert read_note(STORED.with_name("change-guess.json"), Guess).pieces == (0, 2)


@given(
    st.sampled_from(
        ["header", "digests", "step.body", "codes.body", "step.frozen", "step.other", "whole.body"]
    ),
    st.sampled_from([None, (), (0,), (3,), (64, 64), (4096, 1)]),
    st.sampled_from([torch.uint8, torch.bool, torch.int64, torch.bfloat16, torch.complex64, torch.uint32]),
)
def test_any_other_change_is_refused_or_rebuilt(tmp_path_factory, name, shape, dtype):
    folder, parts = (
        tmp_path_factory.mktemp("change"),
        decode_frame(STORED.read_bytes(), None, max_bytes=1 << 20).tensors,
    )
    parts.pop(name, None)
    (folder / "change").write_bytes(
        frame_of(parts | ({} if shape is None else {name: torch.ones(shape, dtype=dtype)}))
    )
    with contextlib.suppress(RefusedError):
        assert rebuild(folder / "change", InitialKeyframe(frame_of(STORED_START)), folder / "guess") in (
            [],
            [0],
        )
