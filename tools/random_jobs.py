"""The table of the benchmark `random_jobs`. It shows what its summary holds, and nothing else."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.summary import Run, by_case_and_seed

_ARMS = {
    "reseeded": "alone, with another seed",
    "tuned": "best simple server",
    "codistilled": "`--wait`",
    "averaged": "`--average --wait`",
}
_HEADING = ["arm", "sites", "better", "worse", "worse after choosing", "mean change", "worst change"]


def table(runs: Sequence[Run]) -> list[list[str]]:
    """The heading, and a row for each arm of the `short` jobs."""
    lines = by_case_and_seed(runs, "random_jobs")
    of_arm = {arm: [line for (case, _), line in lines.items() if case == f"short-{arm}"] for arm in _ARMS}
    return [_HEADING, *([words, *_figures(of_arm[arm])] for arm, words in _ARMS.items())]


def _figures(lines: Sequence[Mapping[str, Any]]) -> list[str]:
    """A site that has diverged, and so has no finite error, is worse."""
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
    rises = [100 * rise for rise, _, _ in sites]
    return [
        str(len(sites)),
        *(f"{each} ({each / len(sites):.0%})" for each in counts),
        f"{fmean(rises):+z.1f}",
        f"{max(rises):+z.1f}",
    ]
