"""What one rank has measured of student and teachers on some batches, and how the ranks pool that for a fit."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.teachers.bank import map_tensors
from p2pcodistill.core.teachers.class_balance import ClassBalance
from p2pcodistill.core.teachers.head_logits import gather_like
from p2pcodistill.core.teachers.mixture import MAX_KEPT_BYTES, LabelSample, mix
from p2pcodistill.core.teachers.weighing import LabelLosses, Labels

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Batch, Context

MIN_LABELS = 256
"""Training batches are measured until they have had so many labels."""
NOT_FINITE = torch.finfo(torch.float32).max
"""Stands for such a loss of a teacher, because NaN means that the teacher did not run."""
ROUNDING = 1e-3
"""Losses that differ by a larger share are of different kinds. Class weights may change a loss by very little."""
_MAX_LABELS = 8192


def mean_of_ranks(values: Sequence[float], ranks: Ranks) -> float:
    """The mean of all ranks' `values`; NaN if there are none."""
    sums = torch.tensor([sum(values), len(values)], dtype=torch.float64, device="cpu")
    ranks.all_reduce(sums)
    return float(sums[0] / sums[1])


class _Kept(NamedTuple):
    """A batch for the criterion. The logits are on the host."""

    own: Tensor
    theirs: dict[str, Tensor]
    targets: Any
    device: torch.device
    loss: float
    """What the criterion gave the student when the batch was seen."""


