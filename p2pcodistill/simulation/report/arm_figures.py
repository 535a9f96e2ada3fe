"""An arm's figures under each seed, which claims and comparisons are based on.

The curve of an arm with several sites is their mean at the same progress, so it ends with the mean of their final figures.
Sites that did not finish are left out. Seconds are those of the slowest site, bytes those that all sites sent together.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from p2pcodistill.core.runfolder import PREDICTIONS_FILE
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.reaching import Point, mean_curve, side_by_side
from p2pcodistill.simulation.report.measures import Labels, Probabilities

MAX_PREDICTIONS_BYTES = 1 << 30


@dataclass(frozen=True, slots=True)
class Predicted:
    """What one final model predicts for held-out examples, which are the same for all models of a run."""

    probabilities_NC: Probabilities
    labels_N: Labels


@dataclass(frozen=True, slots=True)
class ArmFigures:
    """One arm under all seeds."""

    name: str
    kind: str
    curves: Mapping[int, Sequence[Point]]
    """By seed."""
    predictions: Mapping[int, Mapping[str, Callable[[], Predicted]]]
    """By seed and site, for sites that left any: what reads them, as those of a whole run may not fit into memory."""
    training_losses: Mapping[int, float] = field(default_factory=dict)
    """By seed: the loss on the labels of training batches, mean over the last tenth of the steps and over sites; NaN if
    there is none."""
    is_finished: bool = True
    """If False, no seed has finished yet, and the last points cannot be compared."""
    histories: Mapping[int, Mapping[str, SiteHistory]] = field(default_factory=dict)
    """By seed and site: what all other figures are computed from. Sites that did not finish are left out, unless none
    did."""
    num_bytes_sent: Mapping[int, int] = field(default_factory=dict)
    """By seed: what these sites have sent in all, also after their last evaluation."""

    def final(self, of: Callable[[Point], float]) -> dict[int, float]:
        """A figure of the last point, by seed; NaN for a seed without points."""
        return {seed: of(curve[-1]) if curve else math.nan for seed, curve in self.curves.items()}

    @property
    def final_losses(self) -> dict[int, float]:
        """Held-out losses of the last points, by seed."""
        return self.final(lambda point: point.loss)

    def of_sites(self, names: Mapping[int, Collection[str]]) -> ArmFigures:
        """The same figures over only the sites named for each seed; seconds and bytes remain those of all sites."""
        histories = {
            seed: {name: history for name, history in of.items() if name in names[seed]}
            for seed, of in self.histories.items()
            if seed in names
        }
        return replace(
            self,
            curves={seed: self._curve_of(seed, list(of.values())) for seed, of in histories.items()},
            predictions={
                seed: {name: predicted for name, predicted in of.items() if name in names[seed]}
                for seed, of in self.predictions.items()
                if seed in names
            },
            training_losses={seed: _training_loss(list(of.values())) for seed, of in histories.items()},
            histories=histories,
        )

    def of_metric(self, name: str, *, is_test: bool = False) -> ArmFigures:
        """The same with a point wherever this metric was measured, with or without a loss."""
        curves = {
            seed: mean_curve(
                [history.of_metric(name, is_test=is_test) for history in of.values()],
                is_joint=self.kind == "codistilled",
            )
            for seed, of in self.histories.items()
        }
        return replace(self, curves=curves or self.curves)

    def without_startup(self) -> ArmFigures:
        """The same with seconds from the first step. Real nodes take long, and unequally long, to start."""
        curves = {}
        for seed, curve in self.curves.items():
            start_s = max(history.training_start_s for history in self.histories[seed].values())
            curves[seed] = [replace(point, seconds=max(0.0, point.seconds - start_s)) for point in curve]
        return replace(self, curves=curves)

    def _curve_of(self, seed: int, histories: Sequence[SiteHistory]) -> list[Point]:
        curves = mean_curve(histories, is_joint=self.kind == "codistilled"), self.curves[seed]
        return [
            replace(own, seconds=whole.seconds, num_bytes=whole.num_bytes)
            for own, whole in side_by_side(curves, are_finished=self.is_finished)
        ]


def over_common_sites(arm: ArmFigures, *others: ArmFigures) -> list[ArmFigures]:
    """`arm` and the others, each reduced to the sites that all of them have.

    Arms that share no site with `arm`, such as a pooled one, stay as they are, and so do all if one has no histories. A
    two-phase student belongs to the first site, so if there is one, all are reduced to that.
    """
    if not all(of.histories for of in (arm, *others)):
        return [arm, *others]
    if any(of.kind == "two-phase" for of in (arm, *others)):
        return [
            of.of_sites({seed: list(sites)[:1] for seed, sites in of.histories.items()})
            for of in (arm, *others)
        ]
    names = _names_of(arm)
    related = [other for other in others if names & _names_of(other)]
    common = {
        seed: set.intersection(set(of), *(set(o.histories[seed]) for o in related if seed in o.histories))
        for seed, of in arm.histories.items()
    }
    if not related or not all(common.values()):
        return [arm, *others]
    return [
        arm.of_sites(common),
        *(other.of_sites(common) if other in related else other for other in others),
    ]


def _names_of(arm: ArmFigures) -> set[str]:
    return {name for of in arm.histories.values() for name in of}


def arm_figures(
    results: Sequence[ArmResult], folders: Mapping[tuple[str, int], Path]
) -> dict[str, ArmFigures]:
    """The figures of each arm, by name, in the order of `results`.

    If an arm has finished under some seeds, its unfinished ones are left out. `folders` maps (arm, seed) to the folder in
    which each site has left its predictions, in a subfolder of its name.
    """
    figures: dict[str, ArmFigures] = {}
    for name in dict.fromkeys(result.name for result in results):
        started = [result for result in results if result.name == name]
        own = [result for result in started if result.is_finished] or started
        sites = {result.seed: _finished_sites(result) for result in own}
        is_joint = own[0].kind == "codistilled" and own[0].num_sites >= len(
            own[0].sites
        )  # not separate pairs
        figures[name] = ArmFigures(
            name,
            own[0].kind,
            {seed: mean_curve(list(of.values()), is_joint=is_joint) for seed, of in sites.items()},
            {result.seed: _predictions(result, folders.get((name, result.seed))) for result in own},
            {seed: _training_loss(list(of.values())) for seed, of in sites.items()},
            own[0].is_finished,
            sites,
            {seed: sum(history.num_bytes_sent for history in of.values()) for seed, of in sites.items()},
        )
    return figures


def _finished_sites(result: ArmResult) -> Mapping[str, SiteHistory]:
    """The sites that finished, or all if none did. A site lost to a fault would cut the mean curve short."""
    finished = {name: history for name, history in result.sites.items() if history.reached_end}
    return finished or result.sites


def _training_loss(histories: Sequence[SiteHistory]) -> float:
    means = []
    for history in histories:
        late = [loss for step, loss in history.losses if step > 0.9 * history.num_steps]
        means.append(math.fsum(late) / len(late) if late else math.nan)
    return math.fsum(means) / len(means)


def _predictions(result: ArmResult, folder: Path | None) -> dict[str, Callable[[], Predicted]]:
    if folder is None:
        return {}
    paths = {site: folder / site / PREDICTIONS_FILE for site in result.sites}
    return {site: partial(read_predictions, path) for site, path in paths.items() if path.exists()}


def read_predictions(path: Path) -> Predicted:
    """The predictions that a site has left in `path`. Raises ValueError if the file holds anything else."""
    from safetensors import SafetensorError
    from safetensors.numpy import load

    if path.stat().st_size > MAX_PREDICTIONS_BYTES:
        raise ValueError(f"{path} is too large for predictions")
    try:
        arrays = load(path.read_bytes())
        probabilities_NC, labels_N = arrays["probabilities_NC"], arrays["labels_N"]
    except (SafetensorError, KeyError) as error:
        raise ValueError(f"{path} holds no predictions: {error}") from None
    if probabilities_NC.ndim != 2 or labels_N.shape != probabilities_NC.shape[:1]:
        raise ValueError(f"{path}: predictions and labels do not match in shape")
    return Predicted(probabilities_NC.astype(np.float64), labels_N.astype(np.int64))
