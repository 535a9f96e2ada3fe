"""The part of a report that compares arms and settles claims: its tables and pictures."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from p2pcodistill.report.html.figures import save_png
from p2pcodistill.report.html.plots import Plot, render_plots
from p2pcodistill.report.metric_order import ScriptMetric
from p2pcodistill.simulation.report.arm_figures import ArmFigures
from p2pcodistill.simulation.report.claim_config import MeasureName
from p2pcodistill.simulation.report.comparison import (
    ArmComparison,
    arms_table,
    claim_cells,
)
from p2pcodistill.simulation.report.comparison_figures import (
    CurveAxis,
    Look,
    bars,
    curve_numbers,
    looks_of_arms,
    loss_curves,
)

_MAX_STEM_CHARS = 50
_UNITS: dict[MeasureName, tuple[str, str]] = {
    "final-loss": ("Held-out loss in the end", ""),
    "churn": ("Churn between retrains", "mean difference of predictions"),
    "calibration-error": ("Calibration error", "ECE"),
    "diversity": ("Diversity of an arm's sites", "mean difference of predictions"),
}


def draw_curves(
    arms: Mapping[str, ArmFigures],
    curves: Sequence[CurveAxis],
    *,
    metric: ScriptMetric | None = None,
    loss_unit: str,
    looks: Mapping[str, Look] | None = None,
    hubs: Mapping[str, str | None] | None = None,
    is_virtual: bool | None = None,
    winner: str | None = None,
) -> dict[str, Plot]:
    """A plot of the `metric`, or the loss, for each axis in `curves` that has something to show; see `loss_curves`.

    The `arms` need the curves of that metric (see `ArmFigures.of_metric`).
    """
    name, drawn = metric.name if metric else None, {}
    stem = re.sub(r"[^\w-]+", "-", name)[:_MAX_STEM_CHARS] if name else "loss"
    if metric and stem == "loss":  # which are the files of the validation loss
        stem = "test-loss" if metric.is_test else "logged-loss"
    for axis in curves:
        figure = loss_curves(
            arms,
            axis,
            loss_unit=loss_unit,
            metric=name,
            metric_label=metric.in_words if metric else None,
            looks=looks,
            hubs=hubs,
            is_virtual=is_virtual,
            winner=winner,
        )
        if figure:
            drawn[f"{stem}-over-{axis}"] = Plot(figure, curve_numbers(arms, axis, name))
    return drawn


def draw_comparison(
    comparison: ArmComparison,
    curves: Sequence[CurveAxis],
    *,
    loss_unit: str,
    metrics: Sequence[str] = (),
    looks: Mapping[str, Look] | None = None,
    hubs: Mapping[str, str | None] | None = None,
    is_virtual: bool | None = None,
) -> dict[str, Plot]:
    """Curves over each axis and bars of what was measured, by name. Plots with nothing to show are left out."""
    looks = looks or looks_of_arms(list(comparison.arms))
    draw = partial(draw_curves, loss_unit=loss_unit, looks=looks, hubs=hubs, is_virtual=is_virtual)
    drawn: dict[str, Plot] = {}
    for metric in metrics:
        arms = {name: arm.of_metric(metric) for name, arm in comparison.arms.items()}
        drawn |= draw(arms, ["steps"], metric=ScriptMetric(metric, is_test=False))
    drawn |= draw(comparison.arms, curves)
    for measure, spreads in comparison.measured.items():
        if spreads:
            title, unit = _UNITS[measure]
            data = {
                key: [getattr(of, key) for of in spreads.values()] for key in ("mean", "lowest", "highest")
            }
            figure = bars(spreads, title=title, unit=unit or loss_unit, looks=looks)
            drawn[measure] = Plot(figure, {"arm": [*spreads], **data})
    return drawn


def comparison_section(
    comparison: ArmComparison, plots: Mapping[str, Plot], folder: Path, *, paper: str | None = None
) -> dict[str, Any]:
    """The values for the template. Saves the `plots` in `folder`, also as PNG. `paper` says what the paper reports."""
    for name, plot in plots.items():
        save_png(plot.figure, folder / f"{name}.png")
    return {
        "paper": paper,
        "claims": [*map(claim_cells, comparison.settled)],
        "arms": arms_table(comparison),
        "pictures": [*render_plots(plots, folder).values()],
    }
