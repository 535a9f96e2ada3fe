"""Which model a site should use, and whether it has gained by taking part.

A site has up to three: the `global` one, its `own`, and a `lone` one that it has trained alone. The own model is usually the
best at home, and a site has few rows to tell. So another one has to beat it by more than noise.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping

import numpy as np

from p2pcodistill.metrics.auc import estimate_auc
from p2pcodistill.metrics.calibration import calibration_curve, calibration_error
from p2pcodistill.metrics.paired import Difference, RowLosses, paired_loss_difference
from p2pcodistill.own_model.events import ModelsCompared

GLOBAL, OWN, LONE = "global", "own", "lone"
_MAX_RANKED_CLASSES = 200


def compare_models(
    models: Mapping[str, RowLosses | float],
    *,
    loss_name: str,
    num_folds: int = 0,
    metrics: Mapping[str, Mapping[str, float]] | None = None,
    num_rows: int | None = None,
) -> ModelsCompared:
    """Choose among `models`, which has `GLOBAL` and any of `OWN` and `LONE`.

    Args:
        models: each model's losses on the same rows, or only their mean: NaN without validation data.
        loss_name: what the field calls that loss.
        num_folds: of the cross-validation that the losses come from; 0 if the rows were held out.
        metrics: further figures of each model on these rows.
        num_rows: how many rows there are, if the losses do not show that.

    Returns:
        The choice with its evidence, but without its `place`. The global model is taken in place of the own one if its loss
        is lower by a standard error (Breiman et al. 1984), and the lone one in place of both if it is better beyond chance.
    """
    losses = {name: of.mean if isinstance(of, RowLosses) else float(of) for name, of in models.items()}
    usable = [name for name in (OWN, GLOBAL, LONE) if math.isfinite(losses.get(name, math.nan))]
    differences = {}
    for first, second in itertools.combinations(usable, 2):
        one, other = models[first], models[second]
        if isinstance(one, RowLosses) and isinstance(other, RowLosses):
            differences[first, second] = paired_loss_difference(one, other, num_folds=num_folds)
        else:
            differences[first, second] = Difference(losses[first] - losses[second])
    joint = OWN if OWN in usable or (OWN in models and GLOBAL not in usable) else GLOBAL
    if (behind := differences.get((OWN, GLOBAL))) and behind.value > (behind.error or 0.0):
        joint = GLOBAL
    is_lone_better = LONE in usable and (
        joint not in usable or _is_clearly_positive(differences[joint, LONE])
    )
    rows = {name: of for name in usable if isinstance(of := models[name], RowLosses)}
    return ModelsCompared(
        loss_name,
        losses,
        recommended=LONE if is_lone_better else joint,
        joint=joint,
        num_rows=num_rows or next((len(of.losses_N) for of in rows.values()), None),
        num_folds=num_folds,
        differences={"-".join(pair): [of.value, *(of.interval or ())] for pair, of in differences.items()},
        metrics={name: {**(metrics or {}).get(name, {}), **_figures(rows.get(name))} for name in usable},
        calibration={
            name: calibration_curve(of.probabilities_NK, of.labels_N)
            for name, of in rows.items()
            if of.probabilities_NK is not None and of.labels_N is not None
        },
    )


def _is_clearly_positive(difference: Difference) -> bool:
    if difference.interval is not None:
        return difference.interval[0] > 0
    return difference.value > 3 * (difference.error or 0.0)


def _figures(rows: RowLosses | None) -> dict[str, float]:
    """What is shown beside the loss of a classifier."""
    if rows is None or rows.probabilities_NK is None or rows.labels_N is None:
        return {}
    probabilities_NK, labels_N = rows.probabilities_NK, rows.labels_N
    figures = {
        "accuracy": float(np.mean(probabilities_NK.argmax(1) == labels_N)),
        "calibration_error": calibration_error(probabilities_NK, labels_N),
    }
    if probabilities_NK.shape[1] <= _MAX_RANKED_CLASSES and (
        auc := estimate_auc(
            (scores_N, labels_N == index) for index, scores_N in enumerate(probabilities_NK.T)
        )
    ):
        figures["auc"] = auc.value
    if probabilities_NK.shape[1] == 2:
        figures |= {"mean_risk": float(probabilities_NK[:, 1].mean()), "rate": float(np.mean(labels_N == 1))}
    return figures
