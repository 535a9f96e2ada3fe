"""The part of a report that compares arms and settles claims: its tables and pictures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.report.html.figures import save_png
from p2pcodistill.report.html.plots import Plot, render_plots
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

_UNITS: dict[MeasureName, tuple[str, str]] = {
    "final-loss": ("Held-out loss in the end", ""),
    "churn": ("Churn between retrains", "mean difference of predictions"),
    "calibration-error": ("Calibration error", "ECE"),
    "diversity": ("Diversity of an arm's sites", "mean difference of predictions"),
}


def draw_curves(
    arms: Mapping[str, ArmFigures],
    curves: Sequence[tuple[str | None, CurveAxis]],
    *,
    loss_unit: str,
    looks: Mapping[str, Look] | None = None,
    hubs: Mapping[str, str | None] | None = None,
    is_virtual: bool | None = None,
    winner: str | None = None,
) -> dict[str, Plot]:
    """A plot for each metric (None: the loss) and axis in `curves` that has something to show; see `loss_curves`."""
    drawn = {}
    for metric, axis in curves:
        figure = loss_curves(
            arms,
            axis,
            loss_unit=loss_unit,
            metric=metric,
            looks=looks,
            hubs=hubs,
            is_virtual=is_virtual,
            winner=winner,
        )
        if figure:
            drawn[f"{metric or 'loss'}-over-{axis}"] = Plot(figure, curve_numbers(arms, axis, metric))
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
    wanted: list[tuple[str | None, CurveAxis]] = [(metric, "steps") for metric in metrics]
    wanted += [(None, axis) for axis in curves]
    drawn = draw_curves(
        comparison.arms, wanted, loss_unit=loss_unit, looks=looks, hubs=hubs, is_virtual=is_virtual
    )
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
