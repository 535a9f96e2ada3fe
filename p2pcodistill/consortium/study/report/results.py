"""The figures of a study: those of each run at each site, and their means over folds and seeds."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from p2pcodistill.assembly.state import read_state
from p2pcodistill.cards.card import Card, full_card, rounded
from p2pcodistill.cards.model_table import ModelTable
from p2pcodistill.cards.notices import failure_in_words
from p2pcodistill.cards.overview import cut_off, verdict_in_json, verdict_of
from p2pcodistill.consortium.study.config import Value, as_argument
from p2pcodistill.consortium.study.documents import ERRORS
from p2pcodistill.consortium.study.runs import Study, StudyRun
from p2pcodistill.core.runfolder import EVENTS_FILE
from p2pcodistill.core.words import printable
from p2pcodistill.report.model_tables import Cells, mean_table
from p2pcodistill.results.events import CONSENSUS, GLOBAL, LONE, OWN

_PREFIXES = {OWN: "test", GLOBAL: "test", CONSENSUS: "consensus_test", LONE: "lone_test"}


@dataclass(frozen=True, slots=True)
class RunResult:
    """A run with the `cards` of its members. That of the site itself has all that the site knows."""

    run: StudyRun
    cards: Mapping[str, Card]
    figures: dict[str, dict[str, float | None]]
    """By name, such as `val_loss` or `test_auc`, and by site. Only sites that have finished have any."""
    lost: tuple[str, ...] = ()
    """The members that seem to train, but whose nodes are dead or out of reach."""

    @classmethod
    def read(cls, run: StudyRun, study: Study) -> RunResult:
        """As the site knows it that holds this `study`."""
        held, lost = dict(run.cards), set() if study.is_following else {study.site}
        if (events := run.folder / EVENTS_FILE).is_file():
            state = read_state(events)
            held[study.site] = rounded(full_card(state, 0))
            lost = lost or cut_off(state, run.cards, time.time())
        cards = {
            name: held[name]
            for name in run.members
            if name in held and (name not in run.untested or _is_final(held[name], run))
        }
        figures: dict[str, dict[str, float | None]] = {}
        for name, card in cards.items():
            if _is_final(card, run):
                for figure, value in _figures_on(card):
                    figures.setdefault(printable(figure), {})[name] = value
        return cls(run, cards, figures, tuple(name for name in run.training if name in lost))

    @property
    def awaited(self) -> dict[str, str]:
        """The members that hold the run up, and why."""
        lost = self.lost if self.run.state == "running" else ()
        return dict.fromkeys(lost, "its node is not running, or out of reach") | dict(self.run.awaited)

    @property
    def state(self) -> str:
        """For people, to whom a run that lacks a node is not "running"."""
        return "interrupted" if self.run.state == "running" and self.lost else self.run.state

    @property
    def untested(self) -> dict[str, str]:
        """The members that only test, and whose cells have stayed empty, and why."""
        is_due = self.run.state == "complete" or (self.run.state == "incomplete" and not self.run.failures)
        return {name: why for name, why in self.run.untested.items() if is_due and name not in self.cards}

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
        return {*self.run.trainers}.difference(heard, idle, self.outstanding) if is_expected else set()

    def mean(self, figure: str, sites: Sequence[str] | None = None) -> float | None:
        """Over these `sites`, or all that tell it; None if the run is not complete, or a value is lacking or undefined."""
        is_whole = self.run.state == "complete" and {*self.outstanding} <= {*self.run.testers}
        told = self.figures.get(figure, {})
        spread = MeanAndRange.of([*(told.values() if sites is None else map(told.get, sites))])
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
            "doubts": dict(run.doubts),
            "awaited": self.awaited,
            "untested": self.untested,
            "outstanding": self.outstanding,
            "figures": {name: {"mean": self.mean(name), "sites": of} for name, of in self.figures.items()},
            "verdicts": {
                name: verdict_in_json(verdict_of(card.gain)) for name, card in self.cards.items() if card.gain
            },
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
class MeanAndRange:
    """The mean and the range of some values."""

    mean: float
    min: float
    max: float

    @classmethod
    def of(cls, values: Sequence[float | None]) -> MeanAndRange | None:
        """None if any is lacking: the mean of the others would pass for that of all."""
        known = [value for value in values if value is not None]
        return cls(fmean(known), min(known), max(known)) if known and len(known) == len(values) else None


@dataclass(frozen=True, slots=True)
class Replicates:
    """Runs in which the same members train with these `values`. They differ only in their folds or seeds."""

    values: dict[str, Value]
    complete: list[RunResult]
    """The last complete run of each fold or seed."""
    num_submitted: int
    """How many different folds or seeds the lead has asked for, and not cancelled."""
    without: tuple[str, ...]
    """The members that were left out, or train only in other runs of the study."""

    @property
    def trainers(self) -> tuple[str, ...]:
        """The members that train."""
        return self.complete[0].run.trainers

    @property
    def members(self) -> list[str]:
        """The `trainers`, and then all who only test in any of the runs."""
        return [*self.trainers, *dict.fromkeys(name for of in self.complete for name in of.run.testers)]

    @property
    def setting(self) -> str:
        """What sets these runs apart, in words."""
        words = [printable(f"{name}={as_argument(value)}") for name, value in self.values.items()]
        return " ".join([*words, *([f"without {', '.join(self.without)}"] if self.without else [])])

    def told(self, figure: str, site: str) -> dict[int, float | None]:
        """The values that `site` has told, by the numbers of the runs."""
        return {
            of.run.number: of.figures[figure][site]
            for of in self.complete
            if site in of.figures.get(figure, {})
        }

    def covered(self, figure: str) -> list[str]:
        """The sites that have told it in all runs."""
        return [site for site in self.members if len(self.told(figure, site)) == len(self.complete)]

    def spread(self, figure: str, sites: str | Sequence[str]) -> MeanAndRange | None:
        """At one site, or of the means over several."""
        if isinstance(sites, str):
            return MeanAndRange.of([result.figures.get(figure, {}).get(sites) for result in self.complete])
        return MeanAndRange.of([result.mean(figure, sites) for result in self.complete])

    @property
    def model_table(self) -> ModelTable | None:
        """Every model at every site, as means."""
        return mean_table([result.cells for result in self.complete])

    def as_json(self) -> dict[str, Any]:
        """For programs."""
        table = self.model_table

        def told(figure: str, sites: str | Sequence[str]) -> dict[str, Any]:
            spread = self.spread(figure, sites)
            return {name: getattr(spread, name, None) for name in ("mean", "min", "max")}

        return {
            "parameters": self.values,
            "members": self.members,
            "runs": [result.run.number for result in self.complete],
            "num_submitted": self.num_submitted,
            "figures": {
                name: told(name, self.covered(name))
                | {
                    "mean_of": self.covered(name),
                    "sites": {site: told(name, site) for site in self.members if self.told(name, site)},
                }
                for name in dict.fromkeys(name for result in self.complete for name in result.figures)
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
        runs = [RunResult.read(run, study) for run in study.runs]
        alike: dict[tuple[frozenset[tuple[str, Value]], frozenset[str]], list[RunResult]] = {}
        for result in runs:
            if result.run.state != "cancelled":
                fixed = frozenset(
                    item for item in result.run.values.items() if item[0] not in study.replicates
                )
                alike.setdefault((fixed, frozenset(result.run.trainers)), []).append(result)
        groups = []
        everybody = {name for _, trainers in alike for name in trainers}
        for (fixed, trainers), results in alike.items():
            folds = [(frozenset(of.run.values.items()), of) for of in results]
            if complete := {fold: of for fold, of in folds if of.run.state == "complete"}:
                left_out = set.intersection(*({*of.run.without} for of in results))
                without = tuple(sorted(everybody - trainers | left_out))
                groups.append(
                    Replicates(dict(sorted(fixed)), [*complete.values()], len(dict(folds)), without)
                )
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
            "paused_by": dict(self.study.pauses),
            "replicates": self.study.replicates,
            "runs": [result.as_json() for result in self.runs],
            "groups": [group.as_json() for group in self.groups],
        }
