"""The file with a site's initial weights, the keyframe that is made of it, and a student's guess at that keyframe."""

from __future__ import annotations

import contextlib
import io
import struct
import zlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.rate import LinkBudget
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe, write_initial_keyframe
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint, is_marked_final
from p2pcodistill.core.checkpoint.manifest import start_footer_bytes_of
from p2pcodistill.core.checkpoint.position import RunPosition
from p2pcodistill.core.checkpoint.snapshot import METADATA, START, take_snapshot
from p2pcodistill.core.codistill.saved_init import SavedInitialWeights
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import RefusedError

MAX_BYTES = 1 << 20
STORED = Path(__file__).parent / "stored"


@dataclass
class Launch:
    """It is its own exchange."""

    start_path: Path
    moved: float = 0.0
    resumed: Any = None
    begun: InitialKeyframe | None = None

    def __post_init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(256, 256).requires_grad_(False)
        self.model.weight += self.moved
        part = ModelPart.of(self.model, "all")
        self.start = InitFingerprint(part.read())
        self.kept = SavedInitialWeights(part, self.start, self, Ranks(), is_useful=True)
        if self.resumed is not None:
            self.start.load_state_dict(self.resumed.start.state_dict())
        self.kept.settle(is_resumed=self.resumed is not None)
        self.kept.before_publishing(5, 100, is_awaited=False, is_declined=False)

    def hold_start(self, start: InitialKeyframe | None) -> None:
        self.held = start

    def begin_with(self, start: InitialKeyframe, run_steps: float, *, is_awaited: bool) -> None:
        self.begun = start


def test_the_start_outlasts_a_restart_and_goes_at_the_end(tmp_path: Path) -> None:
    first = Launch(path := tmp_path / "start.frame")
    second = Launch(path, 1e-3, first)
    assert second.held is second.begun and torch.equal(second.begun.tensor("weight"), first.model.weight)
    assert Launch(path, 1.0, first).begun is None, "it has moved too far"
    second.kept.close(has_finished=True)
    assert not [*tmp_path.iterdir()]
    assert Launch(path, 1e-3, first).begun is None and Launch(path, 0.0, first).begun is not None


def test_a_new_training_does_not_send_the_start_of_the_last(tmp_path: Path) -> None:
    Launch(path := tmp_path / "start.frame")
    second = Launch(path, 1e-3)
    assert torch.equal(second.begun.tensor("weight"), second.model.weight)


@pytest.mark.parametrize(
    "damage", [lambda _: b"", lambda data: data[:-9], lambda data: data[:999] + b"no" + data[1001:]]
)
def test_a_damaged_file_is_not_used(tmp_path: Path, damage: Any) -> None:
    first = Launch(path := tmp_path / "start.frame")
    path.write_bytes(damage(path.read_bytes()))
    assert Launch(path, 1e-3, first).begun is None


def test_training_goes_on_without_a_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert Launch(tmp_path / "missing/start.frame").held is None and "will travel" in caplog.text


def _keyframe(moved: float, dtype: torch.dtype = torch.float32) -> tuple[InitialKeyframe, bytes, bytes]:
    """A start, and the body and the footer of its keyframe."""
    torch.manual_seed(0)
    model = nn.Linear(64, 64, dtype=dtype).requires_grad_(False)
    write_initial_keyframe(model.state_dict().items(), file := io.BytesIO())
    own, start = InitialKeyframe(file.getvalue()), InitFingerprint(take_snapshot(model, 0))
    model.weight += moved
    first = RunPosition(1.0, 0.5, True).add_to(start.mark(take_snapshot(model, 1), is_last=True))
    encoded = FrameEncoder(FramesConfig()).encode_start(
        replace(first, is_draft=True), 0, own, sink := io.BytesIO()
    )
    size = start_footer_bytes_of(encoded.codec)
    return own, sink.getvalue()[:-size], sink.getvalue()[-size:]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("moved", [1e-8, 1e-5, 1e-2], ids=["exact", "draft", "fp16"])
