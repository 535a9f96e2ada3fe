"""Infers from the first batches whether a model's outputs are class logits, if the script has not declared their kind
(see `losses.outputs`).

Only class logits on the last axis are ever inferred. They are confirmed if the targets are one class for each position,
or if the script's criterion is a softmax loss on that axis. Any evidence against them, including the gradient of the
script's own loss, raises an error. Without evidence either way, the model is distilled as a classifier, with a warning.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.loss_gradient import LossGradientCheck
from p2pcodistill.core.config.losses import LOSSES
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.head_logits import as_head_logits
from p2pcodistill.core.losses.outputs import CHOICES, OutputSpec
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.errors import ConfigError

MAX_DOUBTFUL_BATCHES = 100
"""So many batches are looked at while targets leave it open."""
WHERE = "to p2pcodistill.join, codistil or the Lightning callback (a task has them as attributes)"
_TOLERANCE = 0.01
_NO_DISTRIBUTIONS = "the targets are neither classes nor distributions over them"


class _Doubt(NamedTuple):
    """Why classes on the last axis are not certain, and what the targets are."""

    why: str
    targets: Literal["none", "classes", "square", "one-hot", "other"]
    """`square` ones are classes that fit two axes, which a batch of another length may distinguish."""


class OutputKindCheck(Check):
    """Checks that the student's outputs are classes on the last axis. A site that never `distils` can do without.

    Each method raises ConfigError, which names the argument to pass. After the first update, none waits for the device
    between exchanges.
    """

    def __init__(self, context: Context, *, distils: bool) -> None:
        self._model, self._gate, self._warn = context.model, context.gate, context.warn
        self._distils, self._interval_steps = distils, context.config.exchange_interval_steps
        self._num_left = MAX_DOUBTFUL_BATCHES if LOSSES[context.config.loss].needs_classes else 0
        self._has_watched = False
        self._watched: tuple[LossGradientCheck, _Doubt, torch.Size] | None = None
        self._several: tuple[Tensor, ConfigError] | None = None
        """Once targets have been one-hot: whether later ones had several labels in a row, and what to say then."""

    def before_loss(self, batch: Batch) -> Batch:
        """Look at a batch, unless earlier ones have settled it. Returns the batch to distil on."""
        is_known = self._gate.outputs.kind is not None or as_head_logits(batch.logits) is not None
        if not self._num_left or is_known:
            return batch
        batch = batch._replace(logits=full_tensor(batch.logits))
        self._num_left -= 1
        logits = batch.logits.detach()
        mask = None if batch.mask is None else self._gate.outputs.spread(batch.mask, logits)
        if self._follows_one_hot(batch, mask):
            return batch
        try:
            doubt = self._doubt(logits, batch.targets, mask)
        except ConfigError as error:
            self._refuse(error, has_targets=batch.targets is not None)
            return batch
        if doubt is None or doubt.targets in ("classes", "other"):
            self._num_left = 0
        if doubt is None:
            self._close_watch()
            return batch
        if doubt.targets == "one-hot":
            self._several = torch.tensor(False, device="cpu"), _refusal(_NO_DISTRIBUTIONS)
        if not self._distils:
            return batch
        self._warn(
            f"the model's outputs are taken for logits of classes on the last axis, but {doubt.why}: to confirm or correct "
            f"this, pass {CHOICES} {WHERE}",
            topic="outputs",
        )
        is_first, self._has_watched = not self._has_watched, True
        if not (is_first and batch.logits.requires_grad and logits.numel()):
            return batch
        gradient = LossGradientCheck(batch.logits)
        self._watched = gradient, doubt, logits.shape
        return batch._replace(logits=gradient.set_apart(batch.logits))

    def after_update(self, step: int) -> None:
        """Judge what the backward pass, and the targets since the last exchange, have shown."""
        if error := self._close_watch():
            raise error
        if step % self._interval_steps == 0:
            self._refuse_several()

    def _close_watch(self) -> ConfigError | None:
        """What the gradient of the first doubtful batch has against classes."""
        if self._watched is None:
            return None
        (gradient, doubt, shape), self._watched = self._watched, None
        finding = gradient.close()
        if finding == "classes on axis 1":
            return _second_axis(shape)
        if finding == "no classes" and doubt.targets not in ("classes", "square"):
            return _refusal("the script's own loss is not that of one class for each position")
        return None

    def _follows_one_hot(self, batch: Batch, mask: Tensor | None) -> bool:
        """Whether the targets are like earlier ones that were one-hot. If so, note rows with several labels."""
        targets = batch.targets
        if self._several is None or not isinstance(targets, Tensor) or targets.shape != batch.logits.shape:
            return False
        has_several, error = self._several
        is_label = targets == 1 if mask is None else (targets == 1) & mask
        found = (is_label.sum(-1) > 1).any()
        self._several = found | has_several, error
        if found.is_cpu:
            self._refuse_several()
        return True

    def _refuse_several(self) -> None:
        if self._several is not None and bool(self._several[0]):
            self._refuse(self._several[1], has_targets=True)
        if not self._num_left:
            self._several = None

    def _refuse(self, error: ConfigError, *, has_targets: bool) -> None:
        if self._distils:
            raise error
        self._gate.outputs, self._num_left = OutputSpec("none"), 0
        if self._gate.criterion is None and has_targets:
            self._warn(f"the gate cannot compare losses, as {error}")

    def _doubt(self, logits: Tensor, targets: Any, mask: Tensor | None) -> _Doubt | None:
        """None if this batch makes classes certain."""
        shape = logits.shape
        if logits.ndim < 2 or shape[-1] < 2:
            raise _refusal(f"outputs of the shape {tuple(shape)} have no axis of classes at their end")
        is_tensor = isinstance(targets, Tensor)
        fit_last = is_tensor and targets.shape == shape[:-1] and not targets.is_floating_point()
        second = ((shape[0], *shape[2:]), (shape[0], 1, *shape[2:]))
        fit_second = is_tensor and logits.ndim > 2 and shape[1] > 1 and targets.shape in second
        is_softmax = self._is_softmax(logits, targets, -1)
        if is_softmax:
            return None
        if (fit_second and not fit_last) or (
            logits.ndim > 2 and shape[1] > 1 and self._is_softmax(logits, targets, 1)
        ):
            raise _second_axis(shape)
        if fit_last and fit_second:
            return _Doubt("axis 1 is as long, and the targets would fit it as well", "square")
        if fit_last:
            return None if is_softmax is None else _Doubt("its criterion is not that of a softmax", "classes")
        if is_softmax is False:
            raise _refusal(
                "the criterion does not treat the model's outputs as logits of a softmax over the last axis"
            )
        if self._has_channels(logits):
            raise _refusal(
                f"outputs of the shape {tuple(shape)} come from a convolution, so their last axis is no class"
            )
        if not (is_tensor and targets.shape == shape):
            return _Doubt("no targets show that they are", "none" if targets is None else "other")
        return _doubt_of_rows(targets if mask is None else targets[mask[..., 0]])

    @torch.no_grad()
    def _is_softmax(self, logits: Tensor, targets: Any, axis: int) -> bool | None:
        """Whether the criterion reads a softmax over `axis`; None if that cannot be determined.

        Such a loss stays the same if all logits of a position are shifted alike, whatever the batch holds.
        """
        criterion = self._gate.criterion
        if criterion is None or targets is None or not logits.numel():
            return None
        logits = logits.float()
        if logits.logsumexp(axis).abs().max() < _TOLERANCE:
            return True  # the model ends with a log-softmax
        noise = torch.randn(logits.shape, generator=torch.Generator().manual_seed(0), device="cpu")
        noise = noise.to(logits.device)
        shifted = logits + 1 + 3 * noise.narrow(axis, 0, 1)
        try:
            with torch.autocast(logits.device.type, enabled=False):
                plain, moved, other = (
                    float(criterion(given, targets)) for given in (logits, shifted, logits + 3 * noise)
                )
        except Exception:  # the dry run tells what is wrong with it
            return None
        reaction = max(abs(other - plain), abs(moved - plain))
        return abs(moved - plain) <= _TOLERANCE * reaction if 0 < reaction < torch.inf else None

    def _has_channels(self, logits: Tensor) -> bool:
        """Whether the model's layers say that the last axis is one of an image or a signal."""
        layers = [part for part in self._model.modules() if isinstance(part, _ConvNd | nn.Linear)]
        if logits.ndim < 3 or not any(isinstance(layer, _ConvNd) for layer in layers):
            return False
        last = layers[-1]
        width = last.out_channels if isinstance(last, _ConvNd) else last.out_features
        return width != logits.shape[-1] and (logits.ndim > 3 or width == logits.shape[1])


