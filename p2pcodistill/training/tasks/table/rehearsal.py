"""Reads a site's tables with the code of its workers, and says what they would fit, before anything has started."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.federated.sums.added_rows import AddedRows
from p2pcodistill.training.config.sums import fits_exactly
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.kept_split import KeptSplit
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.estimates import MODEL_NAMES
from p2pcodistill.training.tasks.data_summary import noted_warnings
from p2pcodistill.training.tasks.table.changes import PURPOSE, differs_in_few, refusal_of_changes, views_of
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.features import find_features
from p2pcodistill.training.tasks.table.review import gaps_of


def rehearse(site: NodeConfig, task: TableConfig, training_folder: Path) -> list[str]:
    """Lines on the exact fit of the site's `task`, if it makes one, and the warnings about its rows. Paths must be
    absolute. Raises DataError for all that the workers would refuse of this site's rows."""
    lines = []
    with noted_warnings() as warnings:
        features = find_features(task)
        if fits_exactly(site):
            assert site.sums is not None
            rows = ExactRows.of(task, features)
            next(describe_cohort(rows.rows, rows.settings, site.sums.min_rows))  # the part of the first sum
            changes = AddedRows(training_folder, PURPOSE).changes(views_of(rows.rows))
            if differs_in_few(rows.rows, changes, site.sums.min_rows):
                raise refusal_of_changes(site.sums.min_rows)
            lines = [*_describe_model(rows), *_describe_rows(rows, site)]
        else:
            load_site_rows(task, features, split=KeptSplit(is_private=site.privacy is not None))
    return [*lines, *(f"warning: {warning}" for warning in warnings)]


def _describe_model(rows: ExactRows) -> Iterator[str]:
    task, features = rows.config, rows.features
    outcome = repr(task.label_column)
    if len(task.classes) == 2:
        outcome += f" = {task.classes[1]}"
    if task.time_column:
        outcome = f"the time {task.time_column!r} until {outcome}, with a baseline hazard for each site"
    if task.exposure_column:
        outcome += f", with the offset log({task.exposure_column})"
    if task.site_intercepts:
        outcome += ", with an intercept for each site"
    yield f"fits a {MODEL_NAMES[task.chosen_family]} of {outcome}, exactly and from sums"
    if task.group_column:
        yield f"by maximum likelihood, with standard errors that are clustered by {task.group_column!r}"
    else:
        yield "by maximum likelihood, with standard errors for independent rows"
    yield f"columns of numbers: {listed(features.numbers)}; of categories: {listed([*features.categories])}"
    yield f"code of these columns, which must be the same at every site: {features.digest[:12]}"


def _describe_rows(rows: ExactRows, site: NodeConfig) -> Iterator[str]:
    task, own = rows.config, rows.rows
    counts = ""
    if task.classes:
        counts_K = [int((own.class_N == index).sum()) for index in range(len(task.classes))]
        counts = f" ({', '.join(map('{}: {:,}'.format, task.classes, counts_K, strict=True))})"
    held_out = "" if rows.held_out is None else f", {len(rows.held_out):,} held out"
    left_out = f", {rows.num_left_out:,} left out for their gaps" if rows.num_left_out else ""
    yield f"{len(own):,} rows to fit{counts}{held_out}{left_out}"
    if num_filled := int(gaps_of(own).any(axis=1).sum()):
        yield f"{num_filled:,} of them have gaps, which are filled in; task.complete_cases = true leaves such rows out"
    has_company = bool(site.peers or site.consortium)
    if has_company and site.sums is not None and len(own) < site.sums.min_rows:
        yield f"warning: with fewer than {site.sums.min_rows} rows (sums.min_rows), this site adds nothing to the fit"
