"""What the store guarantees in normal operation, and with little room."""

from __future__ import annotations

import errno
import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest
from core.checkpoint.stored_frames import (
    ALL,
    BERLIN,
    FRAME_BYTES,
    KEYS,
    STRANGER,
    adopt,
    adopt_local_keyframe,
    count_open_files,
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

from p2pcodistill.core.checkpoint.manifest import (
    MIN_CHUNK_BYTES,
    Version,
)
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ChecksumError, OversizedError

# --- normal operation -------------------------------------------------------------------------------------------------


def test_a_fetched_frame_is_complete_readable_and_found_again(folder: Path, store: FrameStore) -> None:
    signed, content = make_frame(50)
    assert store.begin(signed) == frozenset()
    put_chunks(store, signed, content, frozenset({3, 1}))
    assert store.begin(signed) == {1, 3}
    assert newest_of(store, "tokyo") is None
    assert store.read_chunk(signed.frame_id, 1) == content[MIN_CHUNK_BYTES : 2 * MIN_CHUNK_BYTES]
    assert store.read_chunk(signed.frame_id, 2) is None
    put_chunks(store, signed, content, frozenset({0, 2}))
    stored = store.complete(signed.frame_id)
    assert stored.path.read_bytes() == content
    assert store.complete(signed.frame_id) == newest_of(store, "tokyo") == stored
    assert store.begin(signed) == ALL
    assert read_frame(store, stored) == content
    assert newest_of(store, "berlin") is None
    assert files_of(folder) == expected_files(signed)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert newest_of(reopened, "tokyo") == stored
        assert read_frame(reopened, stored) == content


def test_the_newest_is_the_highest_incarnation_then_step(store: FrameStore) -> None:
    for incarnation, step in ((1, 900), (2, 50), (2, 10)):
        fetch(store, step, incarnation=incarnation)
    newest = newest_of(store, "tokyo")
    assert newest is not None
    assert newest.signed.manifest.version == Version(2, 50)


def test_an_own_frame_is_moved_in(folder: Path, store: FrameStore, tmp_path: Path) -> None:
    stored = adopt(store, 50, tmp_path / "outbox")
    assert not (tmp_path / "outbox").exists()
    assert newest_of(store, "berlin") == stored
    assert read_frame(store, stored) == make_frame(50, origin="berlin", identity=BERLIN)[1]
    assert adopt(store, 50, tmp_path / "outbox") == stored, "the same frame again"
    assert not (tmp_path / "outbox").exists()
    assert files_of(folder) == expected_files(stored.signed)


def test_an_own_frame_is_copied_in_from_another_file_system(
    store: FrameStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outbox, num_refused = tmp_path / "outbox", 0
    replace_file = os.replace

    def refuse_outbox(source: Any, target: Any) -> None:
        nonlocal num_refused
        if Path(source) == outbox:
            num_refused += 1
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        replace_file(source, target)

    monkeypatch.setattr(os, "replace", refuse_outbox)
    stored = adopt(store, 50, outbox)
    assert num_refused == 1
    assert not outbox.exists()
    assert read_frame(store, stored) is not None


def test_an_own_frame_of_another_size_than_its_manifest_says_is_refused(
    store: FrameStore, tmp_path: Path
) -> None:
    signed, content = make_frame(50, origin="berlin", identity=BERLIN)
    (tmp_path / "outbox").write_bytes(content[:-1])
    with pytest.raises(ChecksumError):
        store.adopt(signed, tmp_path / "outbox")
    assert newest_of(store, "berlin") is None


def test_missing_chunks_read_as_none(store: FrameStore) -> None:
    stored = fetch(store, 50)
    assert store.read_chunk("0" * 64, 0) is None
    assert store.read_chunk(stored.signed.frame_id, 4) is None
    assert store.read_chunk(stored.signed.frame_id, -1) is None
    assert store.read_chunk(stored.signed.frame_id, 3) is not None


def test_obligations_of_the_caller_are_checked(store: FrameStore) -> None:
    signed, content = make_frame(50)
    with pytest.raises(KeyError):
        store.put_chunk(signed.frame_id, 0, b"")
    with pytest.raises(KeyError):
        store.complete(signed.frame_id)
    store.begin(signed)
    with pytest.raises(ValueError, match="lacks 4 chunks"):
        store.complete(signed.frame_id)
    with pytest.raises(ValueError, match="16384 bytes, got 100"):
        store.put_chunk(signed.frame_id, 0, content[:100])
    for index in (-1, 4):
        with pytest.raises(IndexError):
            store.put_chunk(signed.frame_id, index, content[:MIN_CHUNK_BYTES])
    assert store.begin(signed) == frozenset()


def test_abandon_removes_a_partial_frame_and_only_that(folder: Path, store: FrameStore) -> None:
    stored = fetch(store, 50)
    signed, content = make_frame(100)
    store.begin(signed)
    put_chunks(store, signed, content, frozenset({0}))
    for frame_id in (signed.frame_id, signed.frame_id, stored.signed.frame_id, "0" * 64):
        store.abandon(frame_id)
    assert files_of(folder) == expected_files(stored.signed)
    assert store.begin(signed) == frozenset()


def test_prune_keeps_the_chain_of_each_origin_what_it_is_told_and_what_is_being_fetched(
    folder: Path, store: FrameStore, tmp_path: Path
) -> None:
    steps = {step: fetch(store, step).signed for step in (50, 100, 150)}
    own = adopt(store, 50, tmp_path / "outbox").signed
    being_fetched, _ = make_frame(120)
    store.begin(being_fetched)
    mapped = newest_of(store, "tokyo")
    assert mapped is not None
    store.prune(keep_frame_ids=[steps[50].frame_id, "0" * 64])
    assert files_of(folder) == (
        expected_files(steps[50], steps[150], own) | expected_files(being_fetched, suffix="part")
    )
    assert store.read_chunk(steps[100].frame_id, 0) is None
    with mapped.path.open("rb") as reader:
        fetch(store, 200)
        store.prune(keep_frame_ids=())
        assert len(reader.read()) == FRAME_BYTES, "a reader keeps what it has open"
    assert not mapped.path.exists()


def test_incarnation_and_pins_are_durable(folder: Path, store: FrameStore) -> None:
    assert (store.incarnation, store.record.pinned_schemas.get("tokyo")) == (0, None)
    store.record.save_incarnation(3)
    store.record.pin_schema("tokyo", b"\7" * 32)
    store.record.pin_schema("tokyo", b"\7" * 32)
    store.record.pin_schema("zürich", b"\x08" * 32)
    with pytest.raises(ValueError, match="below"):
        store.record.save_incarnation(2)
    store.record.pin_schema("zürich", b"\x09" * 32)
    for opened in (store, FrameStore(folder, site="berlin", keys=KEYS)):
        assert opened.incarnation == 3
        assert opened.record.pinned_schemas.get("tokyo") == b"\7" * 32
        assert opened.record.pinned_schemas.get("zürich") == b"\x09" * 32


def test_the_incarnation_is_known_without_its_file(folder: Path, store: FrameStore, tmp_path: Path) -> None:
    store.record.save_incarnation(7)
    adopt(store, 50, tmp_path / "outbox", incarnation=7)
    store.close()
    (folder / "site.json").unlink()
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert reopened.incarnation == 7
        reopened.record.save_incarnation(8)
        assert reopened.incarnation == 8


def test_closing_twice_leaks_no_file_and_keeps_partial_frames(folder: Path) -> None:
    num_open = count_open_files()
    store = FrameStore(folder, site="berlin", keys=KEYS)
    store.begin(make_frame(50)[0])
    assert count_open_files() == num_open + 1
    store.close()
    store.close()
    assert count_open_files() == num_open
    assert files_of(folder) == expected_files(make_frame(50)[0], suffix="part")


def test_threads_share_a_store(store: FrameStore) -> None:
    with ThreadPoolExecutor(4) as pool:
        stored = list(pool.map(lambda step: fetch(store, step), range(16)))
        contents = list(pool.map(lambda one: read_frame(store, one), stored))
    assert contents == [make_frame(step)[1] for step in range(16)]
    assert newest_of(store, "tokyo") == stored[-1]


# --- chains ----------------------------------------------------------------------------------------------------------


def test_a_chain_leads_from_nothing_to_the_highest_version_that_can_be_reached(store: FrameStore) -> None:
    assert store.chain("tokyo") == store.frames("tokyo") == ()
    for step in (50, 100, 250):
        fetch_delta(store, step)
    assert store.chain("tokyo") == ()

    fetch(store, 0)
    assert steps_of(store.chain("tokyo")) == [("keyframe", 0), ("delta", 50), ("delta", 100)]

    fetch_delta(store, 150)
    fetch_delta(store, 200)
    assert steps_of(store.chain("tokyo")) == [
        ("keyframe", 0),
        *(("delta", step) for step in range(50, 300, 50)),
    ]
    assert store.chain("berlin") == ()


def test_frames_are_listed_by_version_the_delta_first(store: FrameStore, tmp_path: Path) -> None:
    fetch(store, 50)
    adopt_local_keyframe(store, 100, tmp_path / "outbox")
    fetch_delta(store, 100)
    fetch(store, 0)

    assert steps_of(store.frames("tokyo")) == [
        ("keyframe", 0),
        ("keyframe", 50),
        ("delta", 100),
        ("keyframe", 100),
    ]


def test_prune_keeps_of_a_teacher_its_chain_and_what_is_newer(store: FrameStore) -> None:
    fetch(store, 0)
    for step in (50, 100, 200, 250):
        fetch_delta(store, step)
    store.prune(keep_frame_ids=())
    assert [step for _, step in steps_of(store.frames("tokyo"))] == [0, 50, 100, 200, 250]

    newer = fetch(store, 200)
    store.prune(keep_frame_ids=())

    assert steps_of(store.frames("tokyo")) == [("keyframe", 200), ("delta", 250)]
    assert store.chain("tokyo")[0] == newer


def test_prune_keeps_of_this_site_what_it_is_told_and_what_came_after_it(
    store: FrameStore, tmp_path: Path
) -> None:
    own = [adopt(store, 0, tmp_path / "outbox")]
    own += [adopt(store, step, tmp_path / "outbox", base=step - 50) for step in (50, 100, 150)]
    own += [adopt(store, 150, tmp_path / "outbox", num_bytes=2000)]
    store.prune(keep_frame_ids=())
    assert len(store.frames("berlin")) == 5, "nobody has been told of them yet"

    store.prune(keep_frame_ids=[own[1].signed.frame_id, own[3].signed.frame_id])

    assert steps_of(store.frames("berlin")) == [("delta", 50), ("delta", 150), ("keyframe", 150)]


def test_a_local_keyframe_stands_in_for_a_long_chain_and_is_found_again(
    folder: Path, store: FrameStore, tmp_path: Path
) -> None:
    fetch(store, 0)
    for step in (50, 100):
        fetch_delta(store, step)
    local = adopt_local_keyframe(store, 100, tmp_path / "outbox")
    store.prune(keep_frame_ids=())
    later = fetch_delta(store, 150)
    assert store.chain("tokyo") == (local, later)
    assert files_of(folder) == expected_files(local.signed, later.signed)

    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert reopened.chain("tokyo") == (local, later)
        assert read_frame(reopened, local) is not None


def test_the_end_of_a_training_that_0_7_0_has_stored_is_read(tmp_path: Path) -> None:
    (tmp_path / "site.json").write_bytes(Path(__file__).with_name("stored-site-0.7.0.json").read_bytes())
    with closing(FrameStore(tmp_path, site="berlin", keys=KEYS)) as store:
        assert store.record.finished_with == ("berlin", "tokyo")


def test_a_local_keyframe_of_what_an_old_key_signed_is_not_found_again(
    folder: Path, store: FrameStore, tmp_path: Path
) -> None:
    fetch(store, 0)
    fetch_delta(store, 50)
    adopt_local_keyframe(store, 50, tmp_path / "outbox")
    own = adopt(store, 50, tmp_path / "outbox")
    store.prune(keep_frame_ids=[own.signed.frame_id])
    assert steps_of(store.frames("tokyo")) == [("keyframe", 50)]
    record = json.loads((folder / "site.json").read_text())
    del record["public_identities"]  # as an older release wrote it
    (folder / "site.json").write_text(json.dumps(record))
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert steps_of(reopened.frames("tokyo")) == [("keyframe", 50)]
    replaced = KEYS | {"tokyo": Identity.generate().public}
    for _ in range(2):
        with closing(FrameStore(folder, site="berlin", keys=replaced)) as reopened:
            assert reopened.frames("tokyo") == () and reopened.frames("berlin") == (own,)


def test_a_site_with_new_keys_still_knows_what_it_signed_with_old_ones(
    folder: Path, store: FrameStore, tmp_path: Path
) -> None:
    fetch(store, 0)
    fetch_delta(store, 50)
    local = adopt_local_keyframe(store, 50, tmp_path / "outbox")
    store.prune(keep_frame_ids=())
    for _ in range(3):
        keys = KEYS | {"berlin": Identity.generate().public}
        with closing(FrameStore(folder, site="berlin", keys=keys)) as reopened:
            assert reopened.chain("tokyo") == (local,)


@pytest.mark.parametrize(
    ("site", "base"), [("lima", None), ("berlin", 50)], ids=["another site's", "a delta frame"]
)
def test_nothing_else_counts_under_this_site_s_key(
    folder: Path, tmp_path: Path, site: str, base: int | None
) -> None:
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as store:
        kept = fetch(store, 50)
        adopt_local_keyframe(store, 100, tmp_path / "outbox", base=base)
        assert len(store.frames("tokyo")) == 2
    with closing(FrameStore(folder, site=site, keys=KEYS | {"lima": STRANGER.public})) as reopened:
        assert reopened.frames("tokyo") == (kept,)
        assert files_of(folder) == expected_files(kept.signed)


def test_a_dropped_chain_is_gone_and_can_be_fetched_again(
    folder: Path, store: FrameStore, tmp_path: Path
) -> None:
    own = adopt(store, 50, tmp_path / "outbox")
    fetch(store, 0)
    fetch_delta(store, 50)
    being_fetched = make_frame(100)[0]
    store.begin(being_fetched)

    store.drop("tokyo")
    store.drop("tokyo")

    assert store.frames("tokyo") == ()
    assert files_of(folder) == expected_files(own.signed) | expected_files(being_fetched, suffix="part")
    again = fetch(store, 0)
    assert store.chain("tokyo") == (again,)


def test_a_chain_ends_before_a_frame_that_is_found_damaged(store: FrameStore) -> None:
    fetch(store, 0)
    damaged, _ = (fetch_delta(store, step) for step in (50, 100))
    damaged.path.write_bytes(b"rot")

    assert store.read_chunk(damaged.signed.frame_id, 0) is None

    assert steps_of(store.chain("tokyo")) == [("keyframe", 0)]
    fetch_delta(store, 50)
    assert [step for _, step in steps_of(store.chain("tokyo"))] == [0, 50, 100]


# --- bounded ---------------------------------------------------------------------------------------------------------


def test_the_store_is_bounded(folder: Path, tmp_path: Path) -> None:
    with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=2 * FRAME_BYTES)) as store:
        fetch(store, 50)
        partial, content = make_frame(100)
        store.begin(partial)
        no_room = f"is {FRAME_BYTES} bytes too large .* cap is {2 * FRAME_BYTES} .* holds {2 * FRAME_BYTES}"
        with pytest.raises(OversizedError, match=no_room):
            store.begin(make_frame(150, base=100)[0])
        with pytest.raises(OversizedError, match=no_room):
            adopt(store, 50, tmp_path / "outbox")
        assert (tmp_path / "outbox").exists()
        assert files_of(folder) == expected_files(make_frame(50)[0]) | expected_files(partial, suffix="part")
        put_chunks(store, partial, content)
        store.complete(partial.frame_id)
        store.prune(keep_frame_ids=())
        fetch(store, 150)
        assert files_of(folder) == expected_files(partial, make_frame(150)[0])
    tiny = FrameStore(tmp_path / "tiny", site="berlin", keys=KEYS, max_bytes=FRAME_BYTES - 1)
    with closing(tiny), pytest.raises(OversizedError, match="is 1 bytes too large"):
        tiny.begin(make_frame(50)[0])


