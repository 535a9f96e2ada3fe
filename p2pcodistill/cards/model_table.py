"""The table of every model at every site, from the figures that each site has measured on its test data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from p2pcodistill.core.words import printable
from p2pcodistill.results.events import CONSENSUS, GLOBAL, LONE, MAX_FIGURES, MEMBER, OWN
from p2pcodistill.results.status import SiteMetrics, figure_in_words

TABLE_FILE = "cross-site.csv"
LINE_CHARS = 80
MAX_METRICS, MAX_ROWS = 2 * MAX_FIGURES, 300
"""Sites may name different figures and models. These limits keep the cards of a few from filling any page."""
_ORDER = (MEMBER, OWN, CONSENSUS, GLOBAL, LONE)
_NAMES = {OWN: "each site's kept model", LONE: "each site's baseline"}
_LIGHT, _DARK = (240, 246, 252), (84, 158, 214)
"""Black text can be read on both."""


@dataclass(frozen=True, slots=True)
class ModelRow:
    """One model, and its `cells` by site. In a row of the kind `own` or `lone`, each site has tested its own."""

    name: str
    kind: str
    owner: str
    digest: str
    cells: dict[str, SiteMetrics]

    def value(self, site: str, metric: str) -> float | None:
        """None if it is undefined, or not told."""
        return self.cells[site].figures.get(metric) if site in self.cells else None

    def text(self, site: str, metric: str) -> str:
        """A dash if it is not told."""
        is_told = site in self.cells and metric in self.cells[site].figures
        return figure_in_words(self.value(site, metric)) if is_told else "–"


@dataclass(frozen=True, slots=True)
class ModelTable:
    """A row for each model, and a column for each site that tells figures. All names are printable."""

    sites: tuple[str, ...]
    metrics: tuple[str, ...]
    rows: tuple[ModelRow, ...]

    @classmethod
    def of(cls, by_site: Mapping[str, Iterable[SiteMetrics]]) -> ModelTable | None:
        """None without a figure. Models of one name with different weights get a row each."""
        told = [(site, cell) for site, cells in by_site.items() for cell in cells if cell.kind in _ORDER]
        is_crossed = any(cell.kind == MEMBER for _, cell in told)
        models: dict[tuple[str, str, str], dict[str, SiteMetrics]] = {}
        for site, cell in told:
            kind, owner = (MEMBER, site) if is_crossed and cell.kind == OWN else (cell.kind, cell.owner)
            key = (
                kind,
                printable(owner) if kind == MEMBER else "",
                "" if kind in (OWN, LONE) else printable(cell.digest),
            )
            figures = {printable(name): value for name, value in cell.figures.items()}
            models.setdefault(key, {})[site] = replace(cell, figures=figures)
        places = {site: place for place, site in enumerate(by_site)}
        versions = Counter(key[:2] for key in models)
        most_tested = sorted(models, key=lambda key: -len(models[key]))[:MAX_ROWS]
        rows = []
        for key in sorted(
            most_tested, key=lambda key: (_ORDER.index(key[0]), places.get(key[1], len(places)), key)
        ):
            kind, owner, digest = key
            name = f"model of {owner}" if kind == MEMBER else _NAMES.get(kind, f"{kind} model")
            rows.append(
                ModelRow(f"{name} {digest}" if versions[kind, owner] > 1 else name, *key, models[key])
            )
        names = Counter(name for row in rows for cell in row.cells.values() for name in cell.figures)
        metrics = tuple(name for name, _ in names.most_common(MAX_METRICS))
        return cls(tuple(dict.fromkeys(site for site, _ in told)), metrics, tuple(rows)) if metrics else None

    def num_rows(self, site: str) -> str:
        """Of the site's test data: a range if its script has told different numbers."""
        counts = sorted({row.cells[site].num_rows for row in self.rows if site in row.cells})
        return "–".join(map(str, dict.fromkeys(counts[:1] + counts[-1:])))

    def shades(self, metric: str) -> dict[float, str]:
        """A colour for each value. A higher one is darker, since only the script knows whether that is better."""
        values = {
            value for row in self.rows for site in row.cells if (value := row.value(site, metric)) is not None
        }
        low, high = min(values, default=0.0), max(values, default=0.0)

        def shade(value: float) -> str:
            share = (value - low) / (high - low) if high > low else 0.0
            return "#" + bytes(round(a + share * (b - a)) for a, b in zip(_LIGHT, _DARK, strict=True)).hex()

        return {value: shade(value) for value in values}

    def lines(self) -> Iterator[str]:
        """For a terminal: a block for each metric, or several if the sites do not fit side by side."""
        for metric in self.metrics:
            names = [f"test {metric} at", *(row.name for row in self.rows), "test examples"]
            block = first = [name.ljust(max(map(len, names))) for name in names]
            for site in self.sites:
                column = [site, *(row.text(site, metric) for row in self.rows), self.num_rows(site)]
                width = 2 + max(map(len, column))
                if block is not first and len(block[0]) + width > LINE_CHARS:
                    yield from ("", *block)
                    block = first
                block = [line + text.rjust(width) for line, text in zip(block, column, strict=True)]
            yield from ("", *block)

    def brief_lines(self) -> list[str]:
        """The `lines` of the first metric, for a last screen."""
        return [*replace(self, metrics=self.metrics[:1]).lines()][1:]

    def columns(self) -> dict[str, list[Any]]:
        """For a spreadsheet: the tables of all metrics below each other, and then the numbers of test rows."""
        pairs = [(metric, row) for metric in self.metrics for row in self.rows]
        return {
            "figure": [*(metric for metric, _ in pairs), "test rows"],
            "model": [*(row.name for _, row in pairs), None],
            "digest": [*(row.digest for _, row in pairs), None],
            **{
                f"at {site}": [*(row.value(site, metric) for metric, row in pairs), self.num_rows(site)]
                for site in self.sites
            },
        }

    def as_json(self) -> list[dict[str, Any]]:
        """For programs: an entry for each row."""
        return [
            {
                "model": row.name,
                "kind": row.kind,
                "owner": row.owner or None,
                "digest": row.digest or None,
                "sites": {
                    site: {"num_rows": of.num_rows, "figures": of.figures} for site, of in row.cells.items()
                },
            }
            for row in self.rows
        ]