class SharedOutputKindCheck(OutputKindCheck):
    """The same check for a site that only distils on shared examples. Its only evidence is the targets of its own
    batches."""

    def before_loss(self, batch: Batch) -> Batch:
        logits, targets = batch.logits, batch.targets
        if not (self._num_left and isinstance(targets, Tensor) and targets.shape == logits.shape):
            return batch
        self._num_left -= 1
        if logits.ndim != 2 or self._follows_one_hot(batch, None):
            return batch
        error = ConfigError(
            f"shared= is for classifiers, but {_NO_DISTRIBUTIONS}: exchange weights instead, and pass outputs=, or if they "
            "do stand for classes, give loss no targets"
        )
        if _are_distributions(targets):
            self._several = torch.tensor(False, device="cpu"), error
        elif bool(((targets == 0) | (targets == 1)).all()):
            raise error
        else:  # nothing here uses the targets, and a classifier's may be votes, weights or signs
            self._warn(str(error))
            self._num_left = 0
        return batch


def _are_distributions(targets: Tensor) -> bool:
    """Whether they add up to 1 at each position, or to 0 where there is no label."""
    sums = targets.float().sum(-1)
    return bool((((sums - 1).abs() < _TOLERANCE) | (sums == 0)).all() and (targets >= 0).all())


def _doubt_of_rows(targets: Tensor) -> _Doubt | None:
    """For targets of the shape of the logits."""
    if not _are_distributions(targets):
        raise _refusal(_NO_DISTRIBUTIONS)
    is_soft = bool(((targets > 0) & (targets < 1)).any())
    return None if is_soft else _Doubt("targets of zeros and ones may also be independent labels", "one-hot")


def _refusal(why: str) -> ConfigError:
    return ConfigError(f"{why}: say what the outputs mean, by passing {CHOICES} {WHERE}")


def _second_axis(shape: torch.Size) -> ConfigError:
    return ConfigError(
        f'logits of the shape {tuple(shape)} have their classes on axis 1: pass outputs="classes", class_axis=1 '
        f"{WHERE}"
    )
