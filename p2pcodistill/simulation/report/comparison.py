"""The arms of a scenario side by side, and the outcome of its claims: data, terminal tables, Markdown."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from p2pcodistill.cards.overview import metric_in_words
from p2pcodistill.errors import escaped
from p2pcodistill.report.columns import Column, FittedTable, markdown_table
from p2pcodistill.report.figure_words import ABSENT, byte_count, number
from p2pcodistill.report.main_metric import figure_in_words, main_metric_of
from p2pcodistill.report.reaching import Point
from p2pcodistill.simulation.report.arm_figures import ArmFigures, over_common_sites
from p2pcodistill.simulation.report.claim_config import ClaimConfig, MeasureName
from p2pcodistill.simulation.report.claims import Settled, settle, strongest
from p2pcodistill.simulation.report.verdicts import Spread, paired_differences, spread_of

_MAX_HEADING_CHARS = 24
_UNFINISHED = "* not finished: this is the newest loss, and it is not compared."
_MEASURES_LEAVE = {"calibration-error": 6, "diversity": 7, "churn": 8}


@dataclass(frozen=True, slots=True)
class ArmRow:
    """An arm over its seeds. Figures that cannot be determined are None."""

    name: str
    seeds: tuple[int, ...]
    is_finished: bool
    """If False, `final_loss` is that of the newest evaluation."""
    final_loss: Spread | None
    difference: Spread | None
    """Final loss minus the baseline's under the same seed, over the seeds that both have finished."""
    num_steps: int
    """Mean over sites and seeds."""
    seconds: float
    """Mean over seeds."""
    num_bytes: float
    """Sent by all sites together, mean over seeds."""
    num_compared_sites: int | None = None
    """The number of sites that the difference is taken over, if the baseline lacks some of this arm's; None: all."""
    data_passes: float | None = None
    """How often a site has read its data, mean over sites and seeds; None if the task does not report it."""
    accuracy: Spread | None = None
    """The share of held-out examples that a classifier gets right in the end."""
    score: Spread | None = None
    """The task's main metric in the end."""


@dataclass(frozen=True, slots=True)
class ArmComparison:
    """The arms and the claims of a scenario."""

    arms: Mapping[str, ArmFigures]
    rows: Sequence[ArmRow]
    baseline: str | None
    """What differences are to."""
    settled: Sequence[Settled]
    measured: Mapping[MeasureName, Mapping[str, Spread]]
    """For each requested measure, the figures of the arms that have one."""

    @property
    def has_unlike_seeds(self) -> bool:
        """Whether some arms ran under other seeds than the rest."""
        return len({row.seeds for row in self.rows}) > 1

    @property
    def metric(self) -> str | None:
        """The task's main metric; None if it only has a loss."""
        return _main_metric(self.arms)

    def to_record(self) -> dict[str, Any]:
        """For `summary.json`."""
        return {
            "baseline": self.baseline,
            "main_metric": self.metric,
            "arms": [asdict(row) for row in self.rows],
            "claims": [settled.to_record() for settled in self.settled],
            "measured": {
                measure: {name: asdict(figure) for name, figure in figures.items()}
                for measure, figures in self.measured.items()
            },
        }


def compare(
    arms: Mapping[str, ArmFigures],
    claims: Sequence[ClaimConfig] = (),
    *,
    baseline: str | None = None,
    num_seeds: int = 1,
    measures: Sequence[MeasureName] = (),
) -> ArmComparison:
    """Put the arms side by side, and settle `claims` whose arms have finished under `num_seeds`.

    Differences are to the arm `baseline`; by default, to the strongest of the arms that claims compare with. Each of
    `measures` is taken of every arm, as far as it has the predictions that this needs.
    """
    named = dict.fromkeys(name for claim in claims for name in claim.against)
    finished = [arms[name] for name in named if name in arms and arms[name].is_finished]
    compared = strongest(finished) if finished else None
    if baseline is not None:
        compared = arms[baseline]
    return ArmComparison(
        arms,
        [_row(arm, compared, _main_metric(arms)) for arm in arms.values()],
        compared.name if compared is not None else None,
        settle(claims, arms, num_seeds=num_seeds),
        {measure: _measure(measure, arms) for measure in measures},
    )


