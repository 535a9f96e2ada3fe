"""An inventory and a digest of a site's data, by which it notices that they have changed. Neither leaves the site."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from blake3 import blake3

from p2pcodistill.training.data.tables import is_table

_PIECE_BYTES = 1 << 20
_FIRST_BYTES = 1 << 28
"""What is read of each entry of a corpus. The tables in a folder share them."""
_MAX_TABLES = 1000
"""In a folder with more, they count like other files."""
_IN_LINES = frozenset({".csv", ".tsv", ".tab", ".txt", ".jsonl", ".ndjson", ".conll"})
"""Such a file grows at its end."""


class Inventory:
    """Of the files and folders among `entries`, from which a task makes `num_examples`. What they are called does not
    matter. Of the files in a folder, only those count that the task would `choose`. Tables are read, and the others count by
    name and size. Hidden files, the `run_folder` and data sets of the hub are passed over. Of a corpus, which may be far
    too large to read at each start, only the beginning is read. Raises OSError."""

    def __init__(
        self,
        entries: Iterable[Path],
        num_examples: float,
        run_folder: Path,
        choose: Callable[[list[Path]], Iterable[Path]] = iter,
        *,
        is_corpus: bool = False,
    ) -> None:
        self._num_examples = float(num_examples)
        self._paths: dict[str, Path] = {}
        self._read: dict[str, tuple[int, int, str]] = {}
        """The size, the bytes that were read, and their digest."""
        marks = bytearray()
        for number, entry in enumerate(entries):
            files = dict(_files_of(entry, run_folder, str(number)))
            if entry.is_dir():
                chosen = {*choose([*files.values()])}
                files = {name: path for name, path in files.items() if path in chosen}
            tables = [name for name, path in files.items() if path == entry or _has_rows(path)]
            self._paths |= {name: files[name] for name in tables}
            for name in tables if len(tables) <= _MAX_TABLES else ():
                path = files.pop(name)
                size = _size(path)
                num_bytes = min(size, _FIRST_BYTES // len(tables)) if is_corpus else size
                self._read[name] = size, num_bytes, _digest(path, num_bytes)
            for name, path in files.items():
                marks += blake3(ascii((name, _size(path))).encode()).digest(8)
        self._marks = np.frombuffer(marks, "<i8")

    def state_dict(self) -> dict[str, Any]:
        """For a training checkpoint."""
        return {"num_examples": self._num_examples, "read": self._read, "marks": torch.tensor(self._marks)}

    def compare(self, saved: Mapping[str, Any]) -> Literal["same", "grown", "changed"]:
        """With the data that had this `state_dict`. A file without lines has grown if there are more examples."""
        marks = saved["marks"].numpy()
        if not (np.isin(marks, self._marks).all() and saved["read"].keys() <= self._paths.keys()):
            return "changed"
        is_same = len(marks) == len(self._marks) and len(saved["read"]) == len(self._read)
        for name, (size, num_bytes, digest) in saved["read"].items():
            path = self._paths[name]
            size_now, num_bytes_now, digest_now = self._read.get(name) or (_size(path), None, None)
            begins_alike = digest == (digest_now if num_bytes == num_bytes_now else _digest(path, num_bytes))
            has_more = path.suffix.lower() not in _IN_LINES and self._num_examples > saved["num_examples"]
            if not (has_more or (begins_alike and size_now >= size)):
                return "changed"
            is_same &= begins_alike and size_now == size
        return "same" if is_same else "grown"


def digest_of_data(entries: Iterable[Path], *, is_corpus: bool = False) -> tuple[str, str]:
    """A digest of the files' sizes and beginnings, whatever they are called, and one of their rest, which is empty if they
    have none or are a corpus. Of folders, the names and sizes of their files count. What is neither, such as a data set of
    the hub, is passed over. Raises OSError.

    The two are apart because earlier releases have stored only the first, with which their concatenation begins."""
    digest, of_rest, has_rest = blake3(), blake3(), False
    for entry in entries:
        if entry.is_dir():
            files = sorted(
                path for path in entry.rglob("*") if path.is_file() and not path.name.startswith(".")
            )
            digest.update(
                ascii([(str(path.relative_to(entry)), path.stat().st_size) for path in files]).encode()
            )
        elif entry.is_file():
            digest.update(b"%d:" % (size := entry.stat().st_size))
            _feed(digest, entry, _FIRST_BYTES)
            if size > _FIRST_BYTES and not is_corpus:
                has_rest = True
                _feed(of_rest, entry, size, start=_FIRST_BYTES)
    return digest.hexdigest(16), of_rest.hexdigest(16) if has_rest else ""


def _files_of(entry: Path, run_folder: Path, label: str) -> Iterator[tuple[str, Path]]:
    if entry.is_file():
        yield label, entry
    seen = {run_folder.resolve()}  # links may lead in circles
    for folder, inner, names in os.walk(entry, followlinks=True):
        if (real := Path(folder).resolve()) in seen:
            inner.clear()
            continue
        seen.add(real)
        inner[:] = sorted(name for name in inner if not name.startswith("."))
        place = Path(label, Path(folder).relative_to(entry))
        yield from ((f"{place}/{name}", Path(folder, name)) for name in names if not name.startswith("."))


def _has_rows(path: Path) -> bool:
    return (is_table(path) or path.suffix.lower() == ".conll") and os.access(path, os.R_OK)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # a broken link
        return 0


def _digest(path: Path, num_bytes: int) -> str:
    return _feed(blake3(), path, num_bytes).hexdigest(16)


def _feed(digest: blake3, path: Path, end: int, *, start: int = 0) -> blake3:
    with path.open("rb") as file:
        file.seek(start)
        while piece := file.read(min(_PIECE_BYTES, end - file.tell())):
            digest.update(piece)
    return digest
