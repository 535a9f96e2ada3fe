"""The kinds of model outputs. The kind determines the distillation loss, and the default criterion by which the gate
evaluates teachers.

| kind | the outputs are | distillation loss | criterion |
|---|---|---|---|
| `classes` | logits of a softmax over `class_axis` | cross-entropy with soft targets | cross-entropy |
| `multi-label` | logits of a sigmoid each | binary cross-entropy with soft targets | binary cross-entropy |
| `numbers` | the predictions themselves | squared error | squared error |
| `none` | not to be compared | none | none |

Tensors stay in the model's own layout. Nothing here synchronises with the device.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, get_args

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.losses import LOSS_FOR_NUMBERS, LOSSES, DistillationLoss
from p2pcodistill.core.losses.batch_checks import MAX_LOGIT, are_finite_classes, are_finite_numbers
from p2pcodistill.core.losses.criterion import IGNORED_CLASS, cross_entropy, have_labels
from p2pcodistill.core.losses.distillation import Weight, distillation_loss, is_fused, max_logits_of
from p2pcodistill.core.losses.head_logits import as_head_logits
from p2pcodistill.core.losses.head_loss import chunked_loss
from p2pcodistill.errors import ConfigError

OutputKind: TypeAlias = Literal["classes", "multi-label", "numbers", "none"]
"""What a model's outputs mean."""

