"""Orders the arms of a ranking by a metric that the script tests or logs, as `simulate --metric` asks."""

from __future__ import annotations

import itertools
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.core.words import printable
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.figure_words import significant_digits
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.main_metric import is_higher_better
from p2pcodistill.report.significance import MIN_GAP_RATIO

VAL_LOSS = "val_loss"


@dataclass(frozen=True, slots=True)
class ScriptMetric:
    """A metric that a script's `test` returns, or else that it logs."""

    name: str
    is_test: bool

    @property
    def in_words(self) -> str:
        """Such as `test accuracy`."""
        words = metric_in_words(self.name)
        return f"test {words.removeprefix('test ')}" if self.is_test else words

    @property
    def is_descending(self) -> bool:
        """Whether the best arm has the highest value. An unknown name counts as a score."""
        return is_higher_better(self.name) is not False

    @property
    def direction(self) -> str:
        """The order in words."""
        return "highest first" if self.is_descending else "lowest first"

    def final(self, history: SiteHistory) -> float:
        """Its value for the site's final model, or else the last that was logged; NaN without any."""
        if self.is_test:
            return history.test_metrics.get(self.name, math.nan)
        if self.name == VAL_LOSS:
            return history.evaluations[-1][1]
        logged = history.of_metric(self.name).evaluations
        return logged[-1][1] if logged else math.nan

    def is_early(self, history: SiteHistory) -> bool:
        """Whether the `final` value is of other weights than the final ones."""
        is_logged = not self.is_test and self.name != VAL_LOSS and math.isfinite(self.final(history))
        return is_logged and self.name not in history.final_metrics


def _known(arms: Sequence[ArmResult]) -> list[ScriptMetric]:
    """The test metrics come first."""
    histories = [history for arm in arms for history in arm.sites.values()]
    tested = (name for of in histories if of.state.own_test for name in of.state.own_test.figures)
    logged = (name for of in histories for point in of.logged_points.values() for name in point.metrics)
    return [
        *(ScriptMetric(name, True) for name in dict.fromkeys(tested)),
        *(ScriptMetric(name, False) for name in dict.fromkeys((VAL_LOSS, *logged)) if name != ROWS_METRIC),
    ]


def find_metric(name: str, arms: Sequence[ArmResult]) -> ScriptMetric | None:
    """The metric of this `name`; of a test metric and a logged one, the former. The prefix `test_` or `val_` chooses."""
    known = _known(arms)
    wanted = (
        ScriptMetric(name, True),
        ScriptMetric(name, False),
        ScriptMetric(name.removeprefix("test_"), True),
        ScriptMetric(name.removeprefix("val_"), False),
    )
    return next((each for each in wanted if each in known), None)


def may_be_tested(name: str | None) -> bool:
    """Whether the metric of this `name` may be one of `test`, which then has to be called during training."""
    return name is not None and not name.startswith("val_")


def unknown_metric_line(name: str, arms: Sequence[ArmResult], resume: str) -> str:
    """Lists the names that `find_metric` knows. `resume` is the command that reports on the run again."""
    known = _known(arms)
    names = (
        f"val_{of.name}" if not of.is_test and ScriptMetric(of.name, True) in known else of.name
        for of in known
    )
    return (
        f"the script has neither tested nor logged a metric {name!r}: choose one of {', '.join(map(printable, names))}. "
        f"All runs are kept for {resume} --metric NAME"
    )


def rows_of(ranking: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The rows of all arms and of any baseline, by the chosen metric if there is one. Those that lack it come last."""
    rows = [*ranking["arms"], *filter(None, [ranking["alone"]])]
    if (metric := order_of(ranking)) is None:
        return rows
    sign = -1 if metric.is_descending else 1
    return sorted(rows, key=lambda row: math.inf if (of := row["ordered"]["mean"]) is None else sign * of)


def order_of(ranking: Mapping[str, Any]) -> ScriptMetric | None:
    """The metric that orders the table of this `ranking`."""
    return ScriptMetric(**ranking["order"]) if ranking["order"] else None


def other_order_lines(ranking: Mapping[str, Any]) -> list[str]:
    """One line if no metric was chosen, and a test metric orders two arms otherwise than their validation losses."""
    key = "gain_ratio" if ranking["alone"] else "gain_over_mean_ratio"
    gains = [(row, gain) for row in rows_of(ranking) if (gain := row.get(key, 0.0)) is not None]
    for name in () if ranking["order"] else dict.fromkeys(name for row, _ in gains for name in row["test"]):
        metric = ScriptMetric(name, True)
        sign = 1 if metric.is_descending else -1
        # Differences that the table does not show are ties.
        arms = [
            (sign * float(significant_digits(row["test"][name])), gain, row["arm"])
            for row, gain in gains
            if name in row["test"]
        ]
        arms.sort(reverse=True)
        if any(
            score > other and gain < other_gain - MIN_GAP_RATIO
            for (score, gain, _), (other, other_gain, _) in itertools.combinations(arms, 2)
        ):
            return [
                f"The {metric.in_words} orders the arms otherwise than the validation loss ({metric.direction}: "
                f"{', '.join(arm for *_, arm in arms)}). For that table, add --metric {shlex.quote(name)}."
            ]
    return []
