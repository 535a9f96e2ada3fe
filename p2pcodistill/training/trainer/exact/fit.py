"""What a site does in place of training by steps, if its task is a table without hidden layers and its file has `[sums]`: it
describes the pooled cohort and fits its regression exactly. Only sums leave the site."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.telemetry.training_events import (
    TaskDescribed,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.events import RowsLacking
from p2pcodistill.federated.sums.summing import Steps
from p2pcodistill.training.config.sums import is_exact
from p2pcodistill.training.data.writing import write_table
from p2pcodistill.training.regression.cohort import ODD, Cohort, describe_cohort, describe_site
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.design import ROUNDED
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.paper_table import (
    CHANGED,
    TABLE_ONE_FILE,
    TABLE_ONE_PAGE,
    write_table_one_page,
)
from p2pcodistill.training.regression.study import RegressionStudy, study
from p2pcodistill.training.regression.summing import Summing
from p2pcodistill.training.regression.table_one import table_one, without
from p2pcodistill.training.tasks.table.labels import declared_of, labels_of
from p2pcodistill.training.tasks.table.review import Review, doubts_of, review
from p2pcodistill.training.tasks.table.task import TableTask
from p2pcodistill.training.trainer.exact.earlier import keep_earlier_fit
from p2pcodistill.training.trainer.exact.ending import ExactEnding
from p2pcodistill.training.trainer.exact.history import open_history
from p2pcodistill.training.trainer.exact.summing import PrivateMembersError, Summed, SumSeries

if TYPE_CHECKING:
    from p2pcodistill.training.trainer.loop import Training

_POLL_S = 0.05
"""A fit has few sums, so it need not look for their totals often."""


class ExactFit:
    """One rank's part, on the rows and the exchange of a `training` that has not begun. `members` are all sites that train,
    with this one. Every rank computes the same, and rank 0 writes. Raises DataError for rows that the model cannot have."""

    def __init__(
        self, training: Training, members: Sequence[str], clock: Callable[[], float] = time.perf_counter
    ) -> None:
        task = training.learner.task
        assert isinstance(task, TableTask)
        self._training, self._spec = training, training.learner.spec
        self._members, self._clock = members, clock
        self._rows = task.exact_rows()
        self._declared = declared_of(self._rows)
        self._sums = self._spec.sums or SumsConfig(min_rows=1)
        self._may_change = sorted({*map(simplified, self._sums.may_change)})
        self._history = None
        if len(members) > 1:
            self._history = open_history(
                self._spec, self._rows.rows, self._sums.min_rows, writes=training.is_rank_zero
            )
        self._started_s = clock()
        self._num_sums = 0
        """Those of a fit, which count as its steps."""
        self._has_finished = False
        self._labels = Labels()

    def fit(self) -> Steps[bool]:
        """Fit the regression, and save the models. Returns False if the members train by steps instead, because all have
        `[privacy]`. Raises UserError, at all members alike if the cause is in the pooled rows."""
        spec, rows, report = self._spec, self._rows, self._training.report
        series = self._series("regression", heeds_privacy=True)
        describe = partial(self._describe, series)
        if spec.privacy is not None:
            if (exact := (yield from series.decline(describe))) and not self._has_made_steps:
                raise _mixed_privacy(spec.site, ", ".join(exact))
            return False
        question = replace(rows.question(is_shared=len(self._members) > 1), may_change=self._may_change)

        def work(own: Columns, secret: bytes) -> Summing[tuple[Cohort, Review, RegressionStudy]]:
            cohort, reviewed = yield from describe(own, secret)
            self._tell_of(cohort, has_added=len(own) > 0)
            found = yield from study(own, cohort, question)
            if found.changes:
                self._tell_of(cohort, has_added=len(own) > 0, changed=found.changes)
            return cohort, reviewed, found

        self._report_start("fits the regression exactly, from sums")
        if self._training.is_rank_zero and (kept := keep_earlier_fit(spec)):
            self._training.warn(f"the fit of an earlier release is made anew; its results are kept in {kept}")
        try:
            summed = yield from series.run(work)
        except PrivateMembersError as private:
            if not self._has_made_steps:
                raise _mixed_privacy(str(private), spec.site) from None
            self._training.warn(
                f"there is no exact fit: all train by steps because of [privacy] at {private}"
            )
            return False
        if spec.global_model is not None:
            report(
                GlobalModelJoined(
                    [name for name in self._members if name != spec.site], len(rows.rows), False
                )
            )
        self._num_sums, left_out = summed.num_sums, self._lacking(summed)
        if self._training.is_rank_zero:
            for _ in ExactEnding(self._training, rows, summed, left_out, self._labels).save():
                self._training.codistiller.has_stop_request()  # a sign of life
        cohort = summed.result[0]
        for name in sorted(cohort.grids.keys() - cohort.rounding_steps.keys()):
            self._training.warn(f"{rows.name_of(name)!r} has {ROUNDED} slightly at this site, since {ODD}")
        self._warn_of_rows(summed)
        self._has_finished = True
        return True

    def describe(self) -> Steps[bool]:
        """Only write Table 1. Returns True. Raises UserError like `fit`."""
        self._report_start("describes the pooled cohort, and trains nothing")
        series = self._series("cohort", heeds_privacy=False)
        summed = yield from series.run(partial(self._describe, series), is_repeated=True)
        cohort, reviewed = summed.result
        self._tell_of(cohort, has_added=summed.has_added)
        self._training.report(TaskDescribed([f"the cohort has {cohort.num_rows:,} rows; {reviewed.gaps}"]))
        changes = dict.fromkeys(cohort.grids, f"has {ROUNDED}, since {ODD}")
        changes |= {name: f"is withheld, since {why}" for name, why in cohort.reasons.items()}
        for name, change in changes.items():
            self._training.warn(f"{self._rows.name_of(name)!r} {change}")
        self._warn_of_rows(summed)
        self._has_finished = True
        return True

    def end(self) -> None:
        """Report the end, also if the site was stopped before."""
        self._training.report(
            TrainingEnded(self._num_sums, self._has_finished, 0.0, self._clock() - self._started_s)
        )

    def _series(self, purpose: str, *, heeds_privacy: bool) -> SumSeries:
        sums = self._training.codistiller.sums
        return SumSeries(sums, self._spec, self._members, self._rows, purpose, heeds_privacy=heeds_privacy)

    def _describe(self, series: SumSeries, own: Columns, secret: bytes) -> Summing[tuple[Cohort, Review]]:
        min_rows = self._sums.min_rows
        if len(self._members) == 1:  # nothing is disclosed, so the smallest site has a model, too
            min_rows = max(1, min(min_rows, own.num_people // 4))
        settings = [*self._rows.settings, f"sums.may_change = {self._may_change}"]
        rule = self._sums.thresholds
        history = None if series.is_stale else self._history
        cohort = yield from describe_cohort(
            own, settings, min_rows, secret, self._declared, rule, history, self._sums.tells_precision
        )
        reviewed = yield from review(own, self._rows, cohort)
        if self._training.is_rank_zero:
            here = describe_site(self._rows.rows, cohort)
            for warning in doubts_of(
                here, without(cohort, here) if len(own) else cohort, self._rows
            ).values():
                self._training.warn(warning)
        reviewed.require_alike()
        return cohort, reviewed

    def _report_start(self, what: str) -> None:
        rows = self._rows
        held_out = "" if rows.held_out is None else f", and holds out {len(rows.held_out)}"
        self._training.report(TaskDescribed([f"{what}; it has {len(rows.rows)} rows{held_out}"]))
        self._training.report(
            TrainingStarted(0, 0, len(rows.features.names), 1, "cpu", "float64", is_exact=True)
        )

    @property
    def _has_made_steps(self) -> bool:
        """Under 0.2.0, one member's `[privacy]` made all train by steps. A site that has begun to may go on."""
        return any(self._spec.training_folder.glob("step-*"))

    def _lacking(self, summed: Summed[Any]) -> dict[str, str]:
        """The members whose rows are missing though they have not left, and why."""
        known = (*summed.members, *self._spec.former.revoked, *self._spec.former.retired)
        return {name: summed.why_lacking[name] for name in self._members if name not in known}

    def _warn_of_rows(self, summed: Summed[Any]) -> None:
        """Tell whose rows are missing. This comes last, since a screen only has room for the last warnings."""
        if summed.is_from_lost_disk:
            self._training.warn(
                "the result has the rows that this site added before it lost its run folder: if they have changed "
                "since, see `p2pcodistill continue --help`"
            )
        retired = [name for name in self._spec.former.retired if name not in summed.members]
        if (lacking := RowsLacking(self._lacking(summed), retired)).members or retired:
            self._training.report(lacking)
            advice = (
                ". To sum anew, describe again, or see `p2pcodistill continue --help` for a fit: the difference of the two "
                "results then shows the totals of those rows"
            )
            self._training.warn(lacking.in_words + (advice if lacking.members else ""))

    def _tell_of(self, cohort: Cohort, *, has_added: bool, changed: Iterable[str] = ()) -> None:
        """Write Table 1. After the fit, write it again with marks on the columns that have `changed`."""
        if not self._training.is_rank_zero:
            return
        rows, config = self._rows, self._rows.config
        own = describe_site(rows.rows, cohort)
        rest = without(cohort, own) if has_added else cohort
        labels = labels_of(rows, cohort)
        marked = {name: labels.columns.get(name, name) + CHANGED for name in changed}
        self._labels = replace(labels, columns={**labels.columns, **marked})
        table = table_one(cohort, rows.rows, rest, config.label_column, config.classes, self._labels)
        folder, cells = self._spec.model_path.parent, zip(*table[1:], strict=True)
        write_table(folder / TABLE_ONE_FILE, [dict(zip(table[0], cells, strict=True))])
        write_table_one_page(table, folder / TABLE_ONE_PAGE)


