"""Reads tables with named columns, as people and spreadsheets save them: CSV, TSV, JSON Lines, Parquet and `hf:` data sets.

All readers yield the wanted columns of each row as text, and where the row is, for messages. Columns are found whatever the
case of their names.
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.config.tasks.models import is_hub_source
from p2pcodistill.data.columns import Columns, Row, as_text, find_columns, shorten
from p2pcodistill.data.delimited import delimited_rows
from p2pcodistill.data.folders import files_in
from p2pcodistill.data.hub import HubSource, load_hub_dataset, rows_of
from p2pcodistill.data.unpacking import opened
from p2pcodistill.errors import DataError
from p2pcodistill.files.encoding import decode

_DELIMITED = (".csv", ".tsv", ".tab", ".txt")
_JSON = (".jsonl", ".ndjson", ".json")
_PARQUET = (".parquet", ".pq")
_WORKBOOKS = (".xlsx", ".xls", ".ods", ".numbers")
_PACKED = ".gz"
_BATCH_ROWS = 1024


def is_table(path: Path) -> bool:
    """Whether a file has the name of a table. Plain text (`.txt`) may be one, but is not taken for one."""
    return _suffix_of(path) in (*_DELIMITED, *_JSON, *_PARQUET, *_WORKBOOKS) and _suffix_of(path) != ".txt"


def table_files(paths: Iterable[Path]) -> list[Path]:
    """The tables in `paths`, which are files, folders or `hf:` data sets, without duplicates.

    Other files in folders are ignored. Raises DataError for a path that is missing, and for a folder without tables.
    """
    found: dict[Path, Path] = {}
    for path in paths:
        inside = [path]
        if is_hub_source(path):
            found[path] = path
            continue
        if not path.exists():
            raise DataError(f"no such file or folder: {path}")
        if path.is_dir():
            inside = [file for file in files_in(path) if is_table(file)]
            if not inside:
                raise DataError(
                    f"{path} has no tables (.csv, .tsv, .jsonl, .parquet): add some, or name the files"
                )
        for file in inside:
            found.setdefault(file.resolve(), file)
    return list(found.values())


def read_table(path: Path, columns: Columns) -> Iterator[Row]:
    """Yield the wanted `columns` of each row of a file or an `hf:` data set. Rows that are empty altogether are left out.

    Raises DataError, which names the file, the line or column and the fix, if the file is no table or lacks a column.
    """
    if is_hub_source(path):
        yield from _hub_rows(HubSource.parse(path), columns)
        return
    suffix = _suffix_of(path)
    if suffix in _PARQUET:
        yield from _parquet_rows(path, columns)
    elif suffix in _JSON:
        yield from _json_rows(_text_of(path), path, columns)
    elif suffix in _DELIMITED:
        yield from delimited_rows(_text_of(path), path, columns)
    elif suffix in _WORKBOOKS:
        raise DataError(f"{path} is a workbook: save its sheet as CSV (UTF-8), and name that file")
    else:
        raise DataError(
            f"{path}: the format of a table follows from its name: rename it to .csv, .tsv, .jsonl or .parquet"
        )


def _suffix_of(path: Path) -> str:
    name = path.name.lower().removesuffix(_PACKED)
    return Path(name).suffix


def _text_of(path: Path) -> str:
    with opened(path) as file:
        return decode(file.read(), path)


def _json_rows(text: str, path: Path, columns: Columns) -> Iterator[Row]:
    if text.lstrip().startswith("["):  # one list of all rows
        entries = _parse_json(text, f"{path}")
        for number, entry in enumerate(entries, 1):
            yield _json_row(entry, f"{path}, entry {number}", columns)
        return
    # Not `splitlines`, which also splits at characters that texts may contain.
    for number, line in enumerate(io.StringIO(text, newline=None), 1):
        if line.strip():
            place = f"{path}, line {number}"
            yield _json_row(_parse_json(line, place), place, columns)


def _parse_json(text: str, place: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        why = f" ({error.msg})" if isinstance(error, json.JSONDecodeError) else ""
        raise DataError(
            f'{place} is not valid JSON{why}: each line must have one object, such as {{"text": "..."}}'
        ) from None


def _json_row(entry: Any, place: str, columns: Columns) -> Row:
    if not isinstance(entry, dict):
        raise DataError(f'{place} is not a JSON object: each must be one, such as {{"text": "..."}}')
    values = list(entry.values())
    found = find_columns(list(entry), columns, place)
    return place, [
        as_text(values[index], place, key) for index, key in zip(found, columns.values(), strict=True)
    ]


def _parquet_rows(path: Path, columns: Columns) -> Iterator[Row]:
    try:
        import pyarrow as pa
        import pyarrow.parquet as pq
    except ImportError:
        raise DataError(
            f"{path} needs the pyarrow library: pip install '.[fine-tuning]' in the clone of p2pcodistill"
        ) from None
    try:
        with pq.ParquetFile(path) as file:
            names = file.schema_arrow.names
            wanted = [names[index] for index in find_columns(names, columns, path)]
            number = 0
            for batch in file.iter_batches(_BATCH_ROWS, columns=list(dict.fromkeys(wanted))):
                for values in zip(*(batch.column(name).to_pylist() for name in wanted), strict=True):
                    number += 1
                    place = f"{path}, row {number}"
                    texts = [as_text(value, place, name) for value, name in zip(values, wanted, strict=True)]
                    if any(texts):
                        yield place, texts
    except OSError as error:
        raise DataError(
            f"cannot read {path} ({shorten(str(error))}): copy it again, or make it readable"
        ) from None
    except pa.ArrowException as error:
        raise DataError(f"{path} is not a Parquet file ({shorten(str(error))}): write it again") from None


def _hub_rows(source: HubSource, columns: Columns) -> Iterator[Row]:
    dataset = load_hub_dataset(source)
    names = list(dataset.column_names)
    wanted = [names[index] for index in find_columns(names, columns, source)]
    # Labels are often stored as numbers, with their names beside them.
    named = {name: feature for name in wanted if hasattr(feature := dataset.features[name], "int2str")}
    for number, row in enumerate(rows_of(dataset.select_columns(list(dict.fromkeys(wanted))), source), 1):
        place = f"{source}, row {number}"
        values = (
            named[name].int2str(row[name]) if name in named and row[name] not in (None, -1) else row[name]
            for name in wanted
        )
        yield place, [as_text(value, place, name) for value, name in zip(values, wanted, strict=True)]
