"""Finds the shards of token ids among a site's files. A node does this, too, so numpy is left to `token_shards.py`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.data.folders import portable_name, reading
from p2pcodistill.training.data.formats.parquet import open_arrow
from p2pcodistill.training.data.left_out import warn_of_left_out
from p2pcodistill.training.data.plain_text import NotText, is_documentation, text_size, why_not_text
from p2pcodistill.training.tasks.language_model.corpus_folder import (
    HELD_OUT_WORDS,
    MIN_SHARD_RATIO,
    NOT_FOR_TRAINING,
    VALIDATION_WORDS,
    beside_other_shards,
    beside_training,
    list_corpus,
    words_in,
)

PARQUET_SUFFIXES = (".parquet", ".pq")
ARROW_SUFFIXES = (".arrow", ".feather")
_ID_COLUMNS = ("input_ids", "token_ids", "tokens")
_OTHER_ARRAYS = re.compile(rb"PK\x03\x04|\x80\x02\x8a\x0a|\x93NUMPY.{4,6}\{'descr': '.[^iu]", re.DOTALL)
"""How `torch.save` begins a file, which may end in `.bin`, too, and how numpy begins an array without integers."""


@dataclass(frozen=True, slots=True)
class SiteShards:
    """The files of token ids that a site trains and evaluates on, in an order that is the same on every machine."""

    train: tuple[Path, ...]
    held_out: tuple[Path, ...]
    """Empty if `task.held_out` is text, or if a part of `train` is to be held out."""


def find_site_shards(task: LanguageModelConfig) -> SiteShards | None:
    """The shards of `task`; None if its data is text. Raises UserError for a mixture, and for keys that do not fit.

    In a folder, nanoGPT and llm.c keep shards for validation beside the others. Those are not trained on, and are evaluated
    on unless `task.held_out` is given. No shard of that is trained on.
    """
    found, held_out = (_shards_in(paths, task.text_column) for paths in (task.data, task.held_out))
    if not found:
        if held_out:
            raise DataError(f"{min(held_out)} holds token ids, and task.data does not: hold out text")
        if task.token_dtype is not None:
            raise ConfigError(
                "task.token_dtype is for files of token ids, which task.data does not list: remove it"
            )
        return None
    if task.max_data_bytes is not None:
        raise ConfigError("task.max_data_bytes is for text, and task.data holds token ids: remove it")
    train = [file for file, words in found.items() if words.isdisjoint(HELD_OUT_WORDS)] or [*found]
    train = sorted({*train} - beside_training(found) - beside_other_shards(found))
    apart = found.keys() - train
    validation = [] if task.held_out else [file for file in apart if found[file] & VALIDATION_WORDS]
    unused = dict.fromkeys(sorted(apart - {*validation}), NOT_FOR_TRAINING)
    warn_of_left_out(", ".join(map(str, task.data)), unused)
    evaluated = {file.resolve() for file in held_out}
    if not (train := [file for file in train if file.resolve() not in evaluated]):
        raise DataError(
            f"{', '.join(map(str, task.held_out))}: all shards to train on are held out there: hold out other files, or "
            "remove task.held_out"
        )
    return SiteShards(_in_order(train), _in_order([*held_out, *validation]))


def _in_order(files: Sequence[Path]) -> tuple[Path, ...]:
    return tuple(sorted(files, key=lambda file: (portable_name(file.name), file.parts[::-1])))


def _shards_in(paths: Sequence[Path], column: str) -> dict[Path, frozenset[str]]:
    """The shards in `paths`, each with the words of its name in its folder; none if `paths` are text."""
    found: dict[Path, tuple[Path, frozenset[str]]] = {}
    others: list[Path] = []
    left_out: dict[Path, str] = {}
    for path in paths:
        if is_hub_source(path) or not path.exists():
            return {}
        files, companions = list_corpus(path)
        left_out |= companions
        for file in files:
            if _is_shard(file, column, is_named=file == path):
                found.setdefault(file.resolve(), (file, words_in(file, path)))
            else:
                others.append(file)
    shards, named = dict(found.values()), set(paths)
    if not shards:
        return {}
    unread = [
        file for file in others if file in named or not (is_documentation(file) or _belongs_to_shards(file))
    ]
    texts = [file for file in unread if file in named or why_not_text(file) in (None, NotText.TABLE)]
    shard_bytes, text_bytes = sum(map(text_size, shards)), sum(map(text_size, texts))
    if text_bytes >= max(1, shard_bytes) and named.isdisjoint(shards):
        return {}  # the shards are left out like other files
    if text_bytes * MIN_SHARD_RATIO > shard_bytes or not named.isdisjoint(texts):
        raise DataError(f"{min(shards)} holds token ids and {min(texts)} does not: name files of one kind")
    warn_of_left_out(
        ", ".join(map(str, paths)),
        {file: "no token ids" for file in others if file.suffix != ".idx"} | left_out,
    )
    return shards


def _belongs_to_shards(file: Path) -> bool:
    """Whether a file is Megatron's index, or what nanoGPT keeps beside its shards."""
    return file.suffix == ".idx" or file.name in ("meta.pkl", "prepare.py")


def _is_shard(file: Path, column: str, *, is_named: bool) -> bool:
    suffix = file.suffix.lower()
    if suffix in (*PARQUET_SUFFIXES, *ARROW_SUFFIXES):
        return _table_has_ids(file, column)
    if suffix not in (".bin", ".npy", ".ds"):
        return False
    with reading(file), file.open("rb") as content:
        return (is_named and suffix == ".npy") or _OTHER_ARRAYS.match(content.read(32)) is None


def _table_has_ids(file: Path, column: str) -> bool:
    """The reader of tables explains what is wrong with a file that cannot be opened here."""
    try:
        import pyarrow as pa
        import pyarrow.parquet as pq
    except ImportError:
        return False
    try:
        with file.open("rb") as content:
            is_arrow = file.suffix.lower() in ARROW_SUFFIXES
            return (
                id_column(open_arrow(content).schema if is_arrow else pq.read_schema(content), column)
                is not None
            )
    except pa.ArrowException, OSError, UnicodeDecodeError:
        return False


def id_column(schema: Any, text_column: str) -> str | None:
    """The column with token ids in the Arrow `schema` of a file: `text_column` if the file has it, or else the
    first that has a usual name. None if that column holds something else."""
    import pyarrow as pa

    fields = {field.name.lower(): field for field in schema}
    field = next((fields[name] for name in (text_column.lower(), *_ID_COLUMNS) if name in fields), None)
    if field is None:
        return None
    lists = (pa.ListType, pa.LargeListType, pa.FixedSizeListType)
    value_type = field.type.value_type if isinstance(field.type, lists) else field.type
    is_count = value_type == field.type and field.name.lower() in ("tokens", "text")  # a number for each row
    return str(field.name) if pa.types.is_integer(value_type) and not is_count else None
