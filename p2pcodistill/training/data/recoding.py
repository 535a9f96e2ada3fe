"""Replaces cells as `format.values` and `format.units` say, before anything else looks at them."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.values import LabelledValue, is_number, spelling_of, spelt, split_unit

_MAX_CHARS = 1000


class Recoding:
    """The replacements in one `column`."""

    def __init__(self, column: str, values: Mapping[str, Any], unit: str | None) -> None:
        self._column, self._unit = column, unit and _plain_unit(unit)
        self._values = {_key_of(old): new for old, new in values.items()}
        results = {_key_of(new) for new in values.values()}
        is_shift = any(_key_of(new) in self._values.keys() - {old} for old, new in self._values.items())
        self._only_results = results - self._values.keys() - {""} if is_shift else set()
        """With 1 → 0 and 2 → 1, a 0 shows that the file has the new codes already, and its 1 must not become 0."""

    def apply(self, cell: Any) -> Any:
        """What stands in place of `cell`. Raises DataError, which lacks the place, if the keys do not fit it."""
        if not isinstance(cell, str | int | float | Decimal) or cell != cell:
            return cell
        if isinstance(cell, str) and len(cell) > _MAX_CHARS:
            return cell
        for key in map(_key_of, (cell, cell.code) if isinstance(cell, LabelledValue) else (cell,)):
            if key in self._values:
                return self._values[key]
            if key in self._only_results:
                raise DataError(
                    f"{self._column!r} seems to have the new codes of task.format.values already: remove that column "
                    "from the key, or list every value"
                )
        if self._unit and isinstance(cell, str) and (parts := split_unit(cell)):
            if _plain_unit(parts[1]) != self._unit:
                raise DataError(
                    f"the number in {self._column!r} has another unit than task.format.units says: convert it"
                )
            return parts[0]
        return cell


def _plain_unit(unit: str) -> str:
    return simplified(unit).replace(" ", "")


def _key_of(value: str | float | Decimal) -> str:
    text = (
        value if isinstance(value, str) else str(value).lower() if isinstance(value, bool) else spelt(value)
    )
    plain = spelling_of(text)
    return plain.replace(" ", "") if is_number(plain.lstrip("<>=≤≥")) else plain