def _measure(measure: MeasureName, arms: Mapping[str, ArmFigures]) -> dict[str, Spread]:
    claims = [ClaimConfig(text=measure, arm=name, measure=measure) for name in arms]
    return {
        settled.claim.arm: settled.figure for settled in settle(claims, arms) if settled.figure is not None
    }


def _main_metric(arms: Mapping[str, ArmFigures]) -> str | None:
    lasts = [curve[-1] for arm in arms.values() for curve in arm.curves.values() if curve]
    return main_metric_of(name for point in lasts for name in point.metrics)


def _row(arm: ArmFigures, baseline: ArmFigures | None, metric: str | None) -> ArmRow:
    lasts = [curve[-1] for curve in arm.curves.values() if curve]
    difference = num_compared = None
    if baseline is not None and baseline is not arm and baseline.is_finished and arm.is_finished:
        ours, baseline = over_common_sites(arm, baseline)
        counts = [max(map(len, of.histories.values()), default=0) for of in (ours, arm)]
        num_compared = counts[0] if counts[0] < counts[1] else None
        theirs = baseline.final_losses
        common = {seed: loss for seed, loss in ours.final_losses.items() if seed in theirs}
        difference = _spread(paired_differences(common, {seed: theirs[seed] for seed in common}))
    num_seeds = max(1, len(lasts))
    return ArmRow(
        arm.name,
        tuple(arm.curves),
        arm.is_finished,
        _spread(arm.final_losses),
        difference,
        round(sum(point.step for point in lasts) / num_seeds),
        sum(point.seconds for point in lasts) / num_seeds,
        sum(arm.num_bytes_sent.values()) / max(1, len(arm.num_bytes_sent)),
        num_compared,
        _data_passes(lasts),
        _spread(arm.final(lambda point: point.metrics.get("accuracy", math.nan))),
        _spread(arm.final(lambda point: point.metrics.get(metric or "", math.nan))),
    )


def _data_passes(lasts: Sequence[Point]) -> float | None:
    # A parameter server reports 0: its workers read the data, and have no log.
    known = [passes for point in lasts if (passes := point.metrics.get("data_passes"))]
    return sum(known) / len(known) if known else None


def _spread(figures: Mapping[int, float]) -> Spread | None:
    try:
        return spread_of(figures.values())
    except ValueError:
        return None


# --- in words ----------------------------------------------------------------------------------------------------


def with_spread(figure: Spread | None, digits: int = 3, *, signed: bool = False) -> str:
    """Mean ± half the range over seeds; of a single seed, just its figure."""
    if figure is None:
        return ABSENT
    mean = f"{figure.mean:+z.{digits}f}" if signed else f"{figure.mean:z.{digits}f}"
    return f"{mean} ± {figure.half_range:.{digits}f}" if figure.num > 1 else mean


def _score_with_spread(metric: str, figure: Spread | None) -> str:
    if figure is None:
        return ABSENT
    return figure_in_words(metric, figure.mean, figure.half_range if figure.num > 1 else None)


def seeds_in_words(seeds: Sequence[int]) -> str:
    """Their number and their values, since a bare seed of 0 reads as no seeds."""
    return f"{len(seeds)} ({'seed' if len(seeds) == 1 else 'seeds'} {', '.join(map(str, seeds))})"


def bound_in_words(claim: ClaimConfig) -> str:
    """The bound that the figure is held against."""
    if claim.at_most is not None:
        words = f"at most {claim.at_most:g}"
    elif claim.at_least is not None:
        words = f"at least {claim.at_least:g}"
    else:
        return "measured"
    return f"{words}, every seed" if claim.beyond_spread else words


def measure_in_words(settled: Settled) -> str:
    """What was measured, and of which arm."""
    claim = settled.claim
    what = (
        claim.metric
        if claim.metric is not None and claim.measure == "metric"
        else claim.measure.replace("-", " ")
    )
    if claim.measure == "metric-difference":
        what = f"difference of {claim.metric}"
    against = f" against {settled.baseline}" if settled.baseline is not None else ""
    return f"{what} of {claim.arm}{against}"


def outcome_in_words(settled: Settled) -> str:
    """The verdict, with its reservations."""
    if settled.figure is None:
        return f"cannot be determined: {settled.why}"
    words: str = settled.verdict or "measured"
    if settled.verdict is not None and settled.figure.num == 1:
        words += " (one seed)"
    if settled.never:
        words += f"; never reached that loss under seed {', '.join(settled.never)}"
    if settled.diverged:
        words += f"; without {', '.join(settled.diverged)}, which diverged"
    return words