def test_a_keyframe_takes_the_room_of_what_it_supersedes_where_there_is_none(
    folder: Path, tmp_path: Path
) -> None:
    max_bytes = 2 * FRAME_BYTES + 2000
    with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=max_bytes)) as store:
        own = adopt(store, 50, tmp_path / "outbox")
        chain = [fetch(store, 0).signed, *(fetch_delta(store, step).signed for step in (50, 100))]
        with pytest.raises(OversizedError):
            fetch_delta(store, 150)
        assert steps_of(store.chain("tokyo")) == [("keyframe", 0), ("delta", 50), ("delta", 100)]

        newer = fetch(store, 150)  # removing the keyframe it supersedes is enough

        assert store.chain("tokyo") == (newer,)
        assert store.frames("berlin") == (own,), "nobody else pays for it"
        assert store.prune(keep_frame_ids=()) == tuple(signed.frame_id for signed in chain)
        assert store.prune(keep_frame_ids=()) == ()
        with pytest.raises(OversizedError):
            adopt(store, 100, tmp_path / "outbox", may_evict=False)
        with pytest.raises(OversizedError):
            adopt(store, 100, tmp_path / "outbox", num_bytes=max_bytes)
        assert store.frames("berlin") == (own,)
        newer_own = adopt(store, 100, tmp_path / "outbox")
        assert store.frames("berlin") == (newer_own,)
        older, _ = make_frame(140)
        with pytest.raises(OversizedError):
            store.begin(older)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as reopened:
        assert reopened.chain("tokyo") == (newer,)
        assert reopened.chain("berlin") == (newer_own,)


