"""The part of a report that compares arms and settles claims: its tables and pictures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from matplotlib.figure import Figure

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.spreadsheets import Part, write_csv
from p2pcodistill.report.html.figures import save_png, to_svg, to_svgs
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


class Picture(NamedTuple):
    """A figure, and the `numbers` of its curves. Those of bars are in the table of arms."""

    figure: Figure
    numbers: Part | None = None


def draw_comparison(
    comparison: ArmComparison,
    curves: Sequence[CurveAxis],
    *,
    loss_unit: str,
    metrics: Sequence[str] = (),
    looks: Mapping[str, Look] | None = None,
    hubs: Mapping[str, str | None] | None = None,
) -> dict[str, Picture]:
    """Curves over each axis and bars of what was measured, by name. Pictures with nothing to show are left out."""
    looks = looks or looks_of_arms(list(comparison.arms))
    of_metrics: list[tuple[str | None, CurveAxis]] = [(metric, "steps") for metric in metrics]
    drawn = {}
    for metric, axis in [*of_metrics, *((None, axis) for axis in curves)]:
        if figure := loss_curves(
            comparison.arms, axis, loss_unit=loss_unit, metric=metric, looks=looks, hubs=hubs
        ):
            drawn[f"{metric or 'loss'}-over-{axis}"] = Picture(
                figure, curve_numbers(comparison.arms, axis, metric)
            )
    for measure, told in comparison.measured.items():
        if told:
            title, unit = _UNITS[measure]
            drawn[measure] = Picture(bars(told, title=title, unit=unit or loss_unit, looks=looks))
    return drawn


def save_pictures(pictures: dict[str, Picture], folder: Path) -> None:
    """Save each in `folder` as PNG and SVG, and its numbers as CSV."""
    for name, (figure, numbers) in pictures.items():
        save_png(figure, folder / f"{name}.png")
        write_whole(folder / f"{name}.svg", to_svg(figure, name).encode())
        if numbers is not None:
            write_csv(folder / f"{name}.csv", [numbers])


def comparison_section(
    comparison: ArmComparison, pictures: dict[str, Picture], *, paper: str | None = None
) -> dict[str, Any]:
    """The values for the template. `paper` says what the paper reports, and is shown above the claims."""
    return {
        "paper": paper,
        "claims": [*map(claim_cells, comparison.settled)],
        "arms": arms_table(comparison),
        "pictures": [*to_svgs({name: of.figure for name, of in pictures.items()}).values()],
    }
