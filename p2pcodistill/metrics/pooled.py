"""The scores of one model on the rows of all sites, from the sum of what each makes of its own scores."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from p2pcodistill.metrics.classification import f1_score
from p2pcodistill.metrics.scores import Z_95, Estimate, Scores, proportion

_OF_ROWS = ("accuracy", "rmse", "mae", "mean_error", "log_loss", "poisson_deviance")
"""Means over rows, or their root: that of all sites follows exactly."""
_OF_SITES = (
    "auc",
    "c_index",
    "f1",
    "micro_f1",
    "precision",
    "recall",
    "loss",
    "perplexity",
    "token_accuracy",
    "r2",
)
"""These compare rows with each other, or weigh them, so they are averaged over the sites by their rows."""
_NAMES = (*_OF_ROWS, *_OF_SITES)


@dataclass(frozen=True, slots=True)
class Pooled:
    """The `metrics` on `num_rows` rows. Those `within_sites` are means of the sites' own."""

    num_rows: int
    metrics: dict[str, Estimate]
    within_sites: tuple[str, ...]


def part_of(scores: Scores, left_out: Collection[str] = (), *, has_classes: bool = True) -> list[float]:
    """A site's part of the sum, without the metrics that are `left_out`. Its length only depends on the model, and on
    whether it has the counts of each class, which `has_classes` says."""
    num_rows, part = scores.num_rows, [float(scores.num_rows)]
    for name in _NAMES:
        estimate, power = scores.metrics.get(name), 2 if name == "rmse" else 1
        if estimate is None or name in left_out or not math.isfinite(estimate.value):
            part += [0.0, 0.0, 0.0]
            continue
        low, high = (estimate.value if end is None else end for end in (estimate.low, estimate.high))
        error = (high**power - low**power) / (2 * Z_95)
        part += [num_rows, num_rows * estimate.value**power, (num_rows * error) ** 2]
    for label, row in scores.confusion.items() if has_classes else ():
        part += [row[label], sum(row.values()), sum(other[label] for other in scores.confusion.values())]
    return part


def pool(total: Sequence[float]) -> Pooled:
    """What follows from the sum of the sites' parts. Their errors add up in squares, as in a stratified sample."""
    triples = [total[start : start + 3] for start in range(1, len(total), 3)]
    num_rows, metrics = round(total[0]), {}
    for name, (count, weighted, squares) in zip(_NAMES, triples, strict=False):
        if not count:
            continue
        value, half = weighted / count, Z_95 * math.sqrt(squares) / count
        low, high = value - half, value + half
        if name == "rmse":
            value, low, high = (math.sqrt(max(0.0, each)) for each in (value, low, high))
        elif name in ("auc", "c_index", "f1", "micro_f1", "precision", "recall"):
            low, high = max(0.0, low), min(1.0, high)
        if name == "accuracy":
            metrics[name] = proportion(round(weighted), round(count))
        else:
            metrics[name] = Estimate(value, low, high, round(count))
    counted = _of_classes([[round(each) for each in triple] for triple in triples[len(_NAMES) :]], num_rows)
    within = tuple(name for name in _OF_SITES if name in metrics and name not in counted)
    return Pooled(num_rows, metrics | counted, within)


def _of_classes(counts: Sequence[Sequence[int]], num_rows: int) -> dict[str, Estimate]:
    """From the hits, the rows and the predictions of each class; see `score_classes`."""
    if not counts:
        return {}
    f1s = [
        f1_score(hits, true + predicted - 2 * hits) for hits, true, predicted in counts if true or predicted
    ]
    recalls = [hits / true for hits, true, _ in counts if true]
    metrics = {"balanced_accuracy": Estimate(sum(recalls) / len(recalls), None, None, num_rows)}
    if len(counts) > 2:
        return metrics | {"f1": Estimate(sum(each.value for each in f1s) / len(f1s), None, None, num_rows)}
    (true_negatives, negatives, _), (hits, positives, predicted) = counts
    shares = {
        "sensitivity": (hits, positives),
        "specificity": (true_negatives, negatives),
        "precision": (hits, predicted),
    }
    metrics |= {name: proportion(*share) for name, share in shares.items() if share[1]}
    return metrics | ({"f1": f1s[-1]} if positives or predicted else {})
