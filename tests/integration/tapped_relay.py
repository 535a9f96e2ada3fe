"""Stands in for the command at a relay whose administrator looks on: `tapped_relay.py TAP_FILE ARGUMENTS...`.

Everything that the relay receives is added to the file, once it is decrypted with the relay's key.
`what_it_holds` searches all of that, and its files.
"""

from __future__ import annotations

import atexit
import runpy
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.transport.lanes import Lanes

if TYPE_CHECKING:
    from integration.conftest import Site

SAMPLE_BYTES = 24


def what_it_holds(paths: Iterable[Path], sites: Iterable[Site]) -> set[str]:
    """Which of `manifest`, `card` and `weights` of the `sites` are in these files, even in part."""
    held = b"".join(path.read_bytes() for path in paths if path.is_file())
    secrets = [secret for site in sites for secret in _secrets_of(site)]
    assert {kind for kind, _ in secrets} == {"manifest", "card", "weights"}
    return {kind for kind, sample in secrets if sample in held}


def _secrets_of(site: Site) -> Iterator[tuple[str, bytes]]:
    folder = site.run_folder / "store"
    for statement in StatementStore(folder).load():
        if (statement.topic, statement.signer) == ("card", site.name):
            yield from (("card", part) for part in (statement.signature, *_samples(statement.body)))
    copy = site.folder / f"{site.name}-store"  # opened without the others' keys, it would lose their frames
    if not copy.exists():
        shutil.copytree(folder, copy)
    store = FrameStore(copy, site=site.name, keys={site.name: site.identity.public})
    for signed in (stored.signed for stored in store.frames(site.name)):
        yield from (("manifest", part) for part in (signed.signature, signed.manifest.chunk_digests[0]))
        for index in range(signed.manifest.num_chunks):
            yield from (
                ("weights", part) for part in _samples(store.read_chunk(signed.frame_id, index) or b"")
            )
    store.close()


def _samples(data: bytes) -> Iterator[bytes]:
    """From all over `data`, but for runs of a few values, which could be anywhere."""
    starts = range(0, len(data) - SAMPLE_BYTES, max(SAMPLE_BYTES, len(data) // 16))
    return (
        part for start in starts if len({*(part := data[start : start + SAMPLE_BYTES])}) > SAMPLE_BYTES // 2
    )


def _tap(path: Path) -> None:
    tapped, hear = path.open("ab", buffering=0), Lanes._decode_header

    def hear_and_keep(self: Lanes, peer: str, frames: list[Any]) -> Any:  # every message comes this way
        tapped.write(b"".join(frame.bytes for frame in frames))
        return hear(self, peer, frames)

    Lanes._decode_header = hear_and_keep  # type: ignore[method-assign]
    atexit.register(tapped.close)


if __name__ == "__main__":
    _tap(Path(sys.argv.pop(1)))
    runpy.run_module("p2pcodistill", run_name="__main__")
