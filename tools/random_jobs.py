"""The tables of the benchmark `random_jobs`. They show what its summary holds, and nothing else."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.summary import Run, by_case_and_seed

_ARMS = {
    "reseeded": "alone, with another seed",
    "equal": "best simple server",
    "tuned": "the same, five epochs longer",
    "codistilled": "`--wait`",
    "averaged": "`--average --wait`",
    "global": "global model, `orthogonal`",
}
_HEADING = [
    "better",
    "worse",
    "worse after choosing",
    "mean change",
    "at the largest site",
    "worst change",
    "compute",
]


def table(runs: Sequence[Run], family: str) -> list[list[str]]:
    """The heading, and a row for each arm that the jobs of this family have."""
    lines = by_case_and_seed(runs, "random_jobs")
    of_arm = {arm: [line for (case, _), line in lines.items() if case == f"{family}-{arm}"] for arm in _ARMS}
    jobs = of_arm["codistilled"]
    counted = f"{len(jobs)} {family} jobs, {sum(len(line['rise']) for line in jobs)} sites"
    rows = ([words, *_figures(of_arm[arm])] for arm, words in _ARMS.items() if of_arm[arm])
    return [[counted, *_HEADING], *rows]


def _figures(lines: Sequence[Mapping[str, Any]]) -> list[str]:
    """A site that has diverged, and so has no finite error, is worse. Jobs of equal sites have no largest one."""
    sites = [
        site
        for line in lines
        for site in zip(line["rise"], line["standard_error"], line["prefers_alone"], strict=True)
    ]
    harmed = [prefers_alone for rise, error, prefers_alone in sites if not rise <= 2 * error]
    counts = (
        sum(rise < -2 * error for rise, error, _ in sites),
        len(harmed),
        harmed.count(False),
    )
    rises = [rise for rise, _, _ in sites]
    unequal = [line for line in lines if len({*line["num_rows"]}) > 1]
    of_largest = [line["rise"][line["num_rows"].index(max(line["num_rows"]))] for line in unequal]
    return [
        *(f"{each / len(sites):.0%}" for each in counts),
        *(f"{100 * each:+z.1f}" for each in (fmean(rises), fmean(of_largest), max(rises))),
        f"{fmean(work for line in lines for work in line['work']):.2f}",
    ]
