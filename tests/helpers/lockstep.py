"""Sites that sum in lockstep, in one process and without masks: for the statistics in `p2pcodistill.training.regression`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from p2pcodistill.training.regression.codings import History
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.columns import Coded, Columns
from p2pcodistill.training.regression.scales import Declared
from p2pcodistill.training.regression.study import Question, RegressionStudy, study
from p2pcodistill.training.regression.summing import Part, Summing


def together(summings: Sequence[Summing[Any]], log: list[Part] | None = None) -> list[Any]:
    """The result of each site. The totals are appended to `log`."""
    total = None
    names = set[str]()
    while True:
        parts, results = [], []
        for summing in summings:
            try:
                parts.append(summing.send(None if total is None else total.copy()))
            except StopIteration as stop:
                results.append(stop.value)
        if results:
            assert not parts, "all sites end at the same sum"
            return results
        assert len({(part.name, part.values.shape) for part in parts}) == 1
        assert parts[0].name not in names, "a node would answer with the earlier total"
        names.add(parts[0].name)
        total = np.sum([part.values for part in parts], axis=0)
        if log is not None:
            log.append(Part(parts[0].name, total))


def columns_of(frame: pd.DataFrame, num_classes: int = 0) -> Columns:
    """All columns but `site` and `person`. With classes, their indices are in `y`."""
    rest = frame.drop(columns=["site", "y"] if num_classes else ["site"]).drop(
        columns="person", errors="ignore"
    )
    numbers = {name: rest[name].to_numpy(float) for name in rest.select_dtypes("number")}
    categories = {}
    for name in rest.columns.difference([*numbers]):
        index_N, names = pd.factorize(rest[name].fillna(""))
        categories[name] = Coded(index_N, list(names))
    return Columns(
        numbers,
        categories,
        frame["y"].to_numpy(int) if num_classes else np.zeros(len(frame), int),
        num_classes,
        pd.factorize(frame["person"])[0] if "person" in frame else None,
    )


def studies_of(
    frame: pd.DataFrame,
    family: str,
    *,
    log: list[Part] | None = None,
    min_rows: int = 5,
    rule: str | None = "pairs",
    declared: Mapping[str, Declared] | None = None,
    histories: Mapping[str, History] | None = None,
    tells_precision: bool = True,
    **options: Any,
) -> dict[str, RegressionStudy]:
    """What each `site` finds for the label `y`, and for Cox's model or as an exposure the column `time`."""
    num_classes = {"binomial": 2, "cox": 2, "multinomial": frame["y"].nunique()}.get(family, 0)
    sites = {str(name): columns_of(rows, num_classes) for name, rows in frame.groupby("site")}
    numbers = [name for name in next(iter(sites.values())).numbers if name not in ("y", "time")]
    time, classes = (
        "time" if family in ("cox", "poisson") and "time" in frame else None,
        [*map(str, range(num_classes))],
    )
    question = Question(
        family, numbers, "y", classes, time, **{"references": {}, "may_change": ["*"], **options}
    )

    def at(site: str, own: Columns) -> Summing[RegressionStudy]:
        history = None if histories is None else histories[site]
        cohort = yield from describe_cohort(own, [], min_rows, None, declared, rule, history, tells_precision)
        return (yield from study(own, cohort, question))

    return dict(zip(sites, together([at(*each) for each in sites.items()], log), strict=True))
