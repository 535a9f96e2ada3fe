"""Caches the student's and teachers' predictions on some batches, from which the loss of any ensemble of them can be
computed.

Axes of tensors: P positions, C classes, T temperatures.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.criterion import Criterion, have_labels, label_losses
from p2pcodistill.core.losses.head_logits import gather_like, materialize
from p2pcodistill.core.losses.mixture import MAX_KEPT_BYTES, mix
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.validation.temperature import TEMPERATURES, TemperatureSearch, tempered_losses

ROUNDING = 1e-3
"""Two losses count as the same if their relative difference is below this. It is small, because class weights may change
a loss by very little."""


def count_positions(outputs: OutputSpec, logits: Tensor) -> int:
    """Return the number of predictions in a batch: its examples, or their tokens or pixels."""
    return max(len(logits), outputs.positions(logits).numel())


def mean_of_ranks(ranks: Ranks, total: float, count: float = 1) -> float:
    """Return the sum of `total` over the ranks, divided by the sum of `count`. It is NaN if both sums are 0."""
    sums = torch.tensor([total, count], dtype=torch.float64, device="cpu")
    ranks.all_reduce(sums)
    return float(sums[0] / sums[1])


class LabelLoss:
    """Accumulates the default loss over batches. Each batch is stored as the result of `sums`."""

    def __init__(self, batches: Iterable[Tensor] = ()) -> None:
        self._batches = [*batches]

    @staticmethod
    @torch.no_grad()
    def sums(outputs: OutputSpec, logits: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of a batch's losses and their number, without synchronising with the device. The entropy of soft
        labels, as from mixup or label smoothing, is subtracted."""
        count = outputs.count(logits, labels) if outputs.are_classes else (~labels.isnan()).sum().float()
        total = outputs.label_loss(logits, labels) * count
        if outputs.are_classes and labels.is_floating_point():
            total = total - torch.special.entr(labels).sum()
        return torch.stack([total, count])

    def add(self, outputs: OutputSpec, logits: Tensor, labels: Tensor) -> None:
        """Count a batch."""
        self._batches.append(self.sums(outputs, logits, labels))

    def mean(self, ranks: Ranks) -> float:
        """Return the mean loss over the batches with a finite loss on all ranks, or NaN if there are none. All ranks have
        to call this."""
        finite = [each for each in map(Tensor.tolist, self._batches) if math.isfinite(each[0])]
        return mean_of_ranks(ranks, sum(total for total, _ in finite), sum(count for _, count in finite))


class _Predicted(NamedTuple):
    """The cached predictions on one batch. `loss_of` takes the student's tensor, pairs of a teacher's tensor and its
    odds, and a temperature."""

    own: Tensor
    theirs: dict[str, Tensor]
    loss_of: Callable[[Tensor, list[tuple[Tensor, float]], float], Tensor]
    student_loss: Tensor
    num_labels: Tensor | int
    num_positions: int


