"""Keeps the `regression.codings` of a site in its training folder."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

from pydantic import ValidationError

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.strict import StrictModel, parse_model
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.errors import DataError
from p2pcodistill.federated.sums.added_rows import AddedRows
from p2pcodistill.training.regression.codings import CategoryCoding, Coding, History, NumberCoding, id_of
from p2pcodistill.training.regression.cohort import JOINER, OTHER
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.design import Design
from p2pcodistill.training.regression.tally import hashed
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.table.changes import PURPOSE, views_of
from p2pcodistill.training.tasks.table.exact_model import REGRESSION_FILE, is_of_earlier_release

CODINGS_FILE = "codings.json"


class _Stored(StrictModel):
    version: Literal[1] = 1
    codings: tuple[Coding, ...]


def open_history(spec: GroupSpec, rows: Columns, min_rows: int, *, writes: bool) -> History:
    """That of a site which now has these `rows`. Before 0.5.0, only the saved model says what was summed.

    Raises UserError if a file is damaged, and OSError.
    """
    path = spec.training_folder / CODINGS_FILE
    model = spec.model_path.with_suffix("")

    def keep(codings: Sequence[Coding]) -> None:
        if writes:
            write_durably(path, _Stored(codings=(*codings,)).model_dump_json().encode() + b"\n")

    if path.exists():
        try:
            return History(_Stored.model_validate_json(path.read_bytes()).codings, keep)
        except ValidationError:
            raise DataError(
                f"{path} is damaged, or of a newer release: restore it, or delete it if no site's rows or [sums] have "
                "changed since the first sum"
            ) from None
    codings: list[Coding] = []
    if is_of_earlier_release(model) and (model / GLOBAL_MODEL_FILE).exists():
        changes = AddedRows(spec.training_folder, PURPOSE).changes(views_of(rows))
        if not changes or any(0 in change.values() for change in changes):
            design = parse_model(
                Design, read_json(model / REGRESSION_FILE).get("design", {}), source=str(model)
            )
            codings += _codings_in(design, len(rows), min_rows)
        keep(codings)
    return History(codings, keep)


def _codings_in(design: Design, num_rows: int, min_rows: int) -> Iterator[Coding]:
    for column, scale in design.numbers.items():
        fill = scale.fill
        if fill is None and not scale.gap_share:
            fill = scale.mean
        if scale.deviation:
            yield NumberCoding(
                column=column, num_rows=num_rows, is_term=True, codes=design.codes.get(column), fill=fill
            )
    for column in design.categories:
        places = design.places_by_name(column)
        rest = places.pop(OTHER, -1)
        groups = {id_of(hashed(name)): place for name, place in places.items() if JOINER not in name}
        yield CategoryCoding(column=column, num_rows=num_rows, min_rows=min_rows, groups=groups, rest=rest)
