"""Finds text files for the language model, and splits them into held-out text and one shard per site.

The split is deterministic. Files are ordered by the SHA-256 of their path relative to their common folder, which mixes them
well and does not depend on the machine. Files are not divided between parts, so that none is both trained and evaluated on,
or seen by two sites. Only if there are too few files, or a few hold most of the text, are they split into byte ranges that
end at line ends. What is held out does not depend on the shards.

Files that are no plain text (see `data.plain_text`) are left out of folders. A file is one document, unless it holds
several, separated by `DOCUMENT_END`.
"""

from __future__ import annotations

import functools
import hashlib
import heapq
import itertools
import os
import sysconfig
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeAlias

from p2pcodistill.errors import DataError, NotTextError
from p2pcodistill.training.data.folders import distinct_files, files_in, portable_parts
from p2pcodistill.training.data.left_out import describe_left_out, warn_of_left_out
from p2pcodistill.training.data.plain_text import (
    NotText,
    is_documentation,
    read_text,
    require_text,
    text_size,
    why_not_text,
)
from p2pcodistill.training.data.tables import suffix_of
from p2pcodistill.training.data.unpacking import unpacked_name
from p2pcodistill.training.data.validation import Keep, Pieces, key_of
from p2pcodistill.training.tasks.language_model.corpus_folder import (
    is_named_as_shard,
    list_corpus,
)

# Generated character tables, and fixers that share their boilerplate.
_NEAR_COPIES = frozenset({"encodings", "lib2to3"})
_INSTALLED = frozenset({"site-packages", "dist-packages", "__pycache__"})
_LINE_SEARCH_BYTES = 4096
# A part of limited size consists of pieces of this many files, if there are enough: one huge file would not be a mix.
_MIN_PIECES = 16
_MAX_SOUGHT, _MIN_SOUGHT_BYTES = 64, 32
_NEARLY_ALL = 0.95
# At most one in this many files (or bytes) is held out, and no files that hold more than this share of the text.
_HELD_OUT_SHARE = 8
_MAX_HELD_OUT_RATIO = 0.25
_MIN_DEALT_FILES = 4
_MIN_FAIR_SHARE = 0.25

ShardBy: TypeAlias = Literal["hash", "path"]
Documents: TypeAlias = tuple[bytes, ...]
"""Independent texts in UTF-8: files, or pieces of them."""
_Read: TypeAlias = Callable[[Path], bytes]
DOCUMENT_END = "\ufdd0".encode()
"""Separates the documents of one file: a code point that Unicode reserves for such uses, and that no text contains."""


@dataclass(frozen=True, slots=True)
class TextSplit:
    """`held_out_documents` are for evaluation at all sites; `shard_documents` has one tuple per site, all disjoint."""

    held_out_documents: Documents
    shard_documents: tuple[Documents, ...]


def join_documents(documents: Iterable[bytes]) -> bytes:
    """The content of one file that holds all of these documents."""
    return DOCUMENT_END.join(documents)


def split_documents(contents: Iterable[bytes]) -> Documents:
    """All documents in files with these contents."""
    return tuple(document for content in contents for document in content.split(DOCUMENT_END) if document)


def standard_library_files() -> list[Path]:
    """The Python sources of this interpreter's standard library, sorted; with its tests, if they are installed.

    Folders of near copies are left out, because some of their files would be trained on and others evaluated on. Raises
    DataError if there are no sources.
    """
    return list(_sources_in(Path(sysconfig.get_path("stdlib"))))


@functools.cache
def _sources_in(root: Path) -> tuple[Path, ...]:
    files = tuple(
        path
        for path in files_in(root, without=_INSTALLED)
        if path.suffix == ".py"
        and portable_parts(path, root)[0] not in _NEAR_COPIES
        and why_not_text(path) is None
    )
    if not files:
        raise DataError(
            f"{root} has no sources of the standard library: give files or folders of text with --data"
        )
    return files


def find_text(paths: Sequence[Path]) -> tuple[list[Path], dict[Path, str]]:
    """All text files in `paths`, which are files or folders, without hidden entries or duplicates; and the other files in
    folders, which are left out, each with the reason.

    Raises DataError for a path that is missing or empty, for anything that cannot be read, and for a file in `paths` itself
    that is not text.
    """
    left_out: dict[Path, str] = {}
    if not (files := distinct_files(paths, functools.partial(_texts_in, left_out=left_out))):
        raise DataError("no data: name at least one file or folder of text")
    return files, left_out