class Measurements:
    """For the log loss, the losses of a sample of labels are enough. Any other criterion needs whole logits."""

    def __init__(self, context: Context, classes: ClassBalance) -> None:
        self._context = context
        self._gate = context.gate
        self._classes = classes
        self.is_criterion_plain: bool | None = None
        """Whether the default loss of the outputs stands for the criterion; None as long as both give the same values."""
        self.num_labels = 0
        # For each label: whether it is given, its class, its entropy, and each model's loss and underconfidence.
        self._samples: list[Tensor] = []
        self._kept: list[_Kept] = []

    def __len__(self) -> int:
        """The number of batches."""
        return len(self._samples) + len(self._kept)

    def clear(self) -> None:
        """Forget all batches."""
        self._samples = []
        self._kept = []
        self.num_labels = 0

    def thin_out(self) -> None:
        """Forget every other batch."""
        self._samples = self._samples[::2]
        self._kept = self._kept[::2]

    @property
    def is_full(self) -> bool:
        """Whether no more logits should be kept."""
        return sum(each.own.nbytes * (1 + len(each.theirs)) for each in self._kept) > MAX_KEPT_BYTES

    @torch.no_grad()
    def add(self, batch: Batch, predicted: Mapping[str, Tensor]) -> None:
        """Measure a batch whose mask has the axes of its logits. Raises ValueError, or what the criterion raises."""
        outputs = self._gate.outputs
        if outputs.kind is None and outputs.are_squared(self._context.config.loss):
            raise ValueError("join was given no outputs=")
        if any(theirs.shape != batch.logits.shape for theirs in predicted.values()):
            raise ValueError("a teacher's logits have another shape than the student's")
        batch = batch._replace(logits=batch.logits.detach())
        if self.is_criterion_plain is None and self._criterion_differs(batch):
            self.is_criterion_plain = False
        if self.is_criterion_plain is False:
            self._keep(batch, predicted)
        else:
            self._sample(batch, predicted)

    def _criterion_differs(self, batch: Batch) -> bool:
        if self._gate.criterion is None:
            return False
        outputs = self._gate.outputs
        own = self._gate.criterion(batch.logits, batch.targets)
        try:
            plain = outputs.label_loss(batch.logits, outputs.labels(batch.targets, batch.logits))
        except ValueError:
            return True
        tolerance = max(ROUNDING, 2 * torch.finfo(batch.logits.dtype).eps)
        return not torch.allclose(own.float(), plain, rtol=tolerance, atol=1e-6, equal_nan=True)

    def _keep(self, batch: Batch, predicted: Mapping[str, Tensor]) -> None:
        logits = batch.logits
        assert self._gate.criterion is not None, "it differs from the default"
        loss = float(self._gate.criterion(logits, batch.targets))
        if not math.isfinite(loss):
            return  # it has no labels
        self.num_labels += max(len(logits), self._gate.outputs.positions(logits).numel())
        if self.is_full:
            return
        theirs = {name: gather_like(each, logits) for name, each in predicted.items()}
        if batch.mask is not None:
            theirs = {name: each.where(batch.mask, logits) for name, each in theirs.items()}
        theirs = {name: each.to("cpu", copy=True) for name, each in theirs.items()}
        targets = map_tensors(torch.clone, batch.targets)
        self._kept.append(_Kept(logits.to("cpu", copy=True), theirs, targets, logits.device, loss))

    def _sample(self, batch: Batch, predicted: Mapping[str, Tensor]) -> None:
        outputs = self._gate.outputs
        sample = LabelSample(outputs, batch.logits, outputs.labels(batch.targets, batch.logits, batch.mask))
        has_classes = self._classes.applies_to(batch)
        zeros_P = torch.zeros_like(sample.is_given_P, dtype=torch.float32)

        def losses_of(logits: Tensor) -> LabelLosses:
            if has_classes:
                return LabelLosses(
                    sample.losses(self._classes.adjusted(logits)), sample.underconfidence(logits)
                )
            return LabelLosses(sample.losses(logits), zeros_P)

        own = losses_of(batch.logits)
        classes_P = sample.labels_P if has_classes else zeros_P
        columns = [sample.is_given_P & own.losses_P.isfinite(), classes_P, sample.entropies(), *own]
        for name in self._context.teachers.teachers:
            if name in predicted:
                theirs = losses_of(gather_like(predicted[name], batch.logits))
                columns += [theirs.losses_P.nan_to_num(NOT_FINITE), theirs.underconfidence_P]
            else:
                columns += [zeros_P + math.nan] * 2
        self._samples.append(torch.stack([column.float() for column in columns], 1))
        self.num_labels += len(zeros_P)

    # --- on all ranks together; these wait for the device ----------------------------------------------------------------

    def pool_labels(self) -> Labels | None:
        """The samples of all ranks, with the teachers that ran on all of them. None if no label is among them."""
        ranks = self._context.ranks
        names = self._context.teachers.teachers
        quota = max(MIN_LABELS, _MAX_LABELS // ranks.world_size)
        pooled = torch.zeros((ranks.world_size, quota, 5 + 2 * len(names)), dtype=torch.float32, device="cpu")
        if self._samples:
            own = torch.cat(self._samples).cpu()
            own = own[own[:, 0] > 0]
            if len(own) > quota:
                order = torch.randperm(len(own), generator=torch.Generator().manual_seed(0), device="cpu")
                own = own[order[:quota]]
            pooled[ranks.rank, : len(own)] = own
        ranks.all_reduce(pooled)
        _, classes_P, entropies_P, *columns = pooled[pooled[..., 0] > 0].double().unbind(1)
        if not len(classes_P):
            return None
        student, *others = map(LabelLosses, columns[::2], columns[1::2])
        ran = {
            name: each for name, each in zip(names, others, strict=True) if not each.losses_P.isnan().any()
        }
        return Labels(classes_P, entropies_P, student, ran)

    def kept_teachers(self) -> list[str]:
        """The teachers that `criterion_of` can mix in. There are none if the criterion is the default loss."""
        names = self._context.teachers.teachers
        shares = (
            mean_of_ranks([name in each.theirs for each in self._kept], self._context.ranks) for name in names
        )
        return [name for name, share in zip(names, shares, strict=True) if share == 1]

    def is_criterion_repeatable(self) -> bool:
        """Whether it still gives the kept batches their losses. It may read variables of the loop, such as a mask."""
        try:
            is_same = all(
                math.isclose(self._loss_of(each, {}), each.loss, rel_tol=0.02) for each in self._kept
            )
        except Exception:
            is_same = False
        return mean_of_ranks([is_same], self._context.ranks) == 1

    def criterion_of(self, odds: Mapping[str, float]) -> float:
        """A `MixtureLoss`: the mean over the batches."""
        return mean_of_ranks([self._loss_of(each, odds) for each in self._kept], self._context.ranks)

    @torch.no_grad()
    def _loss_of(self, batch: _Kept, odds: Mapping[str, float]) -> float:
        assert self._gate.criterion is not None, "batches have been kept for it"
        theirs = [(batch.theirs[name].to(batch.device), each) for name, each in odds.items()]
        mixed, is_broken = mix(self._gate.outputs, batch.own.to(batch.device), theirs)
        if is_broken:
            return math.nan
        # Such logits come from the script's autocast, without which a criterion's weights in float32 would not fit them.
        is_half = mixed.dtype in (torch.float16, torch.bfloat16)
        with torch.autocast(batch.device.type, mixed.dtype if is_half else None, enabled=is_half):
            return float(self._gate.criterion(mixed, batch.targets))