CHOICES = (
    'outputs="classes" (a softmax; with class_axis=1 if they come second), "multi-label" (a sigmoid for each logit, even a '
    'single one), "numbers" (regression) or "none" (only learn from weights)'
)
"""For messages that ask the user to say it."""


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """The `kind` of a model's outputs, and the axis of its classes, labels or regression targets.

    A `kind` of None has not been declared. It is treated as classes, which `checks` verifies on the first batches.
    """

    kind: OutputKind | None = None
    class_axis: int = -1

    @classmethod
    def of(cls, kind: OutputKind | None, class_axis: int = -1) -> OutputSpec:
        """From the arguments of `join`. Raises ConfigError for values that they cannot have."""
        if kind is not None and kind not in get_args(OutputKind):
            raise ConfigError(f"outputs={kind!r} is not known: pass {CHOICES}")
        if not isinstance(class_axis, int) or isinstance(class_axis, bool):
            raise ConfigError(
                f"class_axis={class_axis!r} is no axis: pass a number, such as 1 for (batch, classes, ...)"
            )
        return cls("classes" if kind is None and class_axis != -1 else kind, class_axis)

    @property
    def are_classes(self) -> bool:
        """Whether they are the logits of a softmax, or taken for that."""
        return self.kind in (None, "classes")

    def are_numbers(self, loss: DistillationLoss) -> bool:
        """Whether student and teachers are compared as plain numbers if the site's file asks for `loss`."""
        return self.kind == "numbers" or not LOSSES[loss].needs_classes

    def classes_last(self, logits: Tensor) -> Tensor:
        """A view with the class axis last."""
        return logits if self.class_axis == -1 else logits.movedim(self.class_axis, -1)

    def positions(self, logits: Tensor) -> torch.Size:
        """The shape of `logits` without the class axis."""
        return self.classes_last(logits).shape[:-1]

    def spread(self, mask: Tensor, logits: Tensor) -> Tensor:
        """A mask as booleans with the axes of `logits`. Raises ValueError if it has another shape than `positions`.

        It may keep the class axis with a length of 1. Labels and numbers may also be masked one by one.
        """
        positions = self.positions(logits)
        if mask.shape == positions and logits.ndim:
            return mask.bool().unsqueeze(self.class_axis)
        has_one = mask.ndim == logits.ndim and self.classes_last(mask).shape == (*positions, 1)
        if has_one or (mask.shape == logits.shape and not self.are_classes):
            return mask.bool()
        raise ValueError(
            f"the mask has the shape {tuple(mask.shape)}, but logits of the shape {tuple(logits.shape)} need "
            f"{tuple(positions)}"
        )

    def are_finite(self, theirs: Tensor, own: Tensor, loss: DistillationLoss) -> Tensor:
        """Whether a teacher's outputs make a finite target and a finite loss for a student with these; a bool scalar."""
        if (head := as_head_logits(theirs)) is not None:
            return head.bound() <= min(MAX_LOGIT, torch.finfo(head.weight.dtype).max)
        if self.kind != "none" and self.are_numbers(loss):
            return are_finite_numbers(theirs, own)
        if self.are_classes:
            return are_finite_classes(self.classes_last(theirs))
        return (theirs.float() <= MAX_LOGIT).all()  # minus infinity is a probability of 0

    def tops(self, theirs: Tensor, own: Tensor, loss: DistillationLoss) -> Tensor | None:
        """A teacher's largest logit at each position, if `distillation_loss` can use them for this student."""
        if not (
            self.are_classes and LOSSES[loss].at_positions is None and is_fused(theirs) and is_fused(own)
        ):
            return None
        return max_logits_of(self.classes_last(theirs))

    def distillation_loss(
        self,
        logits: Tensor,
        teacher_logits: Sequence[Tensor],
        weights: Sequence[Weight],
        config: CodistillationConfig,
        *,
        mask: Tensor | None = None,
        num_rows: int | None = None,
        tops: Sequence[Tensor] | None = None,
    ) -> Tensor:
        """psi(teachers, student); see `losses.distillation_loss`. `mask` is what `spread` returns, and `tops` are what
        the method of that name does for each teacher.

        Labels and numbers count one by one, as in PyTorch's losses for them.
        """
        if (head := as_head_logits(logits)) is not None:
            return chunked_loss(
                head[:num_rows],
                teacher_logits,
                mask,
                lambda own_PC, theirs_NPC, mask_P: self.distillation_loss(
                    own_PC, theirs_NPC, weights, config, mask=None if mask_P is None else mask_P[:, None]
                ),
            )
        arrange: Callable[[Tensor], Tensor]
        if self.are_classes:
            arrange = self.classes_last
            mask = None if mask is None else arrange(mask)[..., 0]
        else:
            # A sigmoid is the softmax of its logit and 0.
            arrange = _alone if self.are_numbers(config.loss) else _beside_zero
            mask = None if mask is None else mask.expand(teacher_logits[0].shape)
        lacks_classes = self.kind == "numbers" and LOSSES[config.loss].needs_classes
        return distillation_loss(
            arrange(logits),
            [arrange(theirs) for theirs in teacher_logits],
            weights,
            loss=LOSS_FOR_NUMBERS if lacks_classes else config.loss,
            aggregation=config.aggregation,
            temperature=config.temperature,
            mask=mask,
            num_rows=num_rows,
            tops_N=tops,
        )

    def is_linear_in_teachers(self, config: CodistillationConfig) -> bool:
        """Whether the gradient of `distillation_loss` is the weighted mean of those with each teacher alone."""
        lacks_classes = self.kind == "numbers" and LOSSES[config.loss].needs_classes
        return config.aggregation in LOSSES[LOSS_FOR_NUMBERS if lacks_classes else config.loss].linear_with

    # --- the default criterion -----------------------------------------------------------------------------------------

    def labels(self, targets: Any, logits: Tensor, mask: Tensor | None = None) -> Tensor:
        """`targets` as `label_loss` takes them, without those outside of a `spread` mask. Raises ValueError if they do not
        go with the logits.

        Classes are integers, with or without a class axis of length 1, or distributions. Labels and numbers have the shape
        of the logits, but for axes of length 1. NaN stands for a missing one, and so does a label outside of 0 to 1.
        """
        if not isinstance(targets, Tensor):
            raise ValueError(
                f"the targets are a {type(targets).__name__}: neither integer classes nor another tensor"
            )
        if self.are_classes:
            return self._classes(targets, logits, mask)
        if targets.squeeze().shape != logits.squeeze().shape:
            raise ValueError(
                f"the targets have the shape {tuple(targets.shape)}, the outputs {tuple(logits.shape)}"
            )
        labels = targets.reshape(logits.shape).float()
        is_given = labels.isfinite() if self.kind == "numbers" else (labels >= 0) & (labels <= 1)
        return labels.where(is_given if mask is None else is_given & mask, torch.nan)

    def _classes(self, targets: Tensor, logits: Tensor, mask: Tensor | None) -> Tensor:
        if self.kind is not None and targets.shape == logits.shape:
            targets = self.classes_last(targets).float()  # one-hot ones may be integers
        elif self.kind is not None:
            if targets.ndim == logits.ndim:
                targets = targets.squeeze(self.class_axis)
            # Label maps of images are often loaded as floats.
            targets = targets.long()
        have_labels(targets, self.classes_last(logits))
        if mask is None:
            return targets
        mask_1 = self.classes_last(mask)
        if targets.is_floating_point():
            return targets.masked_fill(~mask_1, 0.0)
        return targets.long().masked_fill(~mask_1[..., 0], IGNORED_CLASS)

    def label_loss(self, logits: Tensor, labels: Tensor) -> Tensor:
        """The mean loss on what `labels` has returned, in float32; NaN if all are missing."""
        if self.are_classes:
            return cross_entropy(self.classes_last(logits), labels)
        is_given, known = ~labels.isnan(), labels.nan_to_num()
        if self.kind == "numbers":
            losses = (logits.float() - known).square()
        else:
            lowest = logits.float().clamp_min(-MAX_LOGIT)
            losses = functional.binary_cross_entropy_with_logits(lowest, known, reduction="none")
        return losses.where(is_given, 0.0).sum() / is_given.sum()

    def count(self, logits: Tensor, labels: Tensor) -> Tensor:
        """How many positions have any of these `labels`; a float32 scalar."""
        if self.are_classes:
            return have_labels(labels, self.classes_last(logits)).sum(dtype=torch.float32)
        is_given = ~labels.isnan()
        return (is_given.any(self.class_axis) if labels.ndim > 1 else is_given).sum(dtype=torch.float32)


