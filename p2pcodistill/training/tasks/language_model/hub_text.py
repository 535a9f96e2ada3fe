"""Text of Hugging Face data sets, which is streamed: which documents are held out, and which shards the others belong to.

This depends only on a hash of the document's text, not on the order in which documents arrive. So copies of a document
always end up in the same part.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.hub import HubSource, load_hub_dataset, rows_of
from p2pcodistill.training.tasks.language_model.text import Documents, TextSplit

_HELD_OUT_SHARE = 64
"""One document in this many is held out, unless held-out text is given."""
_BLOCK_DOCUMENTS = 1024
_AT_END = "at end"


def hub_documents(entries: Sequence[Path], column: str) -> Iterator[bytes]:
    """Yield the documents of `hf:` entries, one of each in turn, in UTF-8 and with a final line end.

    Raises DataError if an entry cannot be loaded or has no text in `column`, and MachineError if the hub cannot be reached.
    """
    readers = [_documents_in(HubSource.parse(entry), column) for entry in entries]
    for documents in itertools.zip_longest(*readers):
        yield from filter(None, documents)


def _documents_in(source: HubSource, column: str) -> Iterator[bytes]:
    for row in rows_of(load_hub_dataset(source, streaming=True), source):
        if document := document_of(_text_of(row, column, source)):
            yield document


class ShuffledDocuments:
    """The documents of `hf:` entries that `accepts` allows, in an order that `seed` decides, starting at `position`.

    Files are read in random order, and each block of documents is shuffled. The blocks are from each entry in turn, as long
    as it has any. So a position is the start of a block in each entry and an index in the present one: resuming only reads
    this block again, not everything before it. Raises the same errors as `hub_documents`.
    """

    def __init__(
        self,
        entries: Sequence[Path],
        column: str,
        *,
        seed: int,
        accepts: Callable[[bytes], bool],
        position: dict[str, Any] | None = None,
    ) -> None:
        self._sources = [HubSource.parse(entry) for entry in entries]
        self._column, self._seed, self._accepts = column, seed, accepts
        if position is None or len(position.get("data_sets", ())) != len(entries):  # other data than then
            position = {"data_sets": [None] * len(entries), "entry": 0, "block": 0, "index": 0}
        self._position = position
        self._data_sets: dict[int, _OpenDataSet] = {}  # by entry; opened when its first document is read
        self._block: list[str] | None = None

    @property
    def position(self) -> dict[str, Any]:
        """The position in the documents, as plain data."""
        return dict(self._position)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if self._block is None:
            self._block = self._read_block()
        while True:
            while self._position["index"] >= len(self._block):
                self._position = self._next_position(is_at_end=not self._block)
                self._block = self._read_block()
            document = document_of(self._block[self._position["index"]])
            self._position["index"] += 1
            if document and self._accepts(document):
                return document

    def _next_position(self, *, is_at_end: bool) -> dict[str, Any]:
        """The start of the next block, after the present one or, if that is empty, the end of its entry."""
        entry, data_sets = self._position["entry"], list(self._position["data_sets"])
        data_sets[entry] = _AT_END if is_at_end else self._data_sets[entry].state
        in_turn = [*range(entry + 1, len(data_sets)), *range(entry + 1)]
        following = next((other for other in in_turn if data_sets[other] != _AT_END), None)
        if following is None:
            raise StopIteration
        block = self._position["block"] + 1
        return {"data_sets": data_sets, "entry": following, "block": block, "index": 0}

    def _read_block(self) -> list[str]:
        entry = self._position["entry"]
        source = self._sources[entry]
        if entry not in self._data_sets:
            self._data_sets[entry] = _OpenDataSet(source, self._seed, self._position["data_sets"][entry])
        rows = itertools.islice(self._data_sets[entry].rows, _BLOCK_DOCUMENTS)
        block = [_text_of(row, self._column, source) for row in rows]
        random.Random(f"{self._seed} {self._position['block']}").shuffle(block)
        return block


class _OpenDataSet:
    """The rows of `source`, with its files in random order, from `state` on (None: from the start)."""

    def __init__(self, source: HubSource, seed: int, state: dict[str, Any] | None) -> None:
        # This only shuffles files; `ShuffledDocuments` shuffles documents.
        self._data_set = load_hub_dataset(source, streaming=True).shuffle(
            seed=seed, buffer_size=1, max_buffer_input_shards=1
        )
        if state is not None:
            # It warns of documents that may be lost with a buffer, which here holds a single one.
            logger = logging.getLogger("datasets.iterable_dataset")
            level = logger.level
            logger.setLevel(logging.ERROR)
            try:
                self._data_set.load_state_dict(state)
            finally:
                logger.setLevel(level)
        self.rows: Iterator[Any] = rows_of(self._data_set, source)

    @property
    def state(self) -> dict[str, Any]:
        """Where the next row is, as plain data."""
        state: dict[str, Any] = self._data_set.state_dict()
        return state


def shard_of(
    document: bytes, num_shards: int, *, keeps_held_out: bool, held_out_share: int | None = None
) -> int | None:
    """Which of `num_shards` shards a document belongs to; None if it is held out, as one in `held_out_share` is."""
    held_out_share = held_out_share or _HELD_OUT_SHARE
    number = int.from_bytes(hashlib.blake2b(document, digest_size=8).digest(), "big")
    if keeps_held_out and number % held_out_share == 0:
        return None
    return number // held_out_share % num_shards


def take_held_out(entries: Sequence[Path], column: str, max_bytes: int) -> Documents:
    """The first held-out documents, up to `max_bytes` of text. Raises DataError if there are none."""
    taken: list[bytes] = []
    room_bytes = max_bytes
    for document in hub_documents(entries, column):
        if shard_of(document, 1, keeps_held_out=True) is None:
            taken.append(document[:room_bytes])
            room_bytes -= len(taken[-1])
        if room_bytes == 0:
            break
    if not taken:
        names = ", ".join(map(str, entries))
        raise DataError(
            f"{names}: too few documents to hold out one in {_HELD_OUT_SHARE}: list some in task.held_out"
        )
    return tuple(taken)


def split_stream(
    documents: Iterable[bytes | tuple[bytes, bytes]],
    source: str,
    *,
    num_shards: int,
    max_shard_bytes: int | None,
    max_held_out_bytes: int,
    held_out_share: int | None = None,
) -> TextSplit:
    """Fill each part with the first documents that belong to it, up to its maximum size; see `text.split_text`.

    A document may come as (key, document), where the key decides its part, as a patient's id does.
    Raises DataError, which names the `source`, if a part stays empty. Without `max_shard_bytes`, all documents are held in
    memory.
    """
    held_out: list[bytes] = []
    shards: list[list[bytes]] = [[] for _ in range(num_shards)]
    room: dict[int | None, float] = {
        None: max_held_out_bytes,
        **dict.fromkeys(range(num_shards), float("inf") if max_shard_bytes is None else max_shard_bytes),
    }
    for entry in documents:
        key, document = entry if isinstance(entry, tuple) else (entry, entry)
        if not any(room.values()):
            break
        shard = shard_of(
            key, num_shards, keeps_held_out=max_held_out_bytes > 0, held_out_share=held_out_share
        )
        if room[shard] > 0:
            part = held_out if shard is None else shards[shard]
            part.append(document[: int(min(room[shard], len(document)))])
            room[shard] -= len(part[-1])
    if not all(shards) or (max_held_out_bytes and not held_out):
        raise DataError(
            f"{source}: too few documents for {num_shards} shard(s) and held-out text: add more text"
        )
    return TextSplit(tuple(held_out), tuple(map(tuple, shards)))


def count_documents(entries: Sequence[Path], *, keeps_held_out: bool) -> int | None:
    """The number of documents to train on, according to the data sets' own descriptions; None if one does not say."""
    total = 0
    for entry in entries:
        source = HubSource.parse(entry)
        splits = getattr(load_hub_dataset(source, streaming=True).info, "splits", None) or {}
        num_examples = getattr(splits.get(source.split), "num_examples", None)
        if not num_examples:
            return None
        total += num_examples
    return total - total // _HELD_OUT_SHARE if keeps_held_out else total


def document_of(text: str) -> bytes | None:
    """`text` in UTF-8 with a final line end; None if it is blank."""
    if not text.strip():
        return None
    return (text if text.endswith("\n") else text + "\n").encode(errors="replace")


def _text_of(row: Any, column: str, source: HubSource) -> str:
    if column not in row:
        raise DataError(
            f"{source} has no column {column!r}: set task.text_column to one of {', '.join(map(str, row))}"
        )
    text = "" if row[column] is None else row[column]
    if not isinstance(text, str):
        raise DataError(
            f"{source}: the column {column!r} does not hold text: set task.text_column to one that does"
        )
    return text
