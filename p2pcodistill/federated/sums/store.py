"""What a node keeps of its sums across restarts, in `sums/` of its store: a file for each sum of its ranks.

A file is the BLAKE3 hash of the rest, and a msgpack array. While the sum is open, that is `[1, "own", header and signature
of the entry, secret key, numbers, round and keys of the last proposal that a part was published for]`. Then it becomes
`[1, "total", header, signature, numbers, hash of the site's own numbers]`. Parts of others are never written down.

One further file is `[1, "contributors", [[member, scope, name, number], ...]]`: see `contributors`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeAlias

import msgpack
from blake3 import blake3

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.federated.sums.records import Entry, MaskKey, Proposal, Record, SumId, Total, read_record

_VERSION = 1
_HASH_BYTES = 32


@dataclass(frozen=True, slots=True)
class Own:
    """A site's side of an open sum. With this, it publishes the same part again."""

    entry: Record
    secret: bytes = field(repr=False)
    numbers: bytes = field(repr=False)
    published: Proposal | None = None

    @property
    def says(self) -> Entry:
        """What its `entry` says."""
        assert isinstance(self.entry.says, Entry)
        return self.entry.says


@dataclass(frozen=True, slots=True)
class Kept:
    """A total. `own_digest` is that of the numbers with which the site has asked for it."""

    total: Record
    numbers: bytes = field(repr=False)
    own_digest: bytes

    @property
    def says(self) -> Total:
        """What its `total` says."""
        assert isinstance(self.total.says, Total)
        return self.total.says


@dataclass(frozen=True, slots=True)
class FirstSums:
    """The first sum to which each member has added."""

    by_member: Mapping[str, SumId]


StoredSum: TypeAlias = Own | Kept | FirstSums


class SumStore(Protocol):
    """A `dict` is one, for virtual time."""

    def get(self, sum_id: SumId, /) -> StoredSum | None:
        """What was put there last."""

    def values(self) -> Iterable[StoredSum]:
        """All that is there."""

    def __setitem__(self, sum_id: SumId, value: StoredSum, /) -> None: ...


class FolderSumStore:
    """The store in `folder`, which need not exist yet. Its methods raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def get(self, sum_id: SumId) -> StoredSum | None:
        """A damaged file counts as lost: the others have the total, or the site enters anew."""
        return self._read(self._path(sum_id))

    def values(self) -> Iterator[StoredSum]:
        """Reads all files, one at a time."""
        return filter(None, map(self._read, sorted(self._folder.glob("*.sum"))))

    @staticmethod
    def _read(path: Path) -> StoredSum | None:
        try:
            content = memoryview(path.read_bytes())
        except FileNotFoundError:
            return None
        if blake3(content[_HASH_BYTES:]).digest() != content[:_HASH_BYTES]:
            return None
        match msgpack.unpackb(content[_HASH_BYTES:]):
            case [1, "own", header, signature, secret, numbers, round_, mask_keys]:
                last = Proposal(round_, tuple(MaskKey(*mask_key) for mask_key in mask_keys))
                return Own(read_record(header, signature), secret, numbers, last if mask_keys else None)
            case [1, "total", header, signature, numbers, own_digest]:
                return Kept(read_record(header, signature), numbers, own_digest)
            case [1, "contributors", first_sums]:
                return FirstSums({member: SumId(*sum_id) for member, *sum_id in first_sums})
        return None

    def __setitem__(self, sum_id: SumId, value: StoredSum) -> None:
        fields: tuple[object, ...]
        if isinstance(value, Own):
            entry, last = value.entry, value.published or Proposal(0, ())
            signed = entry.header, entry.signature
            fields = "own", *signed, value.secret, value.numbers, last.round, last.mask_keys
        elif isinstance(value, FirstSums):
            fields = "contributors", [(member, *first) for member, first in value.by_member.items()]
        else:
            fields = "total", value.total.header, value.total.signature, value.numbers, value.own_digest
        content = msgpack.packb((_VERSION, *fields))
        make_folder(self._folder)
        write_durably(self._path(sum_id), blake3(content).digest() + content)

    def _path(self, sum_id: SumId) -> Path:
        return self._folder / f"{hashlib.sha256(msgpack.packb(sum_id)).hexdigest()[:32]}.sum"