def _alone(numbers: Tensor) -> Tensor:
    return numbers.unsqueeze(-1)


def _beside_zero(logits: Tensor) -> Tensor:
    return functional.pad(logits.unsqueeze(-1), (0, 1))


class ConstantBaseline:
    """The loss of a constant predictor, which outputs the mean of this rank's targets so far. The gate divides losses by
    it.

    A margin in the unit of the targets would pass every teacher if the targets are small, like concentrations, and none
    if they are large, like costs. Divided, the squared error is 1 - R², and the binary cross-entropy is the normalised
    entropy (He et al. 2014).
    """

    MIN_SHARE = 0.05
    """Labels count as no rarer than this. Otherwise, a site with few cases would refuse all who know more of them."""

    def __init__(self) -> None:
        self._moments: tuple[Tensor, Tensor, Tensor] | None = None

    def add(self, labels: Tensor) -> None:
        """Count those of `labels` that are not NaN (Chan et al. 1979)."""
        count = (~labels.isnan()).sum(dtype=torch.float32)
        mean = labels.nansum() / count.clamp_min(1)
        squares = (labels - mean).square().nansum()
        if self._moments is not None:
            old_count, old_mean, old_squares = self._moments
            share, shift = count / (old_count + count).clamp_min(1), mean - old_mean
            squares = old_squares + squares + shift.square() * old_count * share
            count, mean = old_count + count, old_mean + shift * share
        self._moments = count, mean, squares

    def loss(self, outputs: OutputSpec) -> Tensor:
        """A positive float32 scalar on the labels' device, after `add`."""
        assert self._moments is not None, "labels have been added"
        count, mean, squares = self._moments
        if outputs.kind == "numbers":
            return (squares / count.clamp_min(1)).where(squares > 0, 1.0)
        share = mean.clamp(self.MIN_SHARE, 1 - self.MIN_SHARE)
        entropy: Tensor = torch.special.entr(share) + torch.special.entr(1 - share)
        return entropy


def are_probabilities(logits: Tensor) -> bool:
    """Whether the first positions have distributions instead of logits. Those that a mask has blanked do not count."""
    first_PC = logits.flatten(0, -2)[:64].float()
    first_PC = first_PC[first_PC.ne(0).any(-1)]
    return len(first_PC) > 0 and bool((first_PC >= 0).all() and ((first_PC.sum(-1) - 1).abs() < 0.01).all())