class CachedPredictions:
    """The predictions on one rank's batches, up to `MAX_KEPT_BYTES`. Without a `criterion`, the default loss of the
    `outputs` is used."""

    def __init__(
        self, outputs: OutputSpec, criterion: Criterion | None, ranks: Ranks, shift_C: Tensor | None = None
    ) -> None:
        self._outputs, self._criterion, self._ranks = outputs, criterion, ranks
        self._batches: list[_Predicted] = []
        self._entropies: list[Tensor] = []
        self._uses_criterion = False
        self._label_loss = LabelLoss()
        self._search = TemperatureSearch()
        self.shift_C = shift_C
        """The logit adjustment that is added before the cross-entropy is computed. See `label_shift`."""

    @property
    def num_positions(self) -> int:
        """The number of positions in the cached batches."""
        return sum(each.num_positions for each in self._batches)

    @torch.no_grad()
    def add(self, batch: Batch, predicted: Mapping[str, Tensor], *, tempers: bool = True) -> None:
        """Add a batch whose mask has the axes of its logits. This only synchronises with the device if there is a custom
        criterion. Without `tempers`, or without teachers, `loss` only supports a temperature of 1.

        Raises ValueError for unsuitable logits or targets. Errors of the criterion propagate."""
        outputs, own = self._outputs, batch.logits.detach()
        theirs = {name: gather_like(each, own) for name, each in predicted.items()}
        if any(each.shape != own.shape for each in theirs.values()):
            raise ValueError("a teacher's logits have another shape than the student's")
        num_positions = count_positions(outputs, own)
        if (
            sum(kept.nbytes for each in self._batches for kept in (each.own, *each.theirs.values()))
            > MAX_KEPT_BYTES
        ):
            return
        labels = self._labels(batch)
        if labels is not None:
            self._label_loss.add(outputs, own, labels)
        is_default_loss = self._is_default_loss(batch, labels)
        is_log_loss = is_default_loss and outputs.are_classes
        shift_C = self.shift_C if is_log_loss else None
        shift_C = shift_C.to(own.device) if shift_C is not None and own.shape[1:] == shift_C.shape else None
        tempered_PT = None
        if tempers and theirs and labels is not None and outputs.kind != "numbers":
            tempered_PT = _tempered_losses(outputs, own, labels, shift_C)
            self._search.add(tempered_PT)
        labels = labels if is_default_loss else None

        def keep(logits: Tensor) -> Tensor:
            if is_log_loss:  # cache only the losses, since the logits of a large vocabulary would not fit
                logits = logits if shift_C is None else materialize(logits) + shift_C
                return label_losses(outputs.classes_last(logits), labels)[:, None]
            logits = materialize(logits)
            logits = logits if batch.mask is None else logits.where(batch.mask, materialize(own))
            return logits.to("cpu" if labels is None else own.device, copy=True)

        if labels is None:
            self._uses_criterion = True
            targets = map_tensors(torch.clone, batch.targets)
            loss_of = functools.partial(_loss, outputs, self._criterion, targets, own.device)
        elif is_log_loss:
            loss_of = functools.partial(_log_loss, have_labels(labels, outputs.classes_last(own)).flatten())
        else:
            loss_of = functools.partial(_loss, outputs, outputs.label_loss, labels.clone(), own.device)
        if labels is not None and labels.is_floating_point() and outputs.kind != "numbers":
            best = (
                labels.clamp_min(1e-30).log().movedim(-1, outputs.class_axis)
                if is_log_loss
                else labels.logit(1e-6)
            )
            self._entropies.append(outputs.label_loss(best, labels).nan_to_num())
        count = outputs.count(own, labels) if self._criterion is None else num_positions
        kept = tempered_PT if is_log_loss and tempered_PT is not None else keep(own)
        theirs = {name: keep(each) for name, each in theirs.items()}
        self._batches.append(_Predicted(kept, theirs, loss_of, loss_of(kept, [], 1.0), count, num_positions))

    def thin_out(self) -> None:
        """Drop every second batch."""
        del self._batches[1::2]

    def _labels(self, batch: Batch) -> Any:
        """Return the labels for the default loss, or None if only the custom criterion accepts these targets."""
        try:
            return self._outputs.labels(batch.targets, batch.logits, batch.mask).to(batch.logits.device)
        except ValueError:
            if self._criterion is None:
                raise
            return None

    def _is_default_loss(self, batch: Batch, labels: Tensor | None) -> bool:
        """Whether the default loss can be used for this batch: there is no custom criterion, or it gives the same
        value."""
        if self._criterion is None or labels is None:
            return labels is not None
        own = float(self._criterion(batch.logits, batch.targets))
        default = float(self._outputs.label_loss(batch.logits, labels))
        return math.isclose(own, default, rel_tol=max(ROUNDING, 2 * torch.finfo(batch.logits.dtype).eps))

    # --- collective methods, which synchronise with the device ----------------------------------------------------------

    @functools.cached_property
    def _labelled(self) -> list[_Predicted]:
        return [each for each in self._batches if each.student_loss.isfinite()]

    def is_repeatable(self) -> bool:
        """Whether the criterion still returns the same losses for the cached batches. It may not if it reads variables of
        the loop, such as a mask."""
        try:
            is_same = all(
                math.isclose(each.loss_of(each.own, [], 1.0), each.student_loss, rel_tol=0.02)
                for each in self._labelled
            )
        except Exception:
            is_same = False
        return mean_of_ranks(self._ranks, is_same) == 1

    def label_loss(self) -> float:
        """Return the student's default loss, ignoring the criterion and `shift_C`. It is NaN if the targets do not suit
        that loss."""
        return self._label_loss.mean(self._ranks)

    def has_default_loss(self) -> bool:
        """Whether the default loss was used for all batches on all ranks."""
        return mean_of_ranks(self._ranks, self._uses_criterion) == 0

    def entropy(self) -> float:
        """Return the mean entropy of soft targets, as from mixup or label smoothing, which is part of any model's
        loss."""
        return mean_of_ranks(self._ranks, float(sum(self._entropies)), len(self._batches))

    def temperatures(self) -> Sequence[float]:
        """Return the candidate temperatures for calibrating the student."""
        return self._search.candidates(self._ranks)

    def loss(self, odds: Mapping[str, float], temperature: float = 1.0) -> float:
        """A `MixtureLoss`, with the student at one of the `TEMPERATURES`. It is NaN without any labels."""
        total: Tensor | float = 0.0
        for batch in self._labelled:
            theirs = [(batch.theirs[name], each) for name, each in odds.items()]
            total = total + batch.loss_of(batch.own, theirs, temperature).float() * batch.num_labels
        return mean_of_ranks(self._ranks, float(total), self._num_labels)

    @functools.cached_property
    def _num_labels(self) -> float:
        return float(sum(each.num_labels for each in self._labelled))