def claim_cells(settled: Settled) -> dict[str, str]:
    """What all views say of a claim."""
    return {
        "text": settled.claim.text,
        "source": settled.claim.source,
        "measure": measure_in_words(settled),
        "seen": with_spread(settled.figure),
        "claimed": bound_in_words(settled.claim),
        "outcome": outcome_in_words(settled),
    }


def claims_table(comparison: ArmComparison) -> Table:
    """The claims and their outcomes, for a terminal."""
    table = Table(
        box=box.SIMPLE_HEAD,
        title="What was claimed, and what was seen",
        title_justify="left",
        title_style="bold",
    )
    table.add_column("claim")
    table.add_column("seen", justify="right", no_wrap=True)
    table.add_column("claimed", justify="right")
    table.add_column("verdict")
    for of in map(claim_cells, comparison.settled):
        claim = f"{escaped(of['text'])} ({of['measure']})"
        table.add_row(*map(Text, (claim, of["seen"], of["claimed"], of["outcome"])))
    return table


def arms_table(comparison: ArmComparison, *, title: str = "Arms") -> FittedTable:
    """A row for each arm."""
    rows = comparison.rows
    columns = [Column("arm", [row.name for row in rows], is_text=True)]
    if metric := comparison.metric:
        columns.append(
            Column(metric_in_words(metric), [_score_with_spread(metric, row.score) for row in rows])
        )
    losses = [with_spread(row.final_loss) + ("" if row.is_finished else "*") for row in rows]
    columns += [
        Column("final\nheld-out loss", losses),
        Column(_minus(comparison.baseline), [_difference(row, comparison.baseline) for row in rows]),
    ]
    for measure, figures in comparison.measured.items():
        if figures and measure != "final-loss":
            cells = [with_spread(figures.get(row.name), 4) for row in rows]
            columns.append(Column(measure.replace("-", " "), cells, leaves=_MEASURES_LEAVE.get(measure)))
    if comparison.has_unlike_seeds:
        columns.append(Column("seeds", [seeds_in_words(row.seeds) for row in rows], leaves=5))
    columns += [
        Column("steps", [f"{row.num_steps:,}" for row in rows], leaves=2),
        Column("data passes", [number(row.data_passes, 2) for row in rows], leaves=1),
        Column("seconds", [f"{row.seconds:,.0f}" for row in rows], leaves=3),
        Column("sent", [byte_count(round(row.num_bytes)) for row in rows], leaves=4),
    ]
    return FittedTable(title, columns, caption="" if all(row.is_finished for row in rows) else _UNFINISHED)


def _minus(baseline: str | None) -> str:
    """The heading of the differences, over two lines if it is long."""
    if baseline is None:
        return "difference"
    if len(baseline) > _MAX_HEADING_CHARS:
        return "minus\nbaseline"
    if len(baseline) > _MAX_HEADING_CHARS // 4:
        return f"minus\n{baseline}"
    return f"minus {baseline}"


def _difference(row: ArmRow, baseline: str | None) -> str:
    if row.name == baseline:
        return "baseline"
    difference = with_spread(row.difference, signed=True)
    if row.difference is not None and row.difference.num < len(row.seeds):
        difference += f" ({row.difference.num} of {len(row.seeds)} seeds)"
    if row.num_compared_sites is not None:
        difference += f" ({row.num_compared_sites} of its sites)"
    return difference


def markdown(result: ArmComparison | FittedTable, *, heading: str, facts: Sequence[str]) -> str:
    """The result as a section of a Markdown file, so that no figures have to be copied by hand."""
    lines = [f"## {heading}", "", *[f"- {fact}" for fact in facts], ""]
    if isinstance(result, FittedTable):
        return "\n".join([*lines, result.markdown()])
    if claims := [
        (f"{of['text']} ({of['measure']})", of["source"] or ABSENT, of["seen"], of["claimed"], of["outcome"])
        for of in map(claim_cells, result.settled)
    ]:
        lines.append(markdown_table(("claim", "source", "seen", "claimed", "verdict"), claims))
    return "\n".join([*lines, arms_table(result).markdown()])
