"""Validation loss over steps: the picture of what codistillation gains.

The line style shows the arm. If there are several arms of one kind, the first is drawn strongest, and marked.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple, TypeAlias

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from p2pcodistill.report.arms import POOLED_SITE, ArmResult, Kind
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.html.figures import (
    FAINT_INK,
    PANEL_SHARE,
    POOLED_COLOUR,
    SITE_COLOURS,
    new_figure,
    site_colours,
    style,
)
from p2pcodistill.report.html.labels import LineEnd, label_ends
from p2pcodistill.report.main_metric import loss_in_words
from p2pcodistill.report.reaching import Point, side_by_side
from p2pcodistill.report.summary import Summary

_Losses: TypeAlias = list[tuple[float, float]]
"""(step, loss); the step may be a mean."""

LINE_STYLES: dict[Kind, Any] = {"codistilled": "-", "alone": (0, (4, 2)), "pooled": (0, (1, 1.2))}
OTHER_ARM_STYLES: tuple[Any, ...] = ((0, (6, 1.5, 1, 1.5)), (0, (3, 1, 1, 1, 1, 1)), (0, (8, 1)))
"""Of the second, third, ... arm of a kind."""
ARM_WORDS: dict[Kind, str] = {"codistilled": "codistilled", "alone": "alone", "pooled": "all data pooled"}

MANY_COLOURS: dict[Kind, str] = {"codistilled": SITE_COLOURS[0], "alone": SITE_COLOURS[1]}
"""Of an arm's lines, if there are too many for a colour each."""
MAX_LABELLED_LINES = 20
_MAX_MARKED_POINTS = 3
EARLY_SHARE = 0.2
"""In this first share of a curve's steps, steep losses may be cut off at the top."""


def learning_curves(arms: Sequence[ArmResult], summary: Summary) -> Figure:
    """Validation loss over steps, for every site of every arm.

    With several seeds, a line is their mean and its band their range. A horizontal line is the lowest mean loss of the first
    lone arm, with a mark where each site of the first codistilled arm first reaches it. If there are too many lines to tell
    apart, each arm has one colour, and only its mean has a label. The steep first evaluations are cut off at the top. The
    axis extends to the last step that any site has reached.
    """
    with style():
        figure, (axes,) = new_figure(9.0, 4.9)
        lines = [line for line in _lines(arms, are_named="against_alone" in summary) if _mean([line])[0]]
        shown = [_mean([line])[0] for line in lines]
        is_crowded = len(lines) > MAX_LABELLED_LINES
        if is_crowded:
            colours = {}
            ends = _draw_many(axes, lines)
        else:
            colours = site_colours(arms)
            ends = [end for line in lines if (end := _draw_line(axes, line, colours, summary)) is not None]
        last_step = max([1, *(curve[-1][0] for curve in shown)])
        axes.set_xlim(0, last_step)
        axes.set_ylim(*_loss_range(shown))
        axes.set_xlabel("step")
        axes.set_ylabel("validation " + loss_in_words(summary["loss_unit"], "loss ({})"))
        axes.set_title("Validation loss of every site" if summary["is_compared"] else "Validation loss")
        axes.xaxis.set_major_locator(MaxNLocator(nbins=8, steps=[1, 2, 5, 10], integer=True))
        _mark_start(axes, arms, last_step)
        if "against_alone" not in summary:  # a script's sites may validate on different data
            _mark_baseline(axes, arms, summary, colours)
        label_ends(axes, ends, height_points=PANEL_SHARE * 72 * figure.get_figheight())
        return figure


def training_curve(history: SiteHistory) -> Figure:
    """The training loss of one site over steps: for a script that logs no validation loss."""
    with style():
        figure, (axes,) = new_figure(9.0, 3.9)
        axes.plot(*zip(*history.losses, strict=True), color=SITE_COLOURS[0])
        axes.set_xlim(left=0)
        axes.set_xlabel("step")
        axes.set_ylabel("loss (as logged)")
        axes.set_title("Training loss")
        return figure


