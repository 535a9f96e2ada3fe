"""Receiving checkpoints: chains are applied frame by frame, each frame once, and broken chains are reported."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from helpers.patience import GENEROUS_S
from torch import nn

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Schema, schema_of, take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group.link_messages import ChainBroken, ReferenceReady
from p2pcodistill.core.group.machine import submit
from p2pcodistill.core.group.receiving import FrameReceiver, StoredFrames
from p2pcodistill.core.series import decoding
from p2pcodistill.core.series.owners import FragmentOwners
from p2pcodistill.errors import (
    ChecksumError,
    MalformedError,
    OversizedError,
    RefusedError,
    SchemaMismatchError,
)

MAX_FRAME_BYTES = 1 << 20


class Tokyo:
    """A teacher that learns, and the node's store with its frames."""

    def __init__(self, folder: Path, config: FramesConfig | None = None) -> None:
        self.folder = folder
        folder.mkdir()
        self.files: list[ChainFile] = []
        torch.manual_seed(5)
        self._model = nn.Linear(64, 64)
        self._encoder = FrameEncoder(config or FramesConfig())

    def learn(self, step: int, *, change: float = 0.01, incarnation: int = 1) -> None:
        with torch.no_grad():
            self._model.weight += change * torch.randn_like(self._model.weight)
        self.files.append(ChainFile(incarnation, step, f"{incarnation}-{step}.frame"))
        with (self.folder / self.files[-1].file_name).open("wb") as file:
            self._encoder.encode(take_snapshot(self._model, step), file)

    def restart(self) -> None:
        self._encoder.restart()

    def make_keyframe(self) -> ChainFile:
        incarnation, step, _ = self.files[-1]
        with (self.folder / "keyframe").open("wb") as file:
            assert self._encoder.encode_keyframe_of_reference(file)
        return ChainFile(incarnation, step, "keyframe")

    def offer(self, *files: ChainFile) -> CheckpointOffer:
        files = files or tuple(self.files)
        return CheckpointOffer("tokyo", files[-1].incarnation, files[-1].step, str(self.folder), files)

    @property
    def reference(self) -> Reference:
        reference = self._encoder.reference
        assert reference is not None
        return reference


class Said:
    """Records the messages of rank 0."""

    def __init__(self) -> None:
        self.messages: list[ReferenceReady | ChainBroken] = []
        self._changed = threading.Condition()

    def __call__(self, message: ReferenceReady | ChainBroken) -> None:
        with self._changed:
            self.messages.append(message)
            self._changed.notify_all()

    def wait_for(self, num_messages: int) -> list[ReferenceReady | ChainBroken]:
        with self._changed:
            assert self._changed.wait_for(lambda: len(self.messages) >= num_messages, GENEROUS_S)
        return self.messages


@pytest.fixture
def tokyo(tmp_path: Path) -> Tokyo:
    return Tokyo(tmp_path / "store")


@pytest.fixture
def said() -> Said:
    return Said()


