"""Tracks a site's validation metrics from its events: their latest values, and the learning curve of the main metric."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.training_events import Evaluated

MAX_CURVE_POINTS = 64
LOSS = "loss"
MAIN_METRICS = {
    "accuracy": True,
    "f1": True,
    "auc": True,
    "token_accuracy": True,
    "rmse": False,
    "bits_per_byte": False,
    LOSS: False,
}
"""A task's main metric is the first of these that it has. The values say whether more is better."""
ROWS_METRIC = "num_rows"
"""The keyword of `Codistiller.log` by which a script tells the number of its validation rows."""


def figures_of(loss: float | None, metrics: Mapping[str, float | None]) -> dict[str, float]:
    """The loss and those `MAIN_METRICS` that are finite, the main one first."""
    known = {**metrics, LOSS: loss}
    return {name: value for name in MAIN_METRICS if (value := known.get(name)) is not None}


@dataclass(slots=True)
class ScoreState:
    """The metrics of a site's last evaluation, and its learning curve."""

    figures: dict[str, float] = field(default_factory=dict)
    """See `figures_of`."""
    num_rows: int | None = None
    """Of the validation data; None if the training does not report it."""
    curve: list[tuple[int, float]] = field(default_factory=list)
    """Steps and the main metric there, thinned out to `MAX_CURVE_POINTS`."""
    logged: dict[str, float] = field(default_factory=dict)
    """The latest value of each metric that a script has logged without a loss. No card has them."""
    is_outdated: bool = False
    """Whether the codistiller has measured a later loss, which does not go with these figures."""

    @property
    def metric(self) -> str | None:
        """The name of the main metric; None without a finite figure."""
        return next(iter(self.figures), None)

    def update(self, event: Evaluated) -> None:
        """Take an evaluation into account. One of an earlier step replaces all since then.

        A card needs the number of rows, and `validate` may read fewer than the script has told of. So a loss that the
        codistiller has measured only replaces figures with such a number if it continues their curve.
        """
        before, rows = self.metric, event.num_rows or int(event.metrics.get(ROWS_METRIC) or 0)
        num_rows = rows if rows > 0 else None
        continues_curve = (LOSS, num_rows) == (before, self.num_rows)
        self.is_outdated = bool(self.num_rows and not event.is_logged) and not continues_curve
        if self.is_outdated:
            return
        self.figures = figures_of(event.val_loss, event.metrics)
        if (self.metric, num_rows) != (before, self.num_rows):  # a curve is of one metric, on the same rows
            self.curve = []
        self.num_rows = num_rows
        self.curve = curve = [point for point in self.curve if point[0] < event.step]
        if self.metric is not None:
            curve.append((event.step, self.figures[self.metric]))
        if len(curve) > MAX_CURVE_POINTS:
            del curve[min(range(1, len(curve) - 1), key=lambda at: curve[at + 1][0] - curve[at - 1][0])]
