"""Decides which checkpoints of the global model are still valid, which are kept, and which one to roll back to. All
functions are pure, and lists are oldest first."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence

from p2pcodistill.federated.global_model.checkpoints.store import Checkpoint

MAX_THINNED = 32
"""The most checkpoints that a site has, besides those that it always keeps."""
MAX_LOSS_RISE = 0.1
"""A validation loss that is higher than the best by this share is far above it, unless the losses are as noisy."""
_MAX_RESIDUALS = 4.5
"""So many upper quartiles of the distances from a running median of three are about four standard deviations."""


def unabandoned(checkpoints: Sequence[Checkpoint], rollback: int, start: str | None) -> list[Checkpoint]:
    """Those that lead to the present model of a run whose last `rollback` went to the checkpoint `start`."""
    since = [each for each in checkpoints if each.manifest.position.rollback == rollback]
    tips = [*since[-1:], *(each for each in checkpoints if each.digest == start)]
    ends = [end for tip in tips for end in (tip.manifest.position, *tip.manifest.ancestors)]
    return [each for each in checkpoints if any(map(each.manifest.position.leads_to, ends))]


def always_kept(checkpoints: Sequence[Checkpoint]) -> set[str]:
    """The digests of starts and confirmed models, of the newest, of the best, and of the last before each rollback, stage
    or new member."""
    kept = [*checkpoints[-1:], *(each for each in checkpoints if each.is_pinned)]
    for one, following in itertools.pairwise(checkpoints):
        has_newcomer = following.manifest.members.keys() - one.manifest.members.keys()
        if has_newcomer or one.manifest.position[:3] != following.manifest.position[:3]:
            kept.append(one)
    kept += [min(measured, key=_loss_of) for measured in _comparable(checkpoints)]
    return {each.digest for each in kept}


def checkpoints_to_prune(checkpoints: Sequence[Checkpoint], max_bytes: float) -> list[Checkpoint]:
    """Those that have to go. Each leaves the smallest gap for its age, so gaps grow in proportion to age."""
    kept = always_kept(checkpoints)
    left = sorted(checkpoints, key=lambda each: each.time_unix_s)
    removed = []

    def gap_at(index: int) -> float:
        if not 0 < index < len(left) - 1:
            return math.inf
        before_s = left[index - 1].time_unix_s
        return (left[index + 1].time_unix_s - before_s) / (left[-1].time_unix_s - before_s or 1.0)

    while spare := [index for index, each in enumerate(left) if each.digest not in kept]:
        if len(spare) <= MAX_THINNED and sum(each.manifest.num_bytes for each in left) <= max_bytes:
            break
        removed.append(left.pop(min(spare, key=gap_at)))
    return removed


def find_loss_regression(
    checkpoints: Sequence[Checkpoint], final: str = ""
) -> tuple[Checkpoint, Checkpoint] | None:
    """The best checkpoint and the last that was measured, if the loss has been far above its best twice in a row. Once is
    enough if it is not finite, or for the run's `final` checkpoint. A later loss of the global model itself that is not
    far above that best ends the setback, however that was measured."""
    for measured in _comparable(checkpoints):
        if len(measured) > 1:
            losses = [*map(_loss_of, measured)]
            num_recent = 1 if losses[-1] == math.inf or measured[-1].digest == final else 2
            later = checkpoints[checkpoints.index(measured[-1]) + 1 :]
            recent = [*losses[-num_recent:], *(_loss_of(each) for each in later if each.notes.is_exact)]
            is_far = min(recent) > _loss_limit(losses[:-num_recent])
            return (min(measured, key=_loss_of), measured[-1]) if is_far else None
    return None


def _loss_limit(earlier: Sequence[float]) -> float:
    """The loss that is far above the best of the `earlier` ones. A running median keeps a lucky one from setting it."""
    losses = [*filter(math.isfinite, earlier)]
    medians = [statistics.median(losses[index : index + 3]) for index in range(len(losses) - 2)]
    residuals = [abs(loss - median) for loss, median in zip(losses[1:-1], medians, strict=True)]
    best = min(medians or losses, default=math.inf)
    noise = sorted(residuals)[3 * (len(residuals) - 1) // 4] if residuals else 0.0
    return best + max(MAX_LOSS_RISE * abs(best), _MAX_RESIDUALS * noise)


def _comparable(checkpoints: Sequence[Checkpoint]) -> list[list[Checkpoint]]:
    """The groups of those in the newest one's stage and history whose losses were measured alike, the exact ones first.
    A site's own weights fit its data better than the global model does, and another stage may have other data."""
    if not checkpoints:
        return []
    now = checkpoints[-1].manifest.position
    measured = [
        each
        for each in unabandoned(checkpoints, now.rollback, None)
        if each.manifest.position.stage == now.stage and each.notes.val_loss is not None
    ]
    groups = ([each for each in measured if each.notes.is_exact == is_exact] for is_exact in (True, False))
    return [group for group in groups if group]


def _loss_of(checkpoint: Checkpoint) -> float:
    loss = checkpoint.notes.val_loss
    return math.inf if loss is None or math.isnan(loss) else loss
