"""What a study was made to find out: how the local-only baseline, the site's model and the consensus model compare."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import fmean

from p2pcodistill.cards.overview import UNTESTED, verdict_of
from p2pcodistill.consortium.study.report.results import MeanAndRange, Replicates, StudyResults
from p2pcodistill.core.words import counted, named
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT
from p2pcodistill.report.main_metric import is_higher_better
from p2pcodistill.results.status import figure_in_words

MODELS = {"lone_": "local-only baseline", "": "site's model", "consensus_": "consensus model"}
"""By the prefixes of their figures."""


@dataclass(frozen=True, slots=True)
class StudyComparison:
    """Of one `figure`, such as `test_auc`, in the `groups` of a study. Views number these from 1, as *settings*."""

    figure: str
    groups: list[Replicates]

    @classmethod
    def all_of(cls, results: StudyResults) -> list[StudyComparison]:
        """One for each test figure, the most widely told first, and one for the validation loss."""
        told: Counter[str] = Counter()
        for result in (result for group in results.groups for result in group.complete):
            told.update(
                {name: len(sites) for name, sites in result.figures.items() if {*sites.values()} != {None}}
            )
        tested = [name for name, _ in told.most_common() if name.startswith("test_")]
        return [cls(name, results.groups) for name in (*tested, "val_loss") if name in told]

    @property
    def name(self) -> str:
        """The figure in words."""
        return "validation loss" if self.figure == "val_loss" else self.figure.replace("_", " ", 1)

    @property
    def _is_higher_better(self) -> bool | None:
        return is_higher_better(self.figure.partition("_")[2])

    def _differences(self, group: Replicates, site: str) -> list[float]:
        """Of the site's model from its baseline, in the runs that have both. Empty if a figure is undefined."""
        own, lone = group.told(self.figure, site), group.told(f"lone_{self.figure}", site)
        pairs = [(own[run], lone[run]) for run in own if run in lone]
        found = [one - other for one, other in pairs if one is not None and other is not None]
        return found if len(found) == len(pairs) else []

    def _mean_difference(self, group: Replicates, site: str) -> float:
        """Cards round to four digits, which must not turn a tie into a loss."""
        mean = fmean(self._differences(group, site))
        size = max(abs(value or 0) for value in group.told(self.figure, site).values())
        return mean if abs(mean) > 2e-4 * size else 0.0

    def table(self) -> FittedTable:
        """For each setting, a row for each site and one for their mean."""
        rows: list[list[str]] = []
        ends = set()
        for number, group in enumerate(self.groups, 1):
            label = f"{number}: {group.setting}" if self.groups[1:] else group.setting
            labels = [label, f"{len(group.complete)} of {group.num_submitted}"]
            for cells in (*(self._row(group, site) for site in group.members), self._mean_row(group)):
                if cells:
                    rows.append([*labels, *cells])
                    labels = ["", ""]
            ends.add(len(rows) - 1)
        settings, runs, sites, *figures = zip(*rows, strict=True)
        worse = "lower" if self._is_higher_better is None else "worse"
        headings = [name.replace(" ", "\n") for name in MODELS.values()]
        headings += ["site's minus\nbaseline", f"runs {worse}\nthan alone"]
        columns = [
            Column("setting", settings, is_text=True, leaves=1),
            Column("complete\nruns", runs, leaves=0),
            Column("site", sites, is_text=True),
            *(Column(heading, figures[at], leaves=-at) for at, heading in enumerate(headings)),
        ]
        return FittedTable(f"Mean {self.name}", columns, ends=frozenset(ends))

    def _row(self, group: Replicates, site: str) -> list[str]:
        cells = [site if site in group.trainers else f"{site} (only tests)"]
        for prefix in MODELS:
            values = [*group.told(prefix + self.figure, site).values()]
            spread = MeanAndRange.of(values)
            few = f" ({counted(len(values), 'run')})" if len(values) < len(group.complete) else ""
            cells.append(figure_in_words(spread.mean if spread else None) + few if values else ABSENT)
        if not (differences := self._differences(group, site)):
            return [*cells, ABSENT, ABSENT]
        num_worse = sum(one > 0 if self._is_higher_better is False else one < 0 for one in differences)
        return [*cells, _signed(self._mean_difference(group, site)), f"{num_worse} of {len(differences)}"]

    def _mean_row(self, group: Replicates) -> list[str]:
        """All its cells are of the same sites and runs, or they could not be compared."""
        if len(sites := group.covered(self.figure)) < 2:
            return []
        whom = (
            f"the {len(sites)} that train" if {*sites} == {*group.trainers} else ", ".join(map(named, sites))
        )
        spreads = [group.spread(prefix + self.figure, sites) for prefix in MODELS]
        return [f"mean of {whom}", *(figure_in_words(of.mean) if of else ABSENT for of in spreads), "", ""]

    def findings(self) -> Iterator[str]:
        """Who has ended worse than alone, by this figure and by the sites' own verdicts, and of whom that is not known."""
        means: dict[str, list[float]] = {}
        verdicts: dict[str, list[bool]] = {}
        for group in self.groups:
            for site in group.trainers:
                if self.figure.startswith("test_") and self._differences(group, site):
                    means.setdefault(site, []).append(self._mean_difference(group, site))
                for card in (result.cards.get(site) for result in group.complete):
                    if card and card.gain and (verdict := verdict_of(card.gain)) != UNTESTED:
                        verdicts.setdefault(site, []).append(verdict.endswith("worse"))
        sides = {True: {"worse": -1}, False: {"worse": 1}, None: {"lower": -1, "higher": 1}}
        for word, sign in sides[self._is_higher_better].items() if means else ():
            who = [
                f"{site} (in {count} of {counted(len(of), 'setting')})"
                if self.groups[1:]
                else f"{site} ({_signed(of[0])})"
                for site, of in means.items()
                if (count := sum(sign * mean > 0 for mean in of))
            ]
            yield f"In mean {self.name}, {', '.join(who) or 'none of ' + ', '.join(means)} ended {word} than alone."
        if verdicts:
            who = [
                f"{site} (in {sum(of)} of {counted(len(of), 'run')})"
                for site, of in verdicts.items()
                if any(of)
            ]
            yield f"In validation loss, {', '.join(who) or 'none of ' + ', '.join(verdicts)} ended worse than alone."
        if unknown := sorted(
            {site for group in self.groups for site in group.trainers} - {*means, *verdicts}
        ):
            yield (
                f"No comparison with training alone has come from {', '.join(unknown)}. It takes --baseline, and "
                '"gain" in cards.fields.'
            )


def _signed(difference: float) -> str:
    if not difference:
        return "0"
    return f"{difference:+.4f}" if 0.0001 <= abs(difference) < 1 else f"{difference:+.4g}"
