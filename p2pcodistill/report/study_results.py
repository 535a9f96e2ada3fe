"""The figures of a study: those of each run at each site, and their means over folds and seeds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from p2pcodistill.assembly.config.study import Value
from p2pcodistill.assembly.state import read_state
from p2pcodistill.consortium.cards.card import Card, full_card
from p2pcodistill.consortium.cards.model_table import ModelTable
from p2pcodistill.consortium.cards.notices import failure_in_words
from p2pcodistill.consortium.cards.overview import verdict_of
from p2pcodistill.consortium.study.documents import ERRORS
from p2pcodistill.consortium.study.runs import Study, StudyRun
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.core.telemetry.state.site import printable
from p2pcodistill.federated.cross_site.events import CONSENSUS, GLOBAL, LONE, OWN
from p2pcodistill.report.model_tables import Cells, mean_table

_PREFIXES = {OWN: "test", GLOBAL: "test", CONSENSUS: "consensus_test", LONE: "lone_test"}


@dataclass(frozen=True, slots=True)
class RunResult:
    """A run with the `cards` of its members. That of the site itself has all that the site knows."""

    run: StudyRun
    cards: Mapping[str, Card]
    figures: dict[str, dict[str, float | None]]
    """By name, such as `val_loss` or `test_auc`, and by site. Only sites that have finished have any."""

    @classmethod
    def read(cls, run: StudyRun, site: str) -> RunResult:
        """As `site` knows it."""
        held = dict(run.cards)
        if (events := run.folder / EVENTS_FILE).is_file():
            held[site] = full_card(read_state(events), 0)
        cards = {name: held[name] for name in run.members if name in held}
        figures: dict[str, dict[str, float | None]] = {}
        for name, card in cards.items():
            if _is_final(card, run):
                for figure, value in _figures_on(card):
                    figures.setdefault(printable(figure), {})[name] = value
        return cls(run, cards, figures)

    @property
    def outstanding(self) -> list[str]:
        """The members of a complete run whose last card has yet to arrive."""
        is_complete = self.run.state == "complete"
        return [name for name, card in self.cards.items() if is_complete and not _is_final(card, self.run)]

    def lacking(self, prefix: str) -> set[str]:
        """The members that have trained in a complete run, and tell no figure whose name begins so."""
        heard = {site for name, sites in self.figures.items() if name.startswith(prefix) for site in sites}
        idle = {name for name, card in self.cards.items() if card.progress and not card.progress.step}
        is_expected = self.run.state == "complete" and (heard or prefix == "val_")
        return {*self.run.members}.difference(heard, idle, self.outstanding) if is_expected else set()

    def mean(self, figure: str) -> float | None:
        """Over the sites that tell it, which count alike; None if the run is not complete, or a value undefined."""
        is_whole = self.run.state == "complete" and not self.outstanding
        spread = Spread.of([*self.figures.get(figure, {}).values()])
        return spread.mean if spread and is_whole else None

    @property
    def failures(self) -> dict[str, str]:
        """Why the run is incomplete, for each site at fault."""
        return {
            name: f"it has {told}"
            if why not in ERRORS.values() and (told := failure_in_words(self.cards.get(name)))
            else why
            for name, why in self.run.failures.items()
        }

    @property
    def cells(self) -> Cells:
        """What each site has tested."""
        return {name: [*card.test.cells()] for name, card in self.cards.items() if card.test}

    def as_json(self) -> dict[str, Any]:
        """For programs."""
        run, table = self.run, ModelTable.of(self.cells)
        return {
            "number": run.number,
            "name": run.name,
            "parameters": dict(run.values),
            "state": run.state,
            "members": run.members,
            "repeats": run.repeats,
            "failures": self.failures,
            "awaited": dict(run.awaited),
            "outstanding": self.outstanding,
            "figures": {name: {"mean": self.mean(name), "sites": of} for name, of in self.figures.items()},
            "verdicts": {name: verdict_of(card.gain) for name, card in self.cards.items() if card.gain},
            "scripts": {name: card.script for name, card in self.cards.items() if card.script},
            "cross_site": table.as_json() if table else [],
            "folder": str(run.folder),
        }


def _is_final(card: Card, run: StudyRun) -> bool:
    if card.progress is None:
        return run.state == "complete" and not card.is_pending
    return card.progress.state in ("finished", "baseline")


def _figures_on(card: Card) -> Iterator[tuple[str, float | None]]:
    if card.scores is not None:
        yield "val_loss", card.scores.loss
        yield f"val_{card.scores.metric}", card.scores.value
    if card.gain is not None:
        yield "lone_val_loss", card.gain.alone
    for cell in card.test.cells() if card.test else ():
        if cell.kind in _PREFIXES:
            yield from ((f"{_PREFIXES[cell.kind]}_{name}", value) for name, value in cell.figures.items())


@dataclass(frozen=True, slots=True)
class Spread:
    """The mean and the range of some values."""

    mean: float
    min: float
    max: float

    @classmethod
    def of(cls, values: Sequence[float | None]) -> Spread | None:
        """None if any is lacking: the mean of the others would pass for that of all."""
        known = [value for value in values if value is not None]
        return cls(fmean(known), min(known), max(known)) if known and len(known) == len(values) else None


@dataclass(frozen=True, slots=True)
class Replicates:
    """Runs of the same members that have these `values`, and differ only in their folds or seeds."""

    values: dict[str, Value]
    complete: list[RunResult]
    """The last complete run of each fold or seed."""
    num_submitted: int
    """How many different folds or seeds the lead has asked for, and not cancelled."""

    def spread(self, figure: str, site: str | None) -> Spread | None:
        """At `site`, or else of the means over the sites, if these are the same in all runs."""
        by_site = [result.figures.get(figure, {}) for result in self.complete]
        if site is not None:
            return Spread.of([of.get(site) for of in by_site])
        is_alike = len({frozenset(of) for of in by_site}) == 1
        return Spread.of([result.mean(figure) for result in self.complete]) if is_alike else None

    @property
    def model_table(self) -> ModelTable | None:
        """Every model at every site, as means."""
        return mean_table([result.cells for result in self.complete])

    def as_json(self) -> dict[str, Any]:
        """For programs."""
        first, table = self.complete[0], self.model_table

        def told(figure: str, site: str | None) -> dict[str, Any]:
            spread = self.spread(figure, site)
            return {name: getattr(spread, name, None) for name in ("mean", "min", "max")}

        return {
            "parameters": self.values,
            "members": first.run.members,
            "runs": [result.run.number for result in self.complete],
            "num_submitted": self.num_submitted,
            "figures": {
                name: told(name, None) | {"sites": {site: told(name, site) for site in sites}}
                for name, sites in first.figures.items()
            },
            "cross_site": table.as_json() if table else [],
        }


@dataclass(frozen=True, slots=True)
class StudyResults:
    """All runs of a `study`, and the `groups` of them that have a complete run."""

    study: Study
    runs: list[RunResult]
    groups: list[Replicates]

    @classmethod
    def of(cls, study: Study) -> StudyResults:
        """Reads the site's own figures from the folders of the runs."""
        runs = [RunResult.read(run, study.site) for run in study.runs]
        alike: dict[tuple[frozenset[tuple[str, Value]], frozenset[str]], list[RunResult]] = {}
        for result in runs:
            if result.run.state != "cancelled":
                fixed = frozenset(
                    item for item in result.run.values.items() if item[0] not in study.replicates
                )
                alike.setdefault((fixed, frozenset(result.run.members)), []).append(result)
        groups = []
        for (fixed, _), results in alike.items():
            folds = [(frozenset(of.run.values.items()), of) for of in results]
            if complete := {fold: of for fold, of in folds if of.run.state == "complete"}:
                groups.append(Replicates(dict(sorted(fixed)), [*complete.values()], len(dict(folds))))
        return cls(study, runs, groups)

    @property
    def figures(self) -> list[str]:
        """The names of all figures."""
        return [*dict.fromkeys(name for result in self.runs for name in result.figures)]

    def as_json(self) -> dict[str, Any]:
        """For programs, such as a search that submits the next run."""
        return {
            "study": self.study.name,
            "site": self.study.site,
            "is_following": self.study.is_following,
            "num_runs_left": self.study.num_left,
            "replicates": self.study.replicates,
            "runs": [result.as_json() for result in self.runs],
            "groups": [group.as_json() for group in self.groups],
        }