def _draw_line(axes: Axes, line: _Line, colours: Mapping[str, str], summary: Summary) -> LineEnd | None:
    """Draw one site's line and band. Returns the label for its end; None if the site diverged."""
    middle, low, high = _mean([line])
    colour = POOLED_COLOUR if line.site == POOLED_SITE else colours[line.site]
    steps, name = [step for step, _ in middle], _name_of(line)
    axes.plot(
        steps,
        [loss for _, loss in middle],
        color=colour,
        linestyle=line.style,
        marker="o"
        if len(steps) <= _MAX_MARKED_POINTS
        else "",  # so few points do not show the curve between them
        linewidth=1.8 if line.is_first else 1.2,
        zorder=3,
        label=name,
    )
    if len(line.curves) > 1:
        axes.fill_between(
            steps, low, high, color=colour, alpha=0.15, linewidth=0, label=f"{name}, over seeds"
        )
    last_step, last_loss = middle[-1]
    if not math.isfinite(last_loss):
        return None
    early = "" if last_step >= summary["num_steps"] else f" at step {last_step:.0f}"
    return LineEnd(last_step, last_loss, f"{name}  {last_loss:.3f}{early}", colour)


def _name_of(line: _Line) -> str:
    return line.arm if line.site == POOLED_SITE else f"{line.site}, {line.arm}"


def _draw_many(axes: Axes, lines: Sequence[_Line]) -> list[LineEnd]:
    """Draw all lines faintly, and the mean of each arm strongly. Returns the labels of the means."""
    by_arm: dict[tuple[Kind, str], list[_Line]] = {}
    for line in lines:
        by_arm.setdefault((line.kind, line.arm), []).append(line)
    ends = []
    for (kind, arm), of_arm in by_arm.items():
        colour = MANY_COLOURS.get(kind, POOLED_COLOUR)
        for line in of_arm:
            middle, _, _ = _mean([line])
            axes.plot(
                *zip(*middle, strict=True),
                color=colour,
                linewidth=0.6,
                alpha=0.3,
                zorder=2,
                label=_name_of(line),
            )
        mean, _, _ = _mean(of_arm)
        if mean and math.isfinite(mean[-1][1]):
            axes.plot(
                *zip(*mean, strict=True),
                color=colour,
                linestyle=of_arm[0].style,
                linewidth=2.2,
                zorder=3,
                label=f"{arm}, mean",
            )
            of_sites = f", mean of {len(of_arm)} sites" if len(of_arm) > 1 else ""
            ends.append(LineEnd(*mean[-1], f"{arm}{of_sites}  {mean[-1][1]:.3f}", colour))
    return ends


class _Line(NamedTuple):
    kind: Kind
    arm: str
    """As readers know it: by its name if there are several of its kind."""
    site: str
    curves: list[list[Point]]
    """The evaluations, a curve per seed."""
    is_finished: bool
    """Under all seeds."""
    is_first: bool
    """Whether this is the first arm of its kind."""
    style: Any


def _lines(arms: Iterable[ArmResult], *, are_named: bool = False) -> list[_Line]:
    """All lines to draw. Codistilled sites come last, on top, and the first codistilled arm comes last of all.

    A single codistilled arm is labelled with its training mode, unless the arms `are_named`.
    """
    names: dict[Kind, list[str]] = {}
    curves: dict[tuple[Kind, str, str], list[list[Point]]] = {}
    unfinished: set[tuple[str, str]] = set()
    arms = list(arms)
    trained = [history for arm in arms for history in arm.sites.values() if history.has_steps]
    ends = 0, max([1, *(step for history in trained for step, _ in history.evaluations[-1:])])
    for arm in arms:
        of_kind = names.setdefault(arm.kind, [])
        if arm.name not in of_kind:
            of_kind.append(arm.name)
        for site, history in arm.sites.items():
            curve = history.evaluations
            if not history.has_steps:  # its loss is a level for the others to reach
                curve = [(step, loss) for _, loss in curve[-1:] for step in ends]
            points = [Point(step, loss, 0.0, 0, {}) for step, loss in curve]
            curves.setdefault((arm.kind, arm.name, site), []).append(points)
            if not history.reached_end:
                unfinished.add((arm.name, site))
    lines = []
    for (kind, name, site), evaluations in curves.items():
        index = names[kind].index(name)
        others = OTHER_ARM_STYLES[(index - 1) % len(OTHER_ARM_STYLES)]
        style = LINE_STYLES.get(kind, others) if index == 0 else others
        word = ARM_WORDS.get(kind, name) if len(names[kind]) == 1 else name
        if word == "codistilled":
            word = name if are_named else next(arm.way for arm in arms if arm.name == name)
        lines.append(_Line(kind, word, site, evaluations, (name, site) not in unfinished, index == 0, style))
    return sorted(lines, key=lambda line: (line.kind == "codistilled", line.is_first))


