"""Reads Parquet files, a few rows of the chosen columns at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.data.columns import ColumnNames, shorten
from p2pcodistill.data.formats.base import MAX_ROW_CHARS, Rows, Table, needs_library, too_long
from p2pcodistill.data.unpacking import opened_to_seek, require_usual_ratio
from p2pcodistill.errors import DataError

_BATCH_ROWS = 1024
_BUFFER_BYTES = 1 << 20
_PANDAS_INDEX = "__index_level_"


class ParquetTable(Table):
    """Its rows are counted from 1, since it has no header."""

    def __init__(self, path: Path, format: TableFormat) -> None:
        super().__init__(path, format)
        self._path = path
        with self._opened() as file:
            names = file.schema_arrow.names
        self._columns = ColumnNames([name for name in names if not name.startswith(_PANDAS_INDEX)])

    @contextmanager
    def _opened(self) -> Iterator[Any]:
        try:
            import pyarrow as pa
            import pyarrow.parquet as pq
        except ImportError:
            raise needs_library(self._path, "pyarrow") from None
        with opened_to_seek(self._path) as content:
            try:
                with pq.ParquetFile(content, buffer_size=_BUFFER_BYTES, pre_buffer=False) as file:
                    yield file
            except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
                if getattr(error, "errno", None) is not None:
                    raise  # of the disk, not of the content
                raise DataError(
                    f"{self._path} is not a Parquet file, or corrupted ({shorten(str(error))}): write it again"
                ) from None

    def _rows(self, names: Sequence[str]) -> Rows:
        distinct = list(dict.fromkeys(names))
        with self._opened() as file:
            self._require_usual_sizes(file.metadata)
            number = 1
            for batch in file.iter_batches(_BATCH_ROWS, columns=distinct, use_threads=False):
                columns = {name: self._values(batch.column(name), name, number) for name in distinct}
                yield from enumerate(map(list, zip(*(columns[name] for name in names), strict=True)), number)
                number += batch.num_rows

    def _require_usual_sizes(self, metadata: Any) -> None:
        num_bytes = sum(metadata.row_group(index).total_byte_size for index in range(metadata.num_row_groups))
        require_usual_ratio(num_bytes, self._path.stat().st_size, self._path)

    def _values(self, column: Any, name: str, first_row: int) -> list[Any]:
        try:
            values: list[Any] = column.to_pylist()
        except (ValueError, OverflowError):  # text that is not UTF-8, or a date that Python has not
            values = [self._value(cell, name, row) for row, cell in enumerate(column, first_row)]
        if column.nbytes > MAX_ROW_CHARS:
            for row, value in enumerate(values, first_row):
                if isinstance(value, str) and len(value) > MAX_ROW_CHARS:
                    raise too_long(f"{self.place(row)},")
        return values

    def _value(self, cell: Any, name: str, row: int) -> Any:
        try:
            return cell.as_py()
        except (ValueError, OverflowError) as error:
            what = (
                "text that is not UTF-8"
                if isinstance(error, UnicodeError)
                else "a value that is out of range"
            )
            raise DataError(f"{self.place(row)}: {name!r} has {what}: write the file again") from None