def _texts_in(path: Path, left_out: dict[Path, str]) -> list[Path]:
    if not path.is_dir():
        require_text(path)
        return [path]
    files, companions = list_corpus(path, without=_INSTALLED)
    reasons = {file: why_not_text(file) for file in files} | companions
    inside = [file for file, why in reasons.items() if why is None]
    others = {file: why for file, why in reasons.items() if why is not None}
    if not inside:
        found = f" (left out: {describe_left_out(others)})" if others else ""
        raise DataError(f"{path} has no text files{found}: add some, or remove it from the data")
    if _only_describe(inside, others):
        raise DataError(
            f"{path} has no text but notes such as {inside[0].name}, and its data cannot be read "
            f"({describe_left_out(others)}): unpack or convert these files, or name the notes to train on them"
        )
    as_json = [file for file in inside if suffix_of(file) == ".json"]
    if (
        as_json
        and 2 * _num_bytes(as_json) > _num_bytes(inside)
        and all(map(_is_note, {*inside} - {*as_json}))
    ):
        raise DataError(
            f"{path} has only JSON without rows, such as {as_json[0].name}, whose braces a model would learn: write "
            'it as JSON lines, with one {"text": ...} on each line, or rename the files to .txt'
        )
    left_out |= others
    return inside


def _only_describe(texts: Sequence[Path], left_out: Collection[Path]) -> bool:
    """Whether the `texts` of a folder are a README and the like, beside larger files that are left out. Beside
    shards, logs count as such, too."""
    if not all(map(is_documentation, texts)):
        left_out = [*filter(is_named_as_shard, left_out)]
    return bool(left_out) and all(map(_is_note, texts)) and _num_bytes(left_out) > _num_bytes(texts)


def _is_note(file: Path) -> bool:
    return file.suffix in (".log", ".out", ".err", ".sh", ".slurm") or is_documentation(file)


def split_text(
    files: Sequence[Path],
    *,
    num_shards: int,
    max_shard_bytes: int | None,
    max_held_out_bytes: int,
    shard_by: ShardBy = "hash",
    keep: Keep | None = None,
) -> TextSplit:
    """Split the text of `files` into held-out text and `num_shards` disjoint shards.

    The held-out text is a mix of pieces from the middle of many files, which are not used otherwise. It takes at most
    `max_held_out_bytes` (0: no held-out text) and an eighth of the files. The other files are dealt to the shards in turn
    or, if `shard_by` is "path", in the order of their paths, so that each shard has folders of its own. If there are only a
    few files, or a few hold most of the text, they are cut, so that every part gets its share.

    `keep` may replace the held-out pieces by those of earlier launches. These are then cut out of the files.

    Raises DataError if there is not enough text for every part.
    """
    left_out: dict[Path, str] = {}
    read = functools.partial(_read, left_out=left_out, without={})
    divide = functools.partial(_divide, files, num_shards, max_shard_bytes, shard_by)
    split, pieces = divide(read, max_held_out_bytes)
    if keep and pieces and (kept := keep(pieces, functools.partial(_found_in, files, read))) != pieces:
        del split  # it is as large as the corpus
        rest, _ = divide(functools.partial(read, without=_by_name(kept)), 0)
        split = TextSplit(tuple(piece for _, piece in kept), rest.shard_documents)
    warn_of_left_out("the text", left_out)
    return split