def _mean(lines: Sequence[_Line]) -> tuple[_Losses, list[float], list[float]]:
    """Mean, lowest and highest loss over `lines` and their seeds, at the same progress."""
    curves = [curve for line in lines for curve in line.curves]
    rows = [*side_by_side(curves, are_finished=all(line.is_finished for line in lines))]
    losses = [[point.loss for point in row] for row in rows]
    steps = [fmean(point.step for point in row) for row in rows]
    return [*zip(steps, map(fmean, losses), strict=True)], [*map(min, losses)], [*map(max, losses)]


def _loss_range(curves: Iterable[_Losses]) -> tuple[float, float]:
    points = [
        (loss, step >= EARLY_SHARE * curve[-1][0])
        for curve in curves
        for step, loss in curve
        if math.isfinite(loss)
    ]
    if not points:
        return 0.0, 1.0
    low = min(points)[0]
    high = max((loss for loss, is_late in points if is_late), default=max(points)[0])
    margin = 0.06 * (high - low) or 0.05
    return low - margin, high + margin


def _mark_start(axes: Axes, arms: Sequence[ArmResult], last_step: float) -> None:
    """Shade the steps before any site had a teacher: burn-in, and however long the first checkpoint took."""
    starts = [
        h.first_distilled_step
        for arm in arms
        for h in arm.sites.values()
        if h.first_distilled_step is not None
    ]
    if not starts:
        return
    has_room = min(starts) > 0.04 * last_step
    axes.axvspan(0, min(starts), color="#F0F0F0", linewidth=0, zorder=0)
    axes.annotate(
        "no distillation yet",
        (0 if has_room else min(starts), 1),  # at the left: there, curves are above the picture
        (4, -6),
        xycoords=("data", "axes fraction"),
        textcoords="offset points",
        rotation=90,
        ha="left",
        va="top",
        fontsize=9,
        color=FAINT_INK,
    )


def _mark_baseline(
    axes: Axes, arms: Sequence[ArmResult], summary: Summary, colours: Mapping[str, str]
) -> None:
    if summary["final_val_loss"]["alone"] is None or not summary["is_compared"] or not summary["has_steps"]:
        return
    compared = {figures["seed"] for figures in summary["by_seed"]}
    lines = _lines(arm for arm in arms if arm.seed in compared)
    lone, _, _ = _mean([line for line in lines if line.kind == "alone" and line.is_first])
    baseline_loss = min(loss for _, loss in lone)
    axes.axhline(baseline_loss, color=FAINT_INK, linewidth=1.0, linestyle=(0, (6, 3)), zorder=2)
    reached: dict[str, int] = {}
    for line in lines:
        mean, _, _ = _mean([line])
        crossing = next(((step, loss) for step, loss in mean if loss <= baseline_loss), None)
        if line.kind == "codistilled" and line.is_first and crossing is not None:
            if line.site in colours:
                axes.plot(
                    *crossing,
                    "o",
                    color=colours[line.site],
                    markersize=7.5,
                    mec="white",
                    zorder=5,
                    clip_on=False,
                )
            reached[line.site] = round(crossing[0])
    # Short lines, as the curves cross this level somewhere in the middle.
    text = f"local-only sites' mean,\nat best {baseline_loss:.3f}"
    if len(reached) > 2:
        first, last = min(reached.values()), max(reached.values())
        text += (
            f"\nreached at step {first}" if first == last else f"\nreached between steps\n{first} and {last}"
        )
    elif reached:
        text += "\nreached at step\n" + "\n".join(f"{step} ({site})" for site, step in reached.items())
    low, high = axes.get_ylim()
    below = baseline_loss - low > 0.2 * (high - low)
    # Early in the run every curve is far above this line, so the room around its left end is free.
    axes.annotate(
        text,
        (0, baseline_loss),
        (6, -5 if below else 5),
        xycoords=("axes fraction", "data"),
        textcoords="offset points",
        va="top" if below else "bottom",
        fontsize=9,
    )