def _tempered_losses(outputs: OutputSpec, logits: Tensor, labels: Tensor, shift_C: Tensor | None) -> Tensor:
    """Return the losses at all `TEMPERATURES`. The logit adjustment applies to calibrated logits, so it is added after
    the division by the temperature."""
    if shift_C is None:
        return tempered_losses(outputs, logits, labels)
    logits = materialize(logits).float()
    return torch.stack([label_losses(logits / each + shift_C, labels) for each in TEMPERATURES], 1)


def _log_loss(
    is_given_P: Tensor, own_PT: Tensor, theirs: list[tuple[Tensor, float]], temperature: float
) -> Tensor:
    """Compute a mixture's cross-entropy from each model's cross-entropy at each position. A soft label is treated as one
    observation."""
    total = 1 + sum(odds for _, odds in theirs)
    models = (own_PT[:, TEMPERATURES.index(temperature)], 1.0), *((each[:, 0], odds) for each, odds in theirs)
    terms = (math.log(odds / total) - losses_P for losses_P, odds in models)
    return -functools.reduce(torch.logaddexp, terms).where(is_given_P, 0.0).sum() / is_given_P.sum()


@torch.no_grad()
def _loss(
    outputs: OutputSpec,
    criterion: Any,
    targets: Any,
    device: torch.device,
    own: Tensor,
    theirs: list[tuple[Tensor, float]],
    temperature: float,
) -> Tensor:
    theirs = [(each.to(device), odds) for each, odds in theirs]
    mixed, is_broken = mix(outputs, own.to(device), theirs, temperature=temperature)
    # Half-precision logits come from the script's autocast. Without autocast, they would not match a criterion's float32
    # class weights.
    is_half = mixed.dtype in (torch.float16, torch.bfloat16)
    with torch.autocast(device.type, mixed.dtype if is_half else None, enabled=is_half):
        loss: Tensor = criterion(mixed, targets)
    return torch.where(is_broken, math.nan, loss) if isinstance(is_broken, Tensor) else loss
