"""Measures of predictions on held-out examples.

Axes of arrays: N examples, the same ones in the same order for every model; C >= 2 classes. In a binary task, the second
class is the positive one.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

Probabilities: TypeAlias = NDArray[np.floating[Any]]
Labels: TypeAlias = NDArray[np.integer[Any]]

# Probabilities that were rounded to 0 are taken to be this (e^-28).
_LOWEST_PROBABILITY = 1e-12
# 2% apart, which is enough: the loss is flat around its minimum.
_TEMPERATURES = np.geomspace(1 / 8, 8, 211)


# --- two models --------------------------------------------------------------------------------------------------


def churn(probabilities_NC: Probabilities, others_NC: Probabilities) -> float:
    """How far apart predictions are, from 0 to 1: half the L1 distance of two distributions, mean over examples.

    With two classes, this is the mean absolute difference in the probability of the positive one, which the paper measures
    (Anil et al. 2018, Table 1); with more, it is the total variation distance. Between *independent* retrains it is churn;
    between models that taught each other, it is `diversity`. Raises ValueError for other examples or classes.
    """
    if probabilities_NC.shape != others_NC.shape or probabilities_NC.ndim != 2:
        raise ValueError(
            f"cannot compare predictions of the shapes {probabilities_NC.shape} and {others_NC.shape}"
        )
    return float(np.abs(probabilities_NC.astype(np.float64) - others_NC).sum(axis=1).mean() / 2)


def diversity(models: Sequence[Probabilities]) -> float:
    """How different the models of one codistilling group are: the mean of `churn` over all pairs.

    Codistillation draws models together, and models that are too similar teach each other nothing (Anil et al. 2018, section
    4). Raises ValueError for fewer than two models.
    """
    if len(models) < 2:
        raise ValueError("diversity needs at least two models")
    return float(np.mean([churn(first, second) for first, second in itertools.combinations(models, 2)]))


# --- one model ---------------------------------------------------------------------------------------------------


def calibrated_log_loss(probabilities_NC: Probabilities, labels_N: Labels) -> float:
    """Mean nats per example at the temperature that suits these very examples best (Guo et al. 2017, section 4.2).

    The log loss at temperature 1 is higher by what over- or underconfidence costs. NaN for a model that diverged.
    """
    if not np.isfinite(probabilities_NC).all():
        return math.nan
    logits_NC = np.log(np.maximum(probabilities_NC.astype(np.float64), _LOWEST_PROBABILITY))
    places_N = np.arange(len(labels_N))

    def loss_at(temperature: float) -> float:
        scaled_NC = logits_NC / temperature
        scaled_NC -= scaled_NC.max(axis=1, keepdims=True)
        return float(np.mean(np.log(np.exp(scaled_NC).sum(axis=1)) - scaled_NC[places_N, labels_N]))

    return min(map(loss_at, _TEMPERATURES))