def test_what_earlier_processes_have_left_unfinished_makes_room_first(folder: Path) -> None:
    max_bytes = 2 * FRAME_BYTES + 2000
    for step in (50, 100):  # each process begins a newer keyframe, and finishes none
        with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=max_bytes)) as store:
            store.begin(make_frame(step)[0])
    with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=max_bytes)) as store:
        newest = fetch(store, 150)
        assert files_of(folder) == expected_files(newest.signed) | expected_files(
            make_frame(100)[0], suffix="part"
        )


def test_what_a_keyframe_supersedes_stays_when_the_disk_does_not_take_it(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Path) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=FRAME_BYTES)) as store:
        older = adopt(store, 50, tmp_path / "outbox")
        with monkeypatch.context() as patch:
            patch.setattr("p2pcodistill.core.checkpoint.store.frame_files.move", fail)
            with pytest.raises(OSError, match="No space left"):
                adopt(store, 100, tmp_path / "outbox")
        assert store.frames("berlin") == (older,) and read_frame(store, older) is not None
        newer = adopt(store, 100, tmp_path / "outbox")
        assert store.frames("berlin") == (newer,)
        assert store.prune(keep_frame_ids=[newer.signed.frame_id]) == (older.signed.frame_id,)


def test_disk_space_is_reserved_before_anything_is_fetched(folder: Path) -> None:
    signed, _ = make_frame(50)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as store:
        store.begin(signed)
        (part,) = (folder / "frames").glob("*.part")
        assert part.stat().st_size == signed.num_bytes
        assert 512 * part.stat().st_blocks >= signed.num_bytes


@pytest.mark.parametrize(("number", "does_begin"), [(errno.ENOSPC, False), (errno.EOPNOTSUPP, True)])
def test_a_frame_begins_unless_its_space_cannot_be_reserved(
    folder: Path, monkeypatch: pytest.MonkeyPatch, number: int, does_begin: bool
) -> None:
    """Some file systems cannot reserve any."""

    def refuse(*_: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    signed, _ = make_frame(50)
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as store:
        with nullcontext() if does_begin else pytest.raises(OSError, match="No space left"):
            store.begin(signed)
        assert len(list((folder / "frames").glob("*.part"))) == does_begin


def test_a_sites_own_first_series_may_be_larger_than_the_cap(folder: Path, tmp_path: Path) -> None:
    with closing(FrameStore(folder, site="berlin", keys=KEYS, max_bytes=2 * FRAME_BYTES)) as store:
        for step, part in enumerate(("fragment", "fragment", "fragment", "record")):
            adopt(store, step, tmp_path / "new", base=step - 1 if step else None, codec=f"x {part}")
        assert len(store.chain("berlin")) == 4