def test_a_guess_is_right_in_any_precision(moved: float, dtype: torch.dtype) -> None:
    own, body, footer = _keyframe(moved, dtype)
    own.imitate(footer, guess := io.BytesIO(), max_bytes=MAX_BYTES)
    assert guess.getvalue()[:-200] == body[:-200], "all but what the origin tells of itself"


@pytest.mark.parametrize("size", [2, 100])
def test_a_guess_is_right_if_rounding_would_not_change_the_size(size: int) -> None:
    torch.manual_seed(0)
    model = nn.ParameterList([torch.randn(size, size) / 10 for _ in range(8)]).requires_grad_(False)
    for weight in model:
        weight[0, 0] = 1e-6  # too small for float16 to hold all bits
        weight.copy_(weight.bfloat16())
    write_initial_keyframe(model.state_dict().items(), file := io.BytesIO())
    own, start = InitialKeyframe(file.getvalue()), InitFingerprint(take_snapshot(model, 0))
    for weight in model:
        weight += 1e-5
    first = replace(start.mark(take_snapshot(model, 1)), is_draft=True)
    FrameEncoder(FramesConfig()).encode_start(first, 0, own, keyframe := io.BytesIO())
    own.imitate(keyframe.getvalue(), guess := io.BytesIO(), max_bytes=MAX_BYTES)
    assert guess.getvalue()[:-200] == keyframe.getvalue()[: guess.tell() - 200]


@pytest.mark.parametrize("moved", [1e-8, 1e-2], ids=["kept pieces", "rounded"])
def test_the_keyframe_of_a_start_is_what_its_encoder_holds(moved: float) -> None:
    own, body, footer = _keyframe(moved)
    decoded = decode_frame(body + footer, None, max_bytes=MAX_BYTES)  # which verifies the checksum
    weight = decoded.tensors["weight"]
    assert weight.dtype == (torch.float32 if moved < 1e-5 else torch.float16)
    assert torch.equal(weight, own.tensor("weight").to(weight.dtype))


def test_stored_initial_weights_give_the_stored_keyframe() -> None:
    own, keyframe = (
        InitialKeyframe((STORED / "initial-weights.frame").read_bytes()),
        (STORED / "start.frame").read_bytes(),
    )
    assert own.is_intact() and torch.equal(own.tensor("weight"), torch.arange(6.0).view(2, 3) / 7)
    size = start_footer_bytes_of((STORED / "start.codec").read_text())
    own.imitate(keyframe[-size:], guess := io.BytesIO(), max_bytes=MAX_BYTES)
    decoded = decode_frame(guess.getvalue() + keyframe[-size:], None, max_bytes=MAX_BYTES)
    assert decoded.step == 0 and torch.equal(decoded.tensors["weight"], own.tensor("weight").half())


def test_the_start_does_not_pass_for_the_last_weights() -> None:
    _, body, footer = _keyframe(1e-3)
    tensors = decode_frame(body + footer, None, max_bytes=MAX_BYTES).tensors
    assert not is_marked_final(tensors[START]) and RunPosition.read_from(tensors[METADATA]) == (0, 0.5, False)


@given(st.integers(0, 200), st.binary(max_size=6), st.integers(0, 3))
def test_any_footer_is_refused_or_gives_a_bounded_guess(place: int, junk: bytes, num_replaced: int) -> None:
    own, _, footer = _keyframe(1e-3)
    plain = zlib.decompress(footer[:-8])
    packed = zlib.compress(plain[:place] + junk + plain[place + num_replaced :])
    for end in (junk, footer[place:], packed + struct.pack("<I4s", len(packed), b"P2PF")):
        guess = io.BytesIO()
        with contextlib.suppress(RefusedError):
            own.imitate(end, guess, max_bytes=MAX_BYTES)
        assert guess.tell() <= MAX_BYTES + 8


def test_frames_stay_small_for_a_while_unless_training_ends() -> None:
    budget = LinkBudget()
    budget.begin_blind(32 << 20, 1000)
    limits = [budget.take(is_last=index == 2) >> 20 for index in range(5)]
    assert [min(each, 999) for each in limits] == [1, 2, 999, 2, 999]
    budget.begin_blind(32 << 20, 10)
    assert budget.take(is_last=False) == 1 << 20 and budget.take(is_last=False) > 1 << 40
