"""Reasons to doubt the comparison of a script's runs, each in a sentence that says what to do."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from p2pcodistill.core.telemetry.state.ending import cautions_of, ending_of
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.fairness import unlike_starts
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.verdict_text import sites_in_words

_MAX_NAMED_FILES = 3
SAME_BATCHES = (
    "they read the same batches, so none knows more than the others: choose each site's data by "
    "p2pcodistill.site().number, or put {number} into the script's arguments"
)
_OVERFITTED_RATIO = 0.01


def doubts(arms: Sequence[ArmResult], baseline: str | None, written: Mapping[str, Path | None]) -> list[str]:
    """The warnings about these `arms`. `baseline` names the local-only one. The user's files in `written` changed while
    they ran, and some have an earlier copy."""
    told = []
    if shared := [name for name, copy in written.items() if copy is None]:
        told.append(
            f"Warning: files that all runs share were written meanwhile: {_some_of(shared)}. If the script saves them, its "
            "runs overwrite each other's, and may resume from them: save in p2pcodistill.site().folder."
        )
    if copied := [f"{name} (its earlier copy is {copy})" for name, copy in written.items() if copy]:
        told.append(
            f"Warning: files of yours changed meanwhile: {_some_of(copied)}. Unless you edited them, the script has "
            "overwritten them: restore them from the copies, and save in p2pcodistill.site().folder."
        )
    lone = {arm.seed: arm.sites for arm in arms if arm.name == baseline}
    ways = dict.fromkeys(arm.name for arm in arms if arm.kind != "alone")
    places: dict[str, dict[tuple[str, str], None]] = {}
    for arm in arms:
        if arm.kind == "alone":
            continue
        for site, history in arm.sites.items():
            found = [*_of_site(history), *_of_repetitions(arm, site, arms, lone.get(arm.seed, {}))]
            if site in lone.get(arm.seed, {}):
                found += _of_pair(history, lone[arm.seed][site])
            for doubt in found:
                places.setdefault(doubt, {})[site, arm.name] = None
    for doubt, where in places.items():
        sites = (
            site if all((site, way) in where for way in ways) else f"{site} ({name})" for site, name in where
        )
        names = [*dict.fromkeys(sites)]
        each = "each of " if len(names) > 1 and doubt != SAME_BATCHES else ""
        told.append(f"Warning for {each}{sites_in_words(names)}: {doubt}.")
    return told


def _of_site(history: SiteHistory) -> Iterator[str]:
    yield from ending_of(history.state).shortfalls
    yield from cautions_of(history.state)
    yield from history.state.warnings


def _of_repetitions(
    arm: ArmResult, site: str, arms: Sequence[ArmResult], lone: dict[str, SiteHistory]
) -> Iterator[str]:
    if any(_reads_like_another(site, sites) for sites in (arm.sites, lone) if site in sites):
        yield SAME_BATCHES
    runs = [other.sites[site] for other in arms if other.name == arm.name]
    if any(one.starts_like(other) for one, other in itertools.combinations(runs, 2)):
        yield (
            "different seeds began with the same weights and batch, so they count as one: seed the script with "
            "p2pcodistill.site().seed"
        )


def _reads_like_another(site: str, sites: dict[str, SiteHistory]) -> bool:
    own = sites[site]
    for other in sites.values():
        if other is own or own.start is None or other.start is None:
            continue
        if own.start.reads_like(other.start):
            return True
        # A script that never calls `loss` does not show its batches.
        if own.start.batch is None and own.losses and own.losses == other.losses:
            return True
    return False


def _of_pair(together: SiteHistory, alone: SiteHistory) -> Iterator[str]:
    if together.start and alone.start:
        yield from unlike_starts(together.start, alone.start)
    if not all(history.finished and history.evaluations for history in (together, alone)):
        return
    loss = together.evaluations[-1][1]
    best = min(each for _, each in alone.evaluations)
    if best + _OVERFITTED_RATIO * abs(best) < loss < alone.evaluations[-1][1]:
        yield "the local-only baseline overfits, and would have won with early stopping: also try fewer steps"


def _some_of(names: Sequence[str]) -> str:
    return ", ".join(names[:_MAX_NAMED_FILES]) + " and others" * (len(names) > _MAX_NAMED_FILES)