def run_exactly(training: Training, spec: GroupSpec, *, only_describes: bool) -> bool:
    """On every rank of a real site: fit or describe to the end or the stop, and close the exchange. Returns False, and
    leaves it open, if the site has to train by steps. Raises UserError."""
    members = [spec.site, *dict.fromkeys(name for table in spec.teachers for name in table)]
    codistils = spec.global_model is None and (len(members) > 1 or spec.num_students > 0)
    if not only_describes and (codistils or not is_exact(spec.task, spec.sums)):
        return False
    exact, codistiller = ExactFit(training, members), training.codistiller
    steps = exact.describe() if only_describes else exact.fit()
    try:
        while not codistiller.stop_requested:
            next(steps)
            time.sleep(_POLL_S)
    except StopIteration as end:
        if not end.value:
            return False
    except BaseException:
        codistiller.close()
        raise
    exact.end()
    codistiller.close()
    return True


def _mixed_privacy(private: str, exact: str) -> ConfigError:
    return ConfigError(
        f"with [privacy], {private} cannot add to an exact fit, and with [sums], {exact} may send no weights. To train by "
        "steps, with unmasked weights, remove [sums] at all sites, or have the lead remove it from the run's file, which "
        f"all then accept anew. To fit without {private}, list it under `retired`, or have the lead revoke it"
    )
