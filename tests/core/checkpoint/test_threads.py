"""Frames on several threads: the same bytes, errors in their turn, and room for training."""

import io
import os
import random
import threading
from functools import partial

import pytest
import torch
from helpers.patience import GENEROUS_S

from p2pcodistill.core.checkpoint import cores, manifest, staging
from p2pcodistill.core.checkpoint.codec import threads
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.frames import read_header
from p2pcodistill.core.checkpoint.codec.quantize import SEGMENT_ELEMENTS
from p2pcodistill.core.checkpoint.codec.threads import CodecThreads, ConcurrencyLimit, choose_num_threads
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.files import writeback
from p2pcodistill.core.group.machine import THIS_MACHINE
from p2pcodistill.errors import NonFiniteError

MAX_BYTES = 1 << 30


@pytest.fixture
def use_threads(monkeypatch):
    """Sets their number, whatever the frame and the machine's load. Each job is handed out by itself."""
    monkeypatch.setattr(threads, "_BATCH_ELEMENTS", 1)
    monkeypatch.setattr(ConcurrencyLimit, "note", lambda *_: None)
    return lambda number: monkeypatch.setattr(threads, "choose_num_threads", lambda _: number)


def snapshots(num_large=300_000):
    generator = torch.Generator().manual_seed(0)
    shapes = {
        "large": (num_large,),
        "a": (70, 900),
        "bias": (7,),
        "other": (513, 512),
        "b": (3, 1111),
        "norm": (90,),
    }
    tensors = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    tensors |= {"none": torch.zeros(0, 3), "bf16": tensors["other"].bfloat16()}
    for step in range(2):
        counts = {
            "counts": torch.arange(40_000) + step,
            "flag": torch.tensor(step > 0),
            "same": torch.arange(9),
        }
        yield Snapshot(step, tensors | counts, {})
        tensors = {name: tensor + 0.1 * tensor.roll(1) for name, tensor in tensors.items()}


def send(config, chain):
    encoder, frames, held = FrameEncoder(config), [], None
    for snapshot in chain:
        encoder.encode(snapshot, sink := io.BytesIO())
        frames.append(sink.getvalue())
        held = decode_frame(frames[-1], held, max_bytes=MAX_BYTES)
    assert all(torch.equal(held.tensors[name], tensor) for name, tensor in encoder.reference.tensors.items())
    return frames


@pytest.mark.parametrize(
    "config",
    [
        FramesConfig(delta="ternary", keyframe="int8"),
        FramesConfig(delta="8-bit", keyframe="bf16", target_error=0.01),
        FramesConfig(delta="lossless"),
    ],
    ids=lambda config: config.delta,
)
def test_the_bytes_depend_neither_on_the_threads_nor_on_the_size_of_pieces(config, use_threads, monkeypatch):
    alone = send(config, snapshots())
    use_threads(4)
    monkeypatch.setattr(staging, "HOST_PIECE_BYTES", 3 << 12)
    with (
        torch.inference_mode()
    ):  # in which a helper could not move the reference unless it is in that mode too
        assert send(config, snapshots()) == alone


def test_the_segments_of_one_tensor_are_shared_out(use_threads):
    chain = list(snapshots(SEGMENT_ELEMENTS + 1500))
    alone = send(FramesConfig(), chain)
    use_threads(3)
    assert send(FramesConfig(), chain) == alone


def test_version_4_is_only_written_for_codes():
    frames = [
        frame for delta in ("4-bit", "lossless") for frame in send(FramesConfig(delta=delta), snapshots())
    ]
    assert [read_header(memoryview(frame), max_bytes=MAX_BYTES).version for frame in frames] == [3, 4, 3, 3]


@pytest.mark.parametrize("step", [0, 1])
def test_nan_in_a_late_part_is_found_before_anything_is_written(step, use_threads, monkeypatch):
    use_threads(3)
    monkeypatch.setattr(staging, "HOST_PIECE_BYTES", 3 << 12)
    chain, encoder = list(snapshots()), FrameEncoder(FramesConfig())
    chain[step].tensors["large"][200_000] = torch.nan
    if step:
        encoder.encode(chain[0], io.BytesIO())
    with pytest.raises(NonFiniteError, match="large"):
        encoder.encode(chain[step], sink := io.BytesIO())
    assert not sink.getvalue()


def test_jobs_run_at_once_and_the_first_error_in_their_order_is_raised(use_threads):
    use_threads(2)
    has_failed = threading.Event()

    def late():
        assert has_failed.wait(GENEROUS_S)
        raise KeyError

    def early():
        has_failed.set()
        raise ValueError

    before = threading.enumerate()
    with pytest.raises(KeyError):
        CodecThreads().run([(1, late), (1, early)])
    assert set(threading.enumerate()) <= set(before)


