"""The metric by which a report says how good a model is, and how its figures are shown."""

from __future__ import annotations

import re
from collections.abc import Iterable

from p2pcodistill.core.telemetry.state.scores import LOSS, MAIN_METRICS
from p2pcodistill.metrics.scores import show

_LOSSES = (LOSS, "bits_per_byte")
LOG_LOSS, SQUARED_ERROR = NAMED_LOSSES = "log loss", "squared error"
"""These stand in place of a unit."""
LOGGED_UNIT = "as logged"
"""That of a script's loss, which only the script knows."""
_IS_HIGHER_BETTER = (
    MAIN_METRICS
    | dict.fromkeys(("acc", "auroc", "dice", "iou", "map", "r2"), True)
    | dict.fromkeys(
        ("brier", "cer", "deviance", "ece", "err", "error", "logloss", "mae", "mape", "mse"), False
    )
    | dict.fromkeys(("bits", "bpb", "bpc", "entropy", "nll", "perplexity", "ppl", "wer"), False)
    | dict.fromkeys(("fid", "fnr", "fpr", "msle", "rmsle", "smape"), False)
)


def is_higher_better(metric: str) -> bool | None:
    """By the words of the name, so that `top1_accuracy` is a score, and `dice_loss` a loss. None if none is known."""
    words = re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z]{2})(?=[A-Z][a-z])", "_", metric).lower())
    found = [_IS_HIGHER_BETTER[word] for word in ("_".join(words), *words) if word in _IS_HIGHER_BETTER]
    return all(found) if found else None


def loss_in_words(unit: str, form: str = "loss, {}") -> str:
    """What the loss with this `unit` is called: its name, or else the unit in `form`."""
    if unit == LOGGED_UNIT:
        return "loss"
    return unit if unit in NAMED_LOSSES else form.format(unit)


def main_metric_of(names: Iterable[str]) -> str | None:
    """The main one of these metrics; None if they say no more than the loss, which reports show anyway."""
    known = set(names)
    return next((name for name in MAIN_METRICS if name in known and name not in _LOSSES), None)


def figure_in_words(metric: str, value: float, half_range: float | None = None) -> str:
    """An accuracy in per cent, and any other metric as it is; with half its range over seeds, if that is given."""
    if metric.endswith("accuracy") and not value > 1:  # a script may log it in per cent
        return f"{100 * value:.1f}%" + ("" if half_range is None else f" ± {100 * half_range:.1f}")
    return show(value) + ("" if half_range is None else f" ± {show(half_range)}")
