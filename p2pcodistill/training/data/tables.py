"""Opens tables as people and spreadsheets save them: CSV and its relatives, JSON, JSON Lines, Parquet, Feather, Excel
workbooks, files of SPSS, Stata, SAS and R, and `hf:` data sets; also packed with gzip or zstd, or alone in a ZIP file.

    table = open_table(path, config.format, wanted={"task.label_column": "label"})
    for row, (label,) in table.rows(["label"]):
        text = table.as_text(label, row, "label")

Rows are streamed where the format allows it. Importing this loads neither torch nor numpy.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import Columns
from p2pcodistill.training.data.folders import distinct_files, files_in
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.formats.delimited import open_delimited
from p2pcodistill.training.data.formats.hub_table import HubTable
from p2pcodistill.training.data.formats.json_rows import JsonTable
from p2pcodistill.training.data.formats.parquet import FeatherTable, ParquetTable
from p2pcodistill.training.data.formats.r_frame import RTable
from p2pcodistill.training.data.formats.records import has_columns
from p2pcodistill.training.data.formats.statistical import READERS, StatisticalTable
from p2pcodistill.training.data.formats.workbook import open_workbook
from p2pcodistill.training.data.hub import HubSource
from p2pcodistill.training.data.unpacking import content_name, opened_table, unpacked_name

_DELIMITED = (".csv", ".tsv", ".tab")
MAYBE_DELIMITED = (".txt", ".data", ".dat", ".psv")
_JSON_LINES = (".jsonl", ".ndjson")
_PARQUET = (".parquet", ".pq")
_FEATHER = (".feather", ".arrow")
_R = (".rds", ".rdata", ".rda")
_WORKBOOKS = (".xlsx", ".xlsm")
_OTHER_WORKBOOKS = (".xls", ".ods", ".numbers")
_TABLES = (
    *_DELIMITED,
    ".json",
    *_JSON_LINES,
    *_PARQUET,
    *_FEATHER,
    *_R,
    *READERS,
    *_WORKBOOKS,
    *_OTHER_WORKBOOKS,
)
_JSON_START = re.compile(rb'(?:\xef\xbb\xbf)?\s*\[?\s*\{\s*"[^"\n]*"\s*:')
_START_BYTES = 256
_ENDINGS = ".csv, .tsv, .jsonl, .json, .parquet, .feather, .xlsx, .sav, .dta, .sas7bdat, .xpt, .rds"


def open_table(path: Path, format: TableFormat | None = None, wanted: Columns | None = None) -> Table:
    """Open a file or an `hf:` data set. `wanted` are the columns that it must have, by the keys that name them: they show
    which row is the header, which sheet is meant, and which list of a JSON file.

    Raises DataError, which names the file and the fix, if it is no table or lacks one of them.
    """
    table = _open(path, format or TableFormat(), wanted or {})
    for key, name in (wanted or {}).items():
        table.find(name, key)
    return table


def _open(path: Path, format: TableFormat, wanted: Columns) -> Table:
    if is_hub_source(path):
        return HubTable(HubSource.parse(path), format)
    suffix = Path(content_name(path)).suffix
    if suffix in _PARQUET:
        return ParquetTable(path, format)
    if suffix in _FEATHER:
        return FeatherTable(path, format)
    if suffix in READERS:
        return StatisticalTable(path, format, suffix)
    if suffix in _R:
        return RTable(path, format, wanted)
    if suffix in (".pkl", ".pickle"):
        raise DataError(
            f"{path} is a pickle, which can run code when it is read: save the table as Parquet or CSV"
        )
    if suffix in (".json", *_JSON_LINES):
        return JsonTable(path, format, wanted, has_lines=suffix in _JSON_LINES)
    if suffix in _WORKBOOKS:
        return open_workbook(path, format, wanted)
    if suffix in _OTHER_WORKBOOKS:
        raise DataError(
            f"{path} is a workbook of another kind than .xlsx: save it as .xlsx or as CSV (UTF-8)"
        )
    if suffix in MAYBE_DELIMITED and format.separator is None and _begins_as_json(path):
        return JsonTable(path, format, wanted, has_lines=False)
    if suffix in (*_DELIMITED, *MAYBE_DELIMITED) or format.separator is not None:
        return open_delimited(path, format, wanted)
    raise DataError(
        f"{path}: the format of a table follows from its name: rename it to {_ENDINGS}, or save it as one of these"
    )


def _begins_as_json(path: Path) -> bool:
    with opened_table(path) as file:
        return _JSON_START.match(file.read(_START_BYTES)) is not None


def is_table(path: Path) -> bool:
    """Whether a file has the name of a table. Plain text (`.txt`) and ZIP archives may be one, but are not taken for one."""
    is_lock = path.name.startswith("~$")  # of a workbook that is open in Excel
    return suffix_of(path) in _TABLES and not is_lock


def is_export(path: Path) -> bool:
    """Whether a file is a table that counts in any folder. One of a statistics program usually lies beside its export, and
    only counts if it is named, or if the folder has nothing else."""
    return is_table(path) and suffix_of(path) not in (*_FEATHER, *_R, *READERS)


def suffix_of(path: Path) -> str:
    """The ending of a file's name in lower case, apart from `.gz` or `.zst`."""
    return Path(unpacked_name(path.name.lower())).suffix


def tables_among(files: Sequence[Path]) -> list[Path]:
    """The files of a folder that count as its tables. Raises DataError if one cannot be read."""
    return (
        [*filter(is_export, files)]
        or [file for file in files if suffix_of(file) in MAYBE_DELIMITED and has_columns(file)]
        or [*filter(is_table, files)]
    )


def table_files(paths: Iterable[Path]) -> list[Path]:
    """The tables in `paths`, which are files, folders or `hf:` data sets, without duplicates.

    Other files in folders are ignored. Raises DataError for a path that is missing, and for a folder without tables.
    """
    return distinct_files(paths, _tables_in, takes_hub=True)


def _tables_in(path: Path) -> list[Path]:
    if not (tables := tables_among(files_in(path)) if path.is_dir() else [path]):
        raise DataError(f"{path} has no tables ({_ENDINGS}): add some, or name the files")
    return tables
