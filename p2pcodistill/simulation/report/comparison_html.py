"""The part of a report that compares arms and settles claims: its tables and pictures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from p2pcodistill.report.html.figures import save_png, to_svgs
from p2pcodistill.simulation.report.claim_config import MeasureName
from p2pcodistill.simulation.report.comparison import (
    Comparison,
    arms_table,
    claim_cells,
)
from p2pcodistill.simulation.report.comparison_figures import (
    CurveAxis,
    Look,
    bars,
    looks_of_arms,
    loss_curves,
)

_UNITS: dict[MeasureName, tuple[str, str]] = {
    "final-loss": ("Held-out loss in the end", ""),
    "churn": ("Churn between retrains", "mean difference of predictions"),
    "calibration-error": ("Calibration error", "ECE"),
    "diversity": ("Diversity of an arm's sites", "mean difference of predictions"),
}


def draw_comparison(
    comparison: Comparison,
    curves: Sequence[CurveAxis],
    *,
    loss_unit: str,
    metrics: Sequence[str] = (),
    looks: Mapping[str, Look] | None = None,
) -> dict[str, Figure]:
    """Curves over each axis and bars of what was measured, by name. Pictures with nothing to show are left out."""
    looks = looks or looks_of_arms(list(comparison.arms))
    drawn = {
        f"{metric}-over-steps": loss_curves(
            comparison.arms, "steps", loss_unit=loss_unit, metric=metric, looks=looks
        )
        for metric in metrics
    } | {
        f"loss-over-{axis}": loss_curves(comparison.arms, axis, loss_unit=loss_unit, looks=looks)
        for axis in curves
    }
    for measure, told in comparison.measured.items():
        if told:
            title, unit = _UNITS[measure]
            drawn[measure] = bars(told, title=title, unit=unit or loss_unit, looks=looks)
    return {name: figure for name, figure in drawn.items() if figure is not None}


def save_pictures(pictures: dict[str, Figure], folder: Path) -> None:
    """Save each as a PNG in `folder`."""
    for name, figure in pictures.items():
        save_png(figure, folder / f"{name}.png")


def comparison_section(
    comparison: Comparison, pictures: dict[str, Figure], *, paper: str | None = None
) -> dict[str, Any]:
    """The values for the template. `paper` says what the paper reports, and is shown above the claims."""
    return {
        "paper": paper,
        "claims": [*map(claim_cells, comparison.settled)],
        "arms": arms_table(comparison),
        "pictures": [*to_svgs(pictures).values()],
    }