def test_few_results_wait_and_no_job_starts_after_the_caller_has_left(use_threads):
    use_threads(4)
    started = []
    with CodecThreads().in_order((1, partial(started.append, index)) for index in range(100)) as results:
        for index in range(20):
            next(results)
            assert len(started) <= index + 6
    assert sorted(started) == list(range(len(started))) and len(started) <= 25


def test_the_caller_does_it_all_if_no_thread_can_be_started(use_threads, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    use_threads(4)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert CodecThreads().run((1, partial(abs, -index)) for index in range(9)) == [*range(9)]


@pytest.mark.skipif(not torch.backends.openmp.is_available(), reason="PyTorch has no OpenMP")
def test_jobs_do_not_multiply_the_threads_of_training_which_keeps_them(use_threads):
    use_threads(2)
    both, later = threading.Barrier(2), []

    def count():
        both.wait(GENEROUS_S)
        return torch.get_num_threads()

    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert CodecThreads().run([(1, count), (1, count)]) == [1, 1]
        thread = threading.Thread(target=lambda: later.append(torch.get_num_threads()))
        thread.start()
        thread.join()
        assert [torch.get_num_threads(), *later] == [3, 3]
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize(
    ("quota", "expected"), [(None, 64), ("max 100000", 64), ("350000 100000", 3), ("5000 100000", 1)]
)
def test_the_threads_follow_the_model_the_cores_and_a_containers_quota(
    quota, expected, tmp_path, monkeypatch
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr(cores, "_QUOTA_PATH", tmp_path / "cpu.max")
    if quota:
        (tmp_path / "cpu.max").write_text(f"{quota}\n")
    assert cores.usable_cores() == expected
    sizes = (0, 10**7, 10**8, 10**10)
    assert [*map(choose_num_threads, sizes)] == [1, 1, min(3, expected), min(8, expected)]


@pytest.mark.parametrize(
    ("num_own_cores", "quota", "expected"),
    [(32, "max 1", 4), (2, "max 1", 2), (32, "24 1", 3), (32, "2 1", 1)],
)
def test_the_ranks_of_a_machine_share_its_cores(num_own_cores, quota, expected, tmp_path, monkeypatch):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(os, "cpu_count", lambda: 32)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(num_own_cores), raising=False)
    monkeypatch.setattr(cores, "_QUOTA_PATH", tmp_path / "cpu.max")
    (tmp_path / "cpu.max").write_text(quota)
    assert choose_num_threads(10**10) == expected


@pytest.mark.parametrize(("num_cores", "num_training"), [(2, 0), (2, 1), (4, 4), (8, 6), (32, 4)])
def test_threads_make_room_for_training_and_come_back_when_it_ends(num_cores, num_training):
    """The scheduler here gives each thread the same share."""
    max_threads = min(num_cores, 8)
    pace = ConcurrencyLimit(max_threads)

    def shares(num_others):
        for _ in range(2000):
            share = min(1.0, num_cores / (pace.num_threads + num_others))
            pace.note(0.02 * share, 0.02)
            yield share

    assert sum(shares(num_training)) / 2000 >= (0.75 if num_training else 1)
    assert sum(shares(0)) == 2000 and pace.num_threads == max_threads


@pytest.mark.parametrize("num_bytes", [2000, 7000, 10_001])
def test_a_large_file_has_the_same_digests_from_several_threads(num_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(manifest, "_BYTES_PER_THREAD", 1000)
    monkeypatch.setattr(manifest, "usable_cores", lambda: 3)
    (tmp_path / "frame").write_bytes(content := random.Random(0).randbytes(num_bytes))
    assert manifest.digest_chunks(tmp_path / "frame", 1000) == manifest.digest_chunks(content, 1000)


def test_the_disk_begins_with_a_frame_while_it_is_being_written(tmp_path, monkeypatch):
    begun, begin = [], writeback._begin_writeback
    monkeypatch.setattr(writeback, "WRITEBACK_BYTES", 8192)
    monkeypatch.setattr(writeback, "_begin_writeback", lambda *told: (begun.append(told[1:]), begin(*told)))
    pieces = [random.Random(size).randbytes(size) for size in (100, 20_000, 100, 5000)]
    with THIS_MACHINE.create(tmp_path / "frame") as file:
        assert [*map(file.write, pieces)] == [*map(len, pieces)]
    assert begun == [(0, 16_384), (16_384, 8192)]
    assert (tmp_path / "frame").read_bytes() == b"".join(pieces)
