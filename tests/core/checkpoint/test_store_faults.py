"""What the store guarantees with a slow or full disk, after a crash between any two writes, and after damage."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
from core.checkpoint.stored_frames import (
    BERLIN,
    FRAME_BYTES,
    KEYS,
    STRANGER,
    adopt,
    adopt_local_keyframe,
    expected_files,
    fetch,
    fetch_delta,
    files_of,
    make_frame,
    newest_of,
    put_chunks,
    read_frame,
    steps_of,
)
from helpers.patience import GENEROUS_S
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2pcodistill.core.checkpoint.manifest import (
    MIN_CHUNK_BYTES,
    SignedManifest,
    digest_chunk,
    digest_chunks,
)
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.files import limits as open_files
from p2pcodistill.errors import RunFolderError

# --- durable ---------------------------------------------------------------------------------------------------------


def test_waiting_for_the_disk_does_not_block_readers(
    store: FrameStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older, (partial, content) = fetch(store, 50), make_frame(100)
    store.begin(partial)
    put_chunks(store, partial, content)
    is_syncing, is_synced = threading.Event(), threading.Event()
    fsync = os.fsync

    def sync_slowly(descriptor: int) -> None:
        is_syncing.set()
        assert is_synced.wait(GENEROUS_S)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", sync_slowly)
    with ThreadPoolExecutor(1) as pool:
        completed = pool.submit(store.complete, partial.frame_id)
        assert is_syncing.wait(GENEROUS_S)
        assert read_frame(store, older) is not None
        assert store.chain("tokyo") == (older,)
        assert store.read_chunk(partial.frame_id, 0) == content[:MIN_CHUNK_BYTES]
        assert store.prune(keep_frame_ids=[older.signed.frame_id]) == ()
        is_synced.set()
        assert completed.result() == store.chain("tokyo")[-1]


def test_a_flush_error_is_raised_again_on_completion(
    store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, content = make_frame(50)
    store.begin(signed)
    put_chunks(store, signed, content)
    synced: list[int] = []

    def fail(descriptor: int) -> None:
        synced.append(descriptor)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        store.flush(signed.frame_id)
        with pytest.raises(OSError, match="Input/output error"):
            store.complete(signed.frame_id)
    assert len(synced) == 2
    store.flush(signed.frame_id)
    assert store.complete(signed.frame_id).path.read_bytes() == content
    store.flush(signed.frame_id)  # too late, but harmless


def test_an_error_syncing_a_manifest_is_raised_on_completion(
    folder: Path, store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, content = make_frame(50)
    store.begin(signed)
    put_chunks(store, signed, content)
    manifest = next(folder.rglob(f"{signed.frame_id}.manifest")).stat().st_ino
    fsync = os.fsync
    failed: list[int] = []

    def fail_once(descriptor: int) -> None:
        if os.fstat(descriptor).st_ino == manifest and not failed:
            failed.append(descriptor)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", fail_once)
    store.flush(signed.frame_id)
    with pytest.raises(OSError, match="Input/output error"):
        store.complete(signed.frame_id)


def test_frames_on_bad_sectors_are_fetched_again(
    folder: Path, store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost, kept = fetch(store, 50), fetch(store, 100)
    begun, content = make_frame(150)
    store.begin(begun)
    put_chunks(store, begun, content, frozenset({0, 1}))
    store.close()
    open_file = Path.open

    def refuse(path: Path, *arguments: Any, **options: Any) -> Any:
        if path.name == f"{lost.signed.frame_id}.manifest":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return open_file(path, *arguments, **options)

    pread = os.pread

    def fail_at_first(descriptor: int, length: int, offset: int) -> bytes:
        if offset == 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(descriptor, length, offset)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", refuse)
        reopened = FrameStore(folder, site="berlin", keys=KEYS)
        patch.setattr(os, "pread", fail_at_first)
        assert reopened.begin(begun) == {1}
    with closing(reopened):
        assert [stored.signed for stored in reopened.frames("tokyo")] == [kept.signed]


# --- a life after a crash --------------------------------------------------------------------------------------------


def test_a_transfer_resumes_after_a_restart_with_what_is_really_on_disk(
    folder: Path, store: FrameStore
) -> None:
    signed, content = make_frame(50)
    store.begin(signed)
    put_chunks(store, signed, content, frozenset({0, 1, 3}))
    store.close()
    part = folder / "frames" / f"{signed.frame_id}.part"
    with part.open("r+b") as file:
        file.seek(MIN_CHUNK_BYTES + 5)
        file.write(b"torn")
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert newest_of(reopened, "tokyo") is None
        reopened.prune(keep_frame_ids=())
        assert reopened.begin(signed) == {0, 3}
        put_chunks(reopened, signed, content, frozenset({1, 2}))
        stored = reopened.complete(signed.frame_id)
        assert stored.path.read_bytes() == content


def test_a_partial_frame_left_over_goes_when_it_is_superseded_or_abandoned(
    folder: Path, store: FrameStore
) -> None:
    for step in (50, 100, 200):
        store.begin(make_frame(step)[0])
    store.close()
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        newer = fetch(reopened, 150).signed
        reopened.prune(keep_frame_ids=[make_frame(50)[0].frame_id])
        left = make_frame(50)[0], make_frame(200)[0]
        assert files_of(folder) == expected_files(newer) | expected_files(*left, suffix="part")
        for signed in left:
            reopened.abandon(signed.frame_id)
        assert files_of(folder) == expected_files(newer)


@pytest.mark.parametrize("size", [0, 10, FRAME_BYTES + 10])
def test_a_partial_frame_of_any_size_is_continued(folder: Path, store: FrameStore, size: int) -> None:
    signed, content = make_frame(50)
    store.begin(signed)
    store.close()
    (folder / "frames" / f"{signed.frame_id}.part").write_bytes(bytes(size))
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert reopened.begin(signed) == frozenset()
        put_chunks(reopened, signed, content)
        assert reopened.complete(signed.frame_id).path.read_bytes() == content


def test_stray_files_are_removed_on_opening(folder: Path, store: FrameStore) -> None:
    kept = fetch(store, 200).signed
    damaged, cut, unsigned, lost, bare = (fetch(store, step).signed for step in (50, 60, 70, 80, 90))
    partial, _ = make_frame(250)
    store.begin(partial)
    store.close()
    frames, manifests = folder / "frames", folder / "manifests"
    with (frames / f"{damaged.frame_id}.frame").open("r+b") as file:
        file.write(b"rot")
    os.truncate(frames / f"{cut.frame_id}.frame", 100)
    (manifests / f"{unsigned.frame_id}.manifest").write_bytes(msgpack.packb((unsigned.body, bytes(64))))
    (frames / f"{lost.frame_id}.frame").unlink()
    (manifests / f"{bare.frame_id}.manifest").unlink()
    stranger, content = make_frame(50, origin="stranger", identity=STRANGER)
    (frames / f"{stranger.frame_id}.frame").write_bytes(content)
    (manifests / f"{stranger.frame_id}.manifest").write_bytes(
        msgpack.packb((stranger.body, stranger.signature))
    )
    (manifests / f"{'0' * 64}.manifest").write_bytes(msgpack.packb((kept.body, kept.signature)))
    (frames / f"{kept.frame_id}.part").write_bytes(b"")
    (frames / f"{'0' * 64}.part").write_bytes(b"")
    (folder / "site.json.tmp").write_bytes(b"")
    (frames / "a.tmp").write_bytes(b"")
    (manifests / "b.manifest.tmp").write_bytes(b"")
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert files_of(folder) == expected_files(kept) | expected_files(partial, suffix="part")
        newest = newest_of(reopened, "tokyo")
        assert newest is not None and newest.signed == kept


@pytest.mark.parametrize("harm", ["change", "truncate", "unlink"])
def test_a_frame_found_damaged_on_reading_is_dropped(folder: Path, store: FrameStore, harm: str) -> None:
    older, newer = fetch(store, 50), fetch(store, 100)
    if harm == "change":
        with newer.path.open("r+b") as file:
            file.write(b"rot")
    elif harm == "truncate":
        os.truncate(newer.path, 10)
    else:
        newer.path.unlink()
    assert store.read_chunk(newer.signed.frame_id, 0) is None
    assert newest_of(store, "tokyo") == older
    assert files_of(folder) == expected_files(older.signed)
    assert fetch(store, 100) == newer, "it can be fetched again"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "null",
        "{}",
        '{"format_version": 2, "incarnation": 1, "pinned_schemas": {}}',
        '{"format_version": 1, "incarnation": -1, "pinned_schemas": {}}',
        '{"format_version": 1, "incarnation": "1", "pinned_schemas": {}}',
        '{"format_version": 1, "incarnation": 1, "pinned_schemas": []}',
        '{"format_version": 1, "incarnation": 1, "pinned_schemas": {"tokyo": "00"}}',
        '{"format_version": 1, "incarnation": 1, "pinned_schemas": {"tokyo": 7}}',
        "\udcff",
    ],
)
def test_a_damaged_site_file_is_named_and_nothing_is_touched(
    folder: Path, store: FrameStore, text: str
) -> None:
    fetch(store, 50)
    path = folder / "site.json"
    path.write_bytes(text.encode(errors="surrogateescape"))
    before = files_of(folder)
    with pytest.raises(RunFolderError, match=r"site\.json"):
        FrameStore(folder, site="berlin", keys=KEYS)
    assert files_of(folder) == before


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], max_examples=60)
@given(st.data())
def test_a_damaged_manifest_file_costs_at_most_its_frame(tmp_path: Path, data: st.DataObject) -> None:
    folder = tmp_path / "store"
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as store:
        stored = fetch(store, 50)
    path = folder / "manifests" / f"{stored.signed.frame_id}.manifest"
    raw = bytearray(path.read_bytes())
    start = data.draw(st.integers(0, len(raw) - 1))
    raw[start : start + data.draw(st.integers(0, 40))] = data.draw(st.binary(max_size=40))
    path.write_bytes(raw)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert newest_of(reopened, "tokyo") in (None, stored)
        assert fetch(reopened, 50) == stored


# --- injected faults -------------------------------------------------------------------------------------------------


class Crash(BaseException):
    """The machine stops. Nothing runs after this, so no handler for Exception may catch it."""


class FaultyDisk:
    """Counts the calls that change the disk, and makes the `nth` one fail: once (`error`), or for good (Crash)."""

    CALLS = ("replace", "fsync", "pwrite", "unlink", "ftruncate", "posix_fallocate", "open")

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, nth: int | None, error: Callable[[], BaseException]
    ) -> None:
        self.num_calls = 0
        self.num_faults = 0
        self._nth = nth
        self._error = error
        for name in self.CALLS:
            monkeypatch.setattr(os, name, self._wrap(getattr(os, name)))

    def _wrap(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            self.num_calls += 1
            if self._nth is not None and self.num_calls >= self._nth:
                error = self._error()
                if isinstance(error, Crash) or self.num_calls == self._nth:
                    self.num_faults += 1
                    raise error
            return call(*args, **kwargs)

        return counted


def full_disk() -> OSError:
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def own_delta() -> SignedManifest:
    return make_frame(100, origin="berlin", identity=BERLIN, base=50)[0]


def work(store: FrameStore, outbox: Path) -> None:
    """Everything that a store does to the disk, starting from version 50 of berlin and 100 of tokyo."""
    adopt(store, 100, outbox, base=50)
    store.record.pin_schema("tokyo", b"\7" * 32)
    store.record.save_incarnation(2)
    abandoned, content = make_frame(75)
    put_chunks(store, abandoned, content, frozenset({0}) - store.begin(abandoned))
    store.abandon(abandoned.frame_id)
    fetch_delta(store, 150)
    adopt_local_keyframe(store, 150, outbox)
    own = make_frame(50, origin="berlin", identity=BERLIN)[0]
    store.prune(keep_frame_ids=[own.frame_id, own_delta().frame_id])


def prepare(folder: Path, outbox: Path) -> FrameStore:
    store = FrameStore(folder, site="berlin", keys=KEYS)
    adopt(store, 0, outbox)
    adopt(store, 50, outbox)
    fetch(store, 50)
    fetch_delta(store, 100)
    store.record.save_incarnation(1)
    return store


def chain_step(store: FrameStore, origin: str) -> int | None:
    """The step to which the chain of `origin` leads, after reading every frame in full."""
    chain = store.chain(origin)
    assert all(read_frame(store, stored) == stored.path.read_bytes() for stored in chain)
    return chain[-1].version.step if chain else None


def assert_done(store: FrameStore, folder: Path) -> None:
    assert (chain_step(store, "berlin"), chain_step(store, "tokyo")) == (100, 150)
    assert steps_of(store.frames("berlin")) == [("keyframe", 50), ("delta", 100)]
    assert steps_of(store.frames("tokyo")) == [("keyframe", 150)]
    assert (store.incarnation, store.record.pinned_schemas.get("tokyo")) == (2, b"\7" * 32)
    left = (stored.signed for origin in KEYS for stored in store.frames(origin))
    assert files_of(folder) == expected_files(*left)


def count_calls(folder: Path, outbox: Path) -> int:
    with closing(prepare(folder, outbox)) as store, pytest.MonkeyPatch.context() as monkeypatch:
        disk = FaultyDisk(monkeypatch, None, Crash)
        work(store, outbox)
        return disk.num_calls


def test_a_crash_between_any_two_writes_leaves_the_last_complete_chain(tmp_path: Path) -> None:
    outbox = tmp_path / "outbox"
    num_calls = count_calls(tmp_path / "counting", outbox)
    assert num_calls > 30
    for nth in range(1, num_calls + 1):
        folder = tmp_path / f"crash-{nth}"
        with closing(prepare(folder, outbox)) as store, pytest.MonkeyPatch.context() as monkeypatch:
            disk = FaultyDisk(monkeypatch, nth, Crash)
            with pytest.raises(Crash):
                work(store, outbox)
            assert disk.num_faults >= 1
        with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
            assert chain_step(reopened, "berlin") in (50, 100)
            assert chain_step(reopened, "tokyo") in (100, 150)
            assert reopened.incarnation in (1, 2)
            assert not any(name.endswith(".tmp") for name in files_of(folder))
            work(reopened, outbox)
            assert_done(reopened, folder)


def test_a_crash_while_a_chain_is_dropped_leaves_all_of_it_or_none(tmp_path: Path) -> None:
    left = set()
    for nth in range(1, 10):
        folder = tmp_path / f"crash-{nth}"
        with (
            closing(prepare(folder, tmp_path / "outbox")) as store,
            pytest.MonkeyPatch.context() as monkeypatch,
        ):
            FaultyDisk(monkeypatch, nth, Crash)
            with contextlib.suppress(Crash):
                store.drop("tokyo")
        with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
            left.add(chain_step(reopened, "tokyo"))
            assert chain_step(reopened, "berlin") == 50
    assert left == {100, None}


def test_a_disk_that_is_full_at_any_write_leaves_the_store_usable(tmp_path: Path) -> None:
    outbox = tmp_path / "outbox"
    num_calls = count_calls(tmp_path / "counting", outbox)
    for nth in range(1, num_calls + 1):
        folder = tmp_path / f"full-{nth}"
        with closing(prepare(folder, outbox)) as store:
            with pytest.MonkeyPatch.context() as monkeypatch:
                disk = FaultyDisk(monkeypatch, nth, full_disk)
                with pytest.raises(OSError, match="No space left"):
                    work(store, outbox)
                assert disk.num_faults == 1
            assert chain_step(store, "berlin") in (50, 100)
            assert chain_step(store, "tokyo") in (100, 150)
            work(store, outbox)
            assert_done(store, folder)
        with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
            assert_done(reopened, folder)


def test_durable_writes_wait_until_a_file_can_be_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_file, num_calls = os.open, 0

    def open_every_other_time(*args: Any) -> int:
        nonlocal num_calls
        num_calls += 1
        if num_calls % 2:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return open_file(*args)

    monkeypatch.setattr(open_files, "RETRY_S", 0.0)
    with closing(prepare(tmp_path / "store", tmp_path / "outbox")) as store:
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", open_every_other_time)
            work(store, tmp_path / "outbox")
        assert num_calls > 20
        assert_done(store, tmp_path / "store")
        monkeypatch.setattr(open_files, "MAX_WAIT_S", 0.0)
        monkeypatch.setattr(os, "open", open_every_other_time)
        with pytest.raises(OSError, match="Too many open files"):
            store.record.save_incarnation(3)


def test_a_write_that_the_disk_takes_in_parts_is_whole(
    store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    num_short = 0
    pwrite = os.pwrite

    def write_at_most_5000(descriptor: int, data: memoryview, offset: int) -> int:
        nonlocal num_short
        num_short += len(data) > 5000
        return pwrite(descriptor, data[:5000], offset)

    monkeypatch.setattr(os, "pwrite", write_at_most_5000)
    stored = fetch(store, 50)
    assert num_short == 9
    assert stored.path.read_bytes() == make_frame(50)[1]


def test_a_read_error_that_is_no_damage_is_not_taken_for_damage(
    store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = fetch(store, 50)
    num_faults = 0

    def fail(*_: Any) -> bytes:
        nonlocal num_faults
        num_faults += 1
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", fail)
        with pytest.raises(OSError, match="Too many open files"):
            store.read_chunk(stored.signed.frame_id, 0)
    assert num_faults == 1
    assert read_frame(store, stored) is not None


def test_a_frame_hashed_by_this_process_is_not_hashed_again_on_reading_unless_it_was_touched(
    store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched = fetch(store, 50)
    num_hashed = 0

    def count(data: bytes) -> bytes:
        nonlocal num_hashed
        num_hashed += 1
        return digest_chunk(data)

    monkeypatch.setattr("p2pcodistill.core.checkpoint.store.frame_files.digest_chunk", count)
    before = read_frame(store, fetched)
    assert before is not None and num_hashed == 0
    os.utime(fetched.path)  # somebody touched it
    assert read_frame(store, fetched) == before
    assert num_hashed == fetched.signed.manifest.num_chunks


def test_a_frame_from_an_earlier_process_is_hashed_on_opening_only_if_it_was_touched(
    folder: Path, store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = [fetch(store, step) for step in (50, 100)]
    store.close()
    os.utime(frames[1].path)  # somebody touched it
    hashed: list[Path] = []

    def count(path: Path, chunk_bytes: int) -> tuple[bytes, ...]:
        hashed.append(path)
        return digest_chunks(path, chunk_bytes)

    monkeypatch.setattr("p2pcodistill.core.checkpoint.store.frame_files.digest_chunks", count)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert reopened.frames("tokyo") == tuple(frames)
        assert hashed == [frames[1].path]
        frames[0].path.write_bytes(b"rot")
        assert reopened.read_chunk(frames[0].signed.frame_id, 0) is None, "what was not hashed in this life"


def test_a_store_only_closes_once_its_record_is_written(
    store: FrameStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_writing, may_go_on = threading.Event(), threading.Event()

    def slow_sync(_: int) -> None:
        is_writing.set()
        assert may_go_on.wait(GENEROUS_S)

    monkeypatch.setattr(os, "fsync", slow_sync)
    with ThreadPoolExecutor(2) as pool:
        pool.submit(store.record.save_incarnation, 3)
        assert is_writing.wait(GENEROUS_S)
        closed = pool.submit(store.close)
        has_waited = not wait([closed], timeout=0.05).done
        may_go_on.set()
    assert has_waited and store.incarnation == 3