@pytest.fixture
def receiver(tmp_path: Path, said: Said) -> Iterator[FrameReceiver]:
    (tmp_path / "outbox").mkdir()
    receiver = FrameReceiver(tmp_path / "outbox", MAX_FRAME_BYTES, said)
    yield receiver
    receiver.close()


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The steps of all frames decoded so far."""
    steps: list[int] = []

    def decode(
        data: bytes, base: Reference | None, *, max_bytes: int, schema: Schema | None, copy_stream: object
    ) -> Reference:
        reference = decode_frame(data, base, max_bytes=max_bytes, schema=schema)
        steps.append(reference.step)
        return reference

    monkeypatch.setattr(decoding, "decode_frame", decode)
    return steps


def prepare(receiver: FrameReceiver, offer: CheckpointOffer) -> Reference:
    return receiver.prepare(offer).result(timeout=GENEROUS_S)


def assert_same(reference: Reference, expected: Reference) -> None:
    assert reference.step == expected.step
    for name, tensor in expected.tensors.items():
        assert torch.equal(reference.tensors[name], tensor), name


def test_each_frame_is_applied_once(
    receiver: FrameReceiver, tokyo: Tokyo, decoded: list[int], said: Said
) -> None:
    tokyo.learn(50)
    tokyo.learn(100)
    reference = prepare(receiver, tokyo.offer())
    assert decoded == [50, 100]
    assert_same(reference, tokyo.reference)
    for step in (150, 200, 250):
        tokyo.learn(step)
    assert prepare(receiver, tokyo.offer()) is reference, "moved in place"
    assert decoded == [50, 100, 150, 200, 250]
    assert_same(reference, tokyo.reference)
    assert_same(prepare(receiver, tokyo.offer()), tokyo.reference)
    assert decoded == [50, 100, 150, 200, 250]
    assert said.messages == []


def test_a_follower_of_the_caller_needs_neither_other_ranks_nor_the_students_schema(
    tokyo: Tokyo, tmp_path: Path, said: Said
) -> None:
    of_all_ranks = StoredFrames(MAX_FRAME_BYTES)
    of_all_ranks.stop()
    sources = {"source": of_all_ranks, "own_source": StoredFrames(MAX_FRAME_BYTES)}
    schema = schema_of(nn.Linear(2, 2))
    receiver = FrameReceiver(tmp_path, MAX_FRAME_BYTES, said, schema, **sources)
    receiver.follow_with(functools.partial(decoding.ChainDecoder, FragmentOwners([0])))
    with contextlib.closing(receiver):
        tokyo.learn(50)
        first = prepare(receiver, tokyo.offer())
        tokyo.learn(100)
        assert prepare(receiver, tokyo.offer()) is first
    assert_same(first, tokyo.reference)


def test_a_chain_without_the_version_held_starts_from_its_keyframe(
    receiver: FrameReceiver, tokyo: Tokyo, decoded: list[int]
) -> None:
    tokyo.learn(50)
    tokyo.learn(100)
    prepare(receiver, tokyo.offer())
    tokyo.restart()
    tokyo.learn(80, incarnation=2)
    tokyo.learn(120, incarnation=2)
    assert_same(prepare(receiver, tokyo.offer(*tokyo.files[2:])), tokyo.reference)
    assert decoded == [50, 100, 80, 120]


def test_a_later_keyframe_of_the_same_version_takes_a_chains_place(
    receiver: FrameReceiver, tokyo: Tokyo, decoded: list[int]
) -> None:
    tokyo.learn(50)
    tokyo.learn(100)
    prepare(receiver, tokyo.offer())
    keyframe = tokyo.make_keyframe()
    tokyo.learn(150)
    assert_same(prepare(receiver, tokyo.offer(keyframe, tokyo.files[-1])), tokyo.reference)
    assert decoded == [50, 100, 150]


def test_teachers_do_not_share_a_reference(receiver: FrameReceiver, tokyo: Tokyo, tmp_path: Path) -> None:
    oslo = Tokyo(tmp_path / "oslo")
    for teacher in (tokyo, oslo):
        teacher.learn(50)
    oslo.learn(100)
    theirs = oslo.offer()
    first = prepare(receiver, tokyo.offer())
    second = prepare(
        receiver, CheckpointOffer("oslo", theirs.incarnation, theirs.step, theirs.folder, theirs.frames)
    )
    assert_same(first, tokyo.reference)
    assert_same(second, oslo.reference)


def test_a_file_that_is_gone_breaks_nothing(
    receiver: FrameReceiver, tokyo: Tokyo, decoded: list[int], said: Said
) -> None:
    for step in (50, 100, 150):
        tokyo.learn(step)
    last = tokyo.folder / tokyo.files[-1].file_name
    data = last.read_bytes()
    last.unlink()
    with pytest.raises(FileNotFoundError):
        prepare(receiver, tokyo.offer())
    last.write_bytes(data)
    assert_same(prepare(receiver, tokyo.offer()), tokyo.reference)
    assert decoded == [50, 100, 150], "what was applied is still whole"
    assert said.messages == []


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def test_a_damaged_frame_is_reported_and_the_next_chain_starts_from_its_keyframe(
    receiver: FrameReceiver, tokyo: Tokyo, decoded: list[int], said: Said
) -> None:
    for step in (50, 100, 150):
        tokyo.learn(step)
    whole = (tokyo.folder / tokyo.files[1].file_name).read_bytes()
    flip(tokyo.folder / tokyo.files[1].file_name)
    with pytest.raises(RefusedError):
        prepare(receiver, tokyo.offer())
    assert said.messages == [ChainBroken("tokyo", 1, 150)]
    (tokyo.folder / tokyo.files[1].file_name).write_bytes(whole)
    assert_same(prepare(receiver, tokyo.offer()), tokyo.reference)
    assert decoded == [50, 50, 100, 150]


def test_a_frame_on_a_bad_sector_is_fetched_anew(receiver: FrameReceiver, tokyo: Tokyo, said: Said) -> None:
    tokyo.learn(50)
    path = tokyo.folder / tokyo.files[0].file_name
    frame = path.read_bytes()
    path.unlink()
    path.symlink_to("/proc/self/mem")  # its first bytes are as unreadable as a bad sector
    for step, told in ((50, []), (100, [100]), (150, [100]), (200, [100, 200])):
        if step > 50:  # every version is only tried once
            tokyo.learn(step)
        with pytest.raises(OSError, match="Input/output"):
            prepare(receiver, tokyo.offer())
        assert said.messages == [ChainBroken("tokyo", 1, step) for step in told]
    path.unlink()
    path.write_bytes(frame)
    assert_same(prepare(receiver, tokyo.offer()), tokyo.reference)


def test_decoding_keeps_the_smallest_numbers(receiver: FrameReceiver, tokyo: Tokyo) -> None:
    torch.set_flush_denormal(True)
    try:
        tokyo.learn(50)
        prepare(receiver, tokyo.offer())
        assert submit(receiver._thread, lambda: (torch.tensor(1e-40) * 1).item()).result() > 0
    finally:
        torch.set_flush_denormal(False)


def test_a_frame_that_somebody_has_deleted_is_fetched_anew(
    receiver: FrameReceiver, tokyo: Tokyo, said: Said
) -> None:
    tokyo.learn(50)
    (tokyo.folder / tokyo.files[0].file_name).unlink()
    for num_told in (0, 1):
        with pytest.raises(FileNotFoundError):
            prepare(receiver, tokyo.offer())
        assert said.messages == num_told * [ChainBroken("tokyo", 1, 50)]


@pytest.mark.parametrize(
    "error", [MemoryError(), OSError(5, "Input/output error"), RuntimeError("no memory")]
)
def test_local_errors_are_not_blamed_on_the_frames(
    receiver: FrameReceiver, tokyo: Tokyo, said: Said, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def fail(*_: object, **__: object) -> Reference:
        raise error

    tokyo.learn(50)
    with monkeypatch.context() as patch, pytest.raises(type(error)):
        patch.setattr(decoding, "decode_frame", fail)
        prepare(receiver, tokyo.offer())
    assert said.messages == []
    assert_same(prepare(receiver, tokyo.offer()), tokyo.reference)


def test_a_delta_of_another_chain_is_refused(receiver: FrameReceiver, tokyo: Tokyo, said: Said) -> None:
    for step in (50, 100, 150):
        tokyo.learn(step)
    with pytest.raises(ChecksumError):
        prepare(receiver, tokyo.offer(tokyo.files[0], tokyo.files[2]))
    assert said.messages == [ChainBroken("tokyo", 1, 150)]


def test_a_frame_of_another_step_than_it_is_offered_as_is_refused(
    receiver: FrameReceiver, tokyo: Tokyo, said: Said
) -> None:
    tokyo.learn(50)
    with pytest.raises(MalformedError, match=r"step 60 .* step 50"):
        prepare(receiver, tokyo.offer(tokyo.files[0]._replace(step=60)))
    assert said.messages == [ChainBroken("tokyo", 1, 60)]


def test_a_frame_over_the_cap_and_a_torn_one_are_refused(
    receiver: FrameReceiver, tokyo: Tokyo, said: Said
) -> None:
    tokyo.learn(50)
    path = tokyo.folder / tokyo.files[0].file_name
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(MalformedError):
        prepare(receiver, tokyo.offer())
    with path.open("wb") as huge:
        huge.truncate(MAX_FRAME_BYTES + 1)
    with pytest.raises(OversizedError, match="for this model"):
        prepare(receiver, tokyo.offer())
    assert len(said.messages) == 2


def test_a_frame_of_another_model_is_refused_before_it_is_decoded_and_nobody_is_asked_for_another_copy(
    tmp_path: Path, tokyo: Tokyo, said: Said
) -> None:
    tokyo.learn(50)
    fitting = FrameReceiver(tmp_path / "outbox", MAX_FRAME_BYTES, said, schema_of(nn.Linear(64, 64)))
    assert_same(prepare(fitting, tokyo.offer()), tokyo.reference)
    fitting.close()
    flip(tokyo.folder / tokyo.files[0].file_name)
    other = FrameReceiver(tmp_path / "outbox", MAX_FRAME_BYTES, said, schema_of(nn.Linear(64, 32)))
    with pytest.raises(SchemaMismatchError, match=r"'bias' is \(64,\) there and \(32,\) here"):
        prepare(other, tokyo.offer())
    other.close()
    assert said.messages == []


def test_only_rank_zero_sends_messages(tmp_path: Path, tokyo: Tokyo) -> None:
    receiver = FrameReceiver(tmp_path / "outbox", MAX_FRAME_BYTES, None)
    tokyo.learn(50)
    flip(tokyo.folder / tokyo.files[0].file_name)
    with pytest.raises(RefusedError):
        prepare(receiver, tokyo.offer())
    receiver.close()


# --- replacing a long chain ---------------------------------------------------------------------------------------


@pytest.fixture
def costly(tmp_path: Path) -> Tokyo:
    """A teacher whose delta frames are about as large as keyframes."""
    return Tokyo(tmp_path / "costly", FramesConfig(delta="lossless"))


def test_deltas_that_cost_more_than_the_keyframe_are_replaced_by_one(
    receiver: FrameReceiver, costly: Tokyo, said: Said, tmp_path: Path
) -> None:
    for step in (10, 20, 30, 40):
        costly.learn(step, change=1.0)
    prepare(receiver, costly.offer())
    [ready] = said.wait_for(1)
    assert isinstance(ready, ReferenceReady)
    assert (ready.origin, ready.incarnation, ready.step) == ("tokyo", 1, 40)
    path = Path(ready.path)
    assert [p.name for p in (tmp_path / "outbox").iterdir()] == [path.name]
    assert_same(decode_frame(path.read_bytes(), None, max_bytes=MAX_FRAME_BYTES), costly.reference)
    assert ready.schema_hash == costly.reference.schema.hash

    # The node's store continues from the keyframe. Until it does, no second one is written.
    costly.learn(50, change=1.0)
    prepare(receiver, costly.offer())
    kept = ChainFile(1, 40, path.name)
    path.rename(costly.folder / path.name)
    prepare(receiver, costly.offer(kept, costly.files[4]))
    receiver.close()
    assert len(said.messages) == 1


def test_many_cheap_deltas_are_replaced_too(receiver: FrameReceiver, tokyo: Tokyo, said: Said) -> None:
    for step in range(34):
        tokyo.learn(step, change=0.0)
    prepare(receiver, tokyo.offer())
    [ready] = said.wait_for(1)
    assert isinstance(ready, ReferenceReady) and ready.step == 33


def test_a_reference_that_a_full_disk_does_not_take_is_tried_again_later(
    receiver: FrameReceiver,
    costly: Tokyo,
    said: Said,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    num_faults = 0

    def encode(reference: Reference, sink: object) -> None:
        nonlocal num_faults
        num_faults += 1
        raise OSError(28, "No space left on device")

    for step in (10, 20, 30, 40):
        costly.learn(step, change=1.0)
    with monkeypatch.context() as patch:
        patch.setattr(decoding, "encode_reference_keyframe", encode)
        prepare(receiver, costly.offer())
        prepare(receiver, costly.offer())  # runs after it, on the same thread
    assert num_faults == 1 and "No space left" in caplog.text
    for step in (50, 60, 70):
        costly.learn(step, change=1.0)
    prepare(receiver, costly.offer())
    [ready] = said.wait_for(1)
    assert isinstance(ready, ReferenceReady) and ready.step == 70


@pytest.mark.parametrize("is_rank_zero", [False, True])
def test_a_rank_of_a_sharded_student_only_decodes_its_shard(
    is_rank_zero: bool, tokyo: Tokyo, tmp_path: Path
) -> None:
    """Rank 0 notices for all ranks what only the checksum of whole tensors shows."""
    tokyo.learn(1)
    send, cut = Said() if is_rank_zero else None, (slice(8, 24), slice(0, 64))
    schema = schema_of(nn.Linear(64, 64))
    receiver = FrameReceiver(tmp_path, MAX_FRAME_BYTES, send, schema, cuts={"weight": cut})
    with contextlib.closing(receiver):
        held = prepare(receiver, tokyo.offer())
    whole = tokyo.reference.tensors["weight"]
    assert held.schema == schema and torch.equal(
        held.tensors["weight"], whole if is_rank_zero else whole[cut]
    )
