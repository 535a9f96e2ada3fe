"""Reads Parquet and Feather files, a few rows of the chosen columns at a time."""

from __future__ import annotations

import warnings
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.columns import ColumnNames, shorten
from p2pcodistill.training.data.formats.base import MAX_ROW_CHARS, Rows, Table, library_for, too_long
from p2pcodistill.training.data.unpacking import opened_to_seek, require_usual_ratio

_BATCH_ROWS = 1024
_BUFFER_BYTES = 1 << 20
_FEATHER_1 = b"FEA1"
_ARROW_STREAM = b"\xff" * 4
_PANDAS_INDEX = "__index_level_"


class _ArrowTable(Table):
    """Its rows are counted from 1, since it has no header."""

    _kind: str

    def __init__(self, path: Path, format: TableFormat) -> None:
        super().__init__(path, format)
        self._path = path
        with self._opened() as content:
            schema = self._schema(content)
            names, self._factors = schema.names, _factors_in(schema)
        self._columns = ColumnNames([name for name in names if not name.startswith(_PANDAS_INDEX)])

    @abstractmethod
    def _schema(self, content: BinaryIO) -> Any:
        """Arrow's description of all columns."""

    @abstractmethod
    def _batches(self, content: BinaryIO, names: list[str]) -> Iterator[Any]:
        """Yield record batches that have these columns."""

    @contextmanager
    def _opened(self) -> Iterator[BinaryIO]:
        pa = library_for(self._path, "pyarrow")
        with opened_to_seek(self._path) as content:
            try:
                yield content
            except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
                if getattr(error, "errno", None) is not None:
                    raise  # of the disk, not of the content
                raise DataError(
                    f"{self._path} is not a {self._kind} file, or corrupted ({shorten(str(error))}): write it again"
                ) from None

    def _rows(self, names: Sequence[str]) -> Rows:
        distinct = list(dict.fromkeys(names))
        with self._opened() as content:
            number = 1
            for batch in self._batches(content, distinct):
                columns = {name: self._values(batch.column(name), name, number) for name in distinct}
                yield from enumerate(map(list, zip(*(columns[name] for name in names), strict=True)), number)
                number += batch.num_rows

    def _levels(self, name: str) -> Sequence[Any]:
        """Those of the first rows' dictionary. Parquet keeps none for numbers."""
        if name not in self._factors:
            return ()
        with self._opened() as content:
            for batch in self._batches(content, [name]):
                levels = getattr(batch.column(name), "dictionary", None)
                return () if levels is None else self._values(levels, name, 1)
        return ()

    def _values(self, column: Any, name: str, first_row: int) -> list[Any]:
        try:
            values: list[Any] = column.to_pylist()
        except ValueError, OverflowError:  # text that is not UTF-8, or a date that Python has not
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


def _factors_in(schema: Any) -> set[str]:
    """The columns that were factors in R or categoricals in pandas, which notes those of numbers beside the schema."""
    import pyarrow as pa

    names = {field.name for field in schema if pa.types.is_dictionary(field.type)}
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        columns = schema.pandas_metadata["columns"]
        names |= {column["field_name"] for column in columns if column["pandas_type"] == "categorical"}
    return names


class ParquetTable(_ArrowTable):
    """A Parquet file."""

    _kind = "Parquet"

    def _schema(self, content: BinaryIO) -> Any:
        import pyarrow.parquet as pq

        with pq.ParquetFile(content) as file:
            return file.schema_arrow

    def _batches(self, content: BinaryIO, names: list[str]) -> Iterator[Any]:
        import pyarrow.parquet as pq

        with pq.ParquetFile(content, buffer_size=_BUFFER_BYTES, pre_buffer=False) as file:
            groups = map(file.metadata.row_group, range(file.metadata.num_row_groups))
            num_bytes = sum(group.total_byte_size for group in groups)
            require_usual_ratio(num_bytes, self._path.stat().st_size, self._path)
            yield from file.iter_batches(_BATCH_ROWS, columns=names, use_threads=False)


class FeatherTable(_ArrowTable):
    """A file that `open_arrow` reads."""

    _kind = "Feather"

    def _schema(self, content: BinaryIO) -> Any:
        return open_arrow(content).schema

    def _batches(self, content: BinaryIO, names: list[str]) -> Iterator[Any]:
        return arrow_batches(open_arrow(content), self._path)


def open_arrow(content: BinaryIO) -> Any:
    """Arrow's reader for Feather of either version, or for a stream, as `datasets` saves it. Raises Arrow's errors."""
    import pyarrow as pa
    from pyarrow import feather, ipc

    mark = content.read(len(_FEATHER_1))
    content.seek(0)
    if mark == _FEATHER_1:  # which is never compressed, and can only be read whole
        with warnings.catch_warnings(action="ignore"):  # that it is deprecated
            return feather.read_table(content, use_threads=False).to_reader()
    options = ipc.IpcReadOptions(use_threads=False)
    if mark == _ARROW_STREAM:
        return ipc.open_stream(content, options=options)
    file = ipc.open_file(content, options=options)
    return pa.RecordBatchReader.from_batches(file.schema, map(file.get_batch, range(file.num_record_batches)))


def arrow_batches(reader: Any, path: Path) -> Iterator[Any]:
    """Yield the rows of `open_arrow`'s reader in checked batches. Raises Arrow's errors, and DataError for a bomb."""
    num_bytes = 0
    for batch in reader:
        batch.validate(full=True)  # the buffers are used as they are in the file
        num_bytes += batch.nbytes
        require_usual_ratio(num_bytes, path.stat().st_size, path)
        for start in range(0, batch.num_rows, _BATCH_ROWS):
            yield batch.slice(start, _BATCH_ROWS)
