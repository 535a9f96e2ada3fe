"""The teachers in use over each student's steps: their staleness and lag, and their fitted weights."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from p2pcodistill.core.words import named
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.html.figures import (
    FAINT_INK,
    SITE_COLOURS,
    codistilled_arms,
    new_figure,
    site_colours,
    style,
)

MAX_PANELS = 8
_MAX_POINTS = 1000


def staleness_and_lag(arms: Sequence[ArmResult]) -> Figure | None:
    """The age of the teachers in use: a panel per student, with a line (lag) and an area (staleness) per teacher.

    `arms` must include a codistilled one; with several seeds, the first is drawn. None for more than MAX_PANELS students.
    """
    arm = codistilled_arms(arms)[0]
    if len(arm.sites) > MAX_PANELS:
        return None
    with style():
        num_rows = len(arm.sites)
        figure, panels = new_figure(9.0, 1.0 + 1.55 * num_rows, num_rows=num_rows, share_axes=True)
        colours = site_colours(arms)
        # The report of a single node knows its teachers only by name.
        teachers = dict.fromkeys(n for history in arm.sites.values() for _, lags in history.lag for n in lags)
        strangers = [name for name in teachers if name not in colours]
        for index, name in enumerate(strangers, start=len(colours)):
            colours[name] = SITE_COLOURS[index % len(SITE_COLOURS)]
        for axes, (student, history) in zip(panels, arm.sites.items(), strict=True):
            drawn = _draw_ages(axes, history, colours)
            axes.set_title(
                f"{student} learns from {', '.join(drawn)}" if drawn else f"{student} had no teacher"
            )
            axes.axhline(0, color="#B0B0B0", linewidth=0.8)
            axes.set_ylabel("steps")
            axes.yaxis.set_major_locator(MaxNLocator(nbins=4, integer=True))
            axes.xaxis.set_major_locator(MaxNLocator(nbins=8, integer=True))
        panels[-1].set_xlim(0, max([history.num_steps for history in arm.sites.values()] + [1]))
        panels[-1].set_xlabel("step of the student")
        if all(
            lag >= 0 for history in arm.sites.values() for _, lags in history.lag for lag in lags.values()
        ):
            panels[-1].set_ylim(bottom=0)
        handles = [
            Line2D([], [], color=FAINT_INK, linewidth=1.3, label="lag: student's step minus teacher's"),
            Patch(color=FAINT_INK, alpha=0.45, linewidth=0, label="staleness: newest announced minus in use"),
        ]
        handles += [Line2D([], [], color=colours[name], linewidth=1.3, label=name) for name in strangers]
        figure.legend(handles=handles, loc="outside lower center", ncols=2)
        return figure


def fitted_weights(arms: Sequence[ArmResult]) -> Figure | None:
    """A panel for each of the first students of the first arm that fits its teachers' weights; None if no arm does."""
    for arm in arms:
        fitted = {
            student: history
            for student, history in arm.sites.items()
            if any(teacher.weights for teacher in history.state.learning.teachers.values())
        }
        if fitted:
            break
    else:
        return None
    with style():
        num_rows = min(len(fitted), MAX_PANELS)
        figure, panels = new_figure(9.0, 0.7 + 1.55 * num_rows, num_rows=num_rows, share_axes=True)
        colours = site_colours(arms)
        for axes, (student, history) in zip(panels, fitted.items(), strict=False):
            for name, teacher in history.state.learning.teachers.items():
                if teacher.weights:
                    steps, weights = zip(*teacher.weights, strict=True)
                    colour = colours.setdefault(name, SITE_COLOURS[len(colours) % len(SITE_COLOURS)])
                    end = max(history.num_steps, steps[-1])
                    axes.step([*steps, end], [*weights, weights[-1]], where="post", color=colour, label=name)
            axes.axhline(1, color=FAINT_INK, linewidth=0.8, linestyle=":")
            axes.set(title=f"the teachers of {named(student)}", ylabel="weight")
            axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
        panels[-1].set(xlabel="step of the student", xlim=(0, None), ylim=(-0.05, None))
        return figure


def _draw_ages(axes: Axes, history: SiteHistory, colours: dict[str, str]) -> list[str]:
    """Draw lag and staleness of every teacher that was in use. Returns the teachers."""
    teachers = list(dict.fromkeys(teacher for _, by_teacher in history.lag for teacher in by_teacher))
    alpha = 0.45 if len(teachers) == 1 else 0.2
    for teacher in teachers:
        colour = colours[teacher]
        lag = [(step, by_teacher[teacher]) for step, by_teacher in history.lag if teacher in by_teacher]
        stale = [
            (step, by_teacher[teacher]) for step, by_teacher in history.staleness if teacher in by_teacher
        ]
        axes.plot(
            *zip(*_thinned(lag), strict=True), color=colour, linewidth=1.2, label=f"lag of {named(teacher)}"
        )
        steps, heights = zip(*_thinned(stale), strict=True)
        axes.fill_between(steps, heights, step="post", color=colour, alpha=alpha, linewidth=0)
        axes.step(
            steps,
            heights,
            where="post",
            color=colour,
            alpha=alpha,
            linewidth=0.5,
            label=f"staleness of {named(teacher)}",
        )
    return teachers


def _thinned(points: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """At most some thousand points, each the highest of several. A long run has millions, and areas are saved with all."""
    size = -(-len(points) // _MAX_POINTS)
    parts = [points[start : start + size] for start in range(0, len(points), size)]
    return [(part[0][0], max(height for _, height in part)) for part in parts]