def _divide(
    files: Sequence[Path],
    num_shards: int,
    max_shard_bytes: int | None,
    shard_by: ShardBy,
    read: _Read,
    max_held_out_bytes: int,
) -> tuple[TextSplit, Pieces]:
    """A new split, and its held-out text by file."""
    ordered = _in_hash_order(files)
    pieces: Pieces = []
    held_out: Documents = ()
    max_files = len(ordered) // _HELD_OUT_SHARE
    if max_held_out_bytes and max_files:
        max_piece_bytes = -(-max_held_out_bytes // min(_MIN_PIECES, max_files))
        held_out = _take_pieces(read, ordered[:max_files], max_held_out_bytes, max_piece_bytes)
        if len(held_out) < _MIN_DEALT_FILES and 2 * sum(map(len, held_out)) < max_held_out_bytes:
            held_out = ()  # too little to tell anything
        num_whole_bytes = _num_bytes(ordered[: len(held_out)])
        if shard_by == "hash" and num_whole_bytes > _MAX_HELD_OUT_RATIO * _num_bytes(ordered):
            held_out = ()  # too much would be lost for training
        pieces = [(_name_of(file), piece) for file, piece in zip(ordered, held_out, strict=False) if piece]
        ordered, held_out = ordered[len(held_out) :], tuple(filter(None, held_out))
    min_files = num_shards if num_shards == 1 or shard_by == "path" else _MIN_DEALT_FILES * num_shards
    dealt = _deal(ordered, num_shards, shard_by)
    is_fair = shard_by == "path" or _have_enough(dealt)
    if len(ordered) >= min_files and is_fair and (held_out or not max_held_out_bytes):
        split = TextSplit(held_out, tuple(_take_shard(read, shard, max_shard_bytes) for shard in dealt))
    else:
        texts = {file: read(file) for file in ordered}
        text, sizes = b"".join(texts.values()), {file: len(each) for file, each in texts.items()}
        del texts  # it is as large as the corpus
        split = _split_by_range(text, num_shards, max_shard_bytes, 0 if held_out else max_held_out_bytes)
        pieces += _by_file(sizes, text, split.held_out_documents)
        split = TextSplit(held_out or split.held_out_documents, split.shard_documents)
    if not all(map(any, split.shard_documents)) or (max_held_out_bytes and not any(split.held_out_documents)):
        num_parts = num_shards + (1 if max_held_out_bytes else 0)
        raise DataError(f"the text of {len(files)} file(s) is too short for {num_parts} parts: add more text")
    return split, pieces


# --- files --------------------------------------------------------------------------------------------------


def _read(path: Path, left_out: dict[Path, str], without: Mapping[int, Iterable[bytes]]) -> bytes:
    """The text of a file, `without` the pieces for its `_name_of`. If it turns out to be no text only after its first
    bytes, it is left out, and `left_out` notes it."""
    try:
        text = read_text(path)
    except NotTextError:
        left_out[path] = NotText.NOT_UTF8
        return b""
    for piece in without.get(_name_of(path), ()):
        text = text.replace(piece, b"", 1)
    return text


def _name_of(file: Path) -> int:
    """It stays the same if the file is moved or packed."""
    return key_of(unpacked_name(file.name))


def _by_name(pieces: Pieces) -> dict[int, list[bytes]]:
    by_name = defaultdict(list)
    for name, piece in pieces:
        by_name[name].append(piece)
    return by_name


def _found_in(files: Sequence[Path], read: _Read, pieces: Pieces) -> Pieces:
    """The `pieces` that the files still have, each with the name of its file. That may have been renamed."""
    by_name, names = _by_name(pieces), dict[tuple[int, bytes], int]()
    for file in files:
        if (name := _name_of(file)) in by_name:
            text = read(file)
            names |= {(name, piece): name for piece in by_name[name] if piece in text}
    lost = {each[1]: each for each in pieces if each not in names}
    # A text has only a few long pieces. Many short ones are whole files, and would also turn up by chance.
    sought = [each for each in heapq.nlargest(_MAX_SOUGHT, lost, key=len) if len(each) >= _MIN_SOUGHT_BYTES]
    for file in files:
        if not lost:
            break
        text = read(file)
        for piece in (text, *sought):
            if piece in lost and piece in text:
                names[lost.pop(piece)] = _name_of(file)
    return [(names[each], each[1]) for each in pieces if each in names]


def _by_file(sizes: Mapping[Path, int], joined: bytes, pieces: Documents) -> Iterator[tuple[int, bytes]]:
    """Cut successive `pieces` of the `joined` texts, which have these `sizes`, where their files end."""
    bounds, end = [0, *itertools.accumulate(sizes.values())], 0
    for piece in pieces:
        start = joined.index(piece, end)
        end = start + len(piece)
        for file, (first, last) in zip(sizes, itertools.pairwise(bounds), strict=True):
            if part := joined[max(first, start) : min(last, end)]:
                yield _name_of(file), part


def _num_bytes(files: Iterable[Path]) -> int:
    return sum(map(text_size, files))


def _have_enough(shards: Sequence[Sequence[Path]]) -> bool:
    """Whether no shard has next to nothing, because others have the large files. All sites have to come to the same answer,
    however much they take of theirs."""
    sizes = [*map(_num_bytes, shards)]
    return min(sizes) >= _MIN_FAIR_SHARE * sum(sizes) / len(sizes)


def _in_hash_order(files: Sequence[Path]) -> list[Path]:
    if not files:
        raise DataError("no data: name at least one file or folder of text")
    absolute = [file.absolute() for file in files]
    root = Path(os.path.commonpath([file.parent for file in absolute]))
    return sorted(absolute, key=functools.partial(_digest, root=root))


def _digest(file: Path, root: Path) -> bytes:
    # Without .gz or .zst: one site may have unpacked its files.
    name = unpacked_name("/".join(portable_parts(file, root)))
    return hashlib.sha256(name.encode(errors="surrogateescape")).digest()


def _deal(in_hash_order: Sequence[Path], num_shards: int, shard_by: ShardBy) -> list[list[Path]]:
    if shard_by == "hash":
        return [list(in_hash_order[index::num_shards]) for index in range(num_shards)]
    position = {file: index for index, file in enumerate(in_hash_order)}
    by_path = sorted(in_hash_order, key=functools.partial(portable_parts, root=Path("/")))
    bounds = [len(by_path) * index // num_shards for index in range(num_shards + 1)]
    # In hash order within each shard, because a shard of limited size only takes the first files.
    return [sorted(by_path[start:end], key=position.__getitem__) for start, end in itertools.pairwise(bounds)]


# --- splitting ----------------------------------------------------------------------------------------------


def _take_shard(read: _Read, files: Sequence[Path], max_bytes: int | None) -> Documents:
    if max_bytes is None:
        return tuple(filter(None, map(read, files)))
    max_piece_bytes = -(-max_bytes // min(_MIN_PIECES, len(files)))
    while True:
        mix = _take_pieces(read, files, max_bytes, max_piece_bytes)
        # If that is not enough text, because some files are short, the others give more.
        if sum(map(len, mix)) >= _NEARLY_ALL * max_bytes or max_piece_bytes >= max_bytes:
            return tuple(filter(None, mix))
        max_piece_bytes *= 2


def _take_pieces(read: _Read, files: Iterable[Path], max_bytes: int, max_piece_bytes: int) -> Documents:
    """Take a piece from each of `files`, in order, until there are `max_bytes`."""
    pieces: list[bytes] = []
    room_bytes = max_bytes
    for file in files:
        if room_bytes == 0:
            break
        text = read(file)
        start, end = _middle(text, max_piece_bytes)
        pieces.append(text[start : min(end, start + room_bytes)])
        room_bytes -= len(pieces[-1])
    return tuple(pieces)


def _middle(text: bytes, max_bytes: int) -> tuple[int, int]:
    """A range of at most `max_bytes`, in whole lines, around the middle, because files often start with a licence."""
    if len(text) <= max_bytes:
        return 0, len(text)
    start = _line_end(text, (len(text) - max_bytes) // 2)
    return start, _line_end(text, start + max_bytes, after=start)


def _line_end(text: bytes, position: int, *, after: int = 0) -> int:
    """The last line end in (after, position], or `position` itself if lines are very long."""
    end = text.rfind(b"\n", max(after, position - _LINE_SEARCH_BYTES), position) + 1
    return end if end > after else position


def _split_by_range(
    text: bytes, num_shards: int, max_shard_bytes: int | None, max_held_out_bytes: int
) -> TextSplit:
    max_piece_bytes = -(-min(max_held_out_bytes, len(text) // _HELD_OUT_SHARE) // _MIN_PIECES)
    pieces: list[bytes] = []
    rest: list[bytes] = []
    room_bytes = max_held_out_bytes
    for section in _cut(text, _MIN_PIECES):
        start, end = _middle(section, max_piece_bytes)
        pieces.append(section[start:end][:room_bytes])
        room_bytes -= len(pieces[-1])
        rest += [section[:start], section[end:]]
    shards = [
        shard[: _line_end(shard, max_shard_bytes)]
        if max_shard_bytes and len(shard) > max_shard_bytes
        else shard
        for shard in _cut(b"".join(rest), num_shards)
    ]
    return TextSplit(tuple(filter(None, pieces)), tuple((shard,) for shard in shards))


def _cut(text: bytes, num_parts: int) -> list[bytes]:
    """Cut `text` into `num_parts` ranges of nearly equal size that end at line ends."""
    bounds = [0]
    for index in range(1, num_parts):
        bounds.append(_line_end(text, len(text) * index // num_parts, after=bounds[-1]))
    bounds.append(len(text))
    return [text[start:end] for start, end in itertools.pairwise(bounds)]
