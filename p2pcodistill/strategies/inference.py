"""What the first batches show of a model's outputs, if nobody has said what they mean (see `teachers.outputs`).

Only classes on the last axis are ever inferred. They are certain if the targets are a class for each position, or if the
script's criterion or its own loss is that of a softmax there. Whatever speaks against them is refused. Scripts without any
evidence have always been distilled as classifiers, and still are, with a warning.
"""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.base import Batch, Context
from p2pcodistill.strategies.loss_gradient import (
    LOG_SOFTMAX_TOLERANCE,
    OTHER_IMBALANCE,
    SOFTMAX_IMBALANCE,
    LossGradient,
)
from p2pcodistill.teachers.outputs import CHOICES, Outputs
from p2pcodistill.telemetry.training_events import WorkerWarned

MAX_DOUBTFUL_BATCHES = 100
"""So many batches are looked at while nothing has settled it. Each look at one-hot targets waits for the device."""
WHERE = "to p2pcodistill.join, codistil or the Lightning callback (a task has them as attributes)"
_TOLERANCE = 0.01
_AS_SOFTMAX = "the model's outputs as logits of a softmax over the last axis"
_logger = logging.getLogger("p2pcodistill")


class _Doubt(NamedTuple):
    """Why classes on the last axis are not certain, and whether the targets are classes all the same."""

    why: str
    has_classes: bool = False


class Inference:
    """Checks that the student's outputs are classes on the last axis. A site that never `distils` can do without.

    Each method raises ConfigError, which names the argument to pass.
    """

    def __init__(self, context: Context, *, distils: bool) -> None:
        self._model, self._gate, self._report = context.model, context.gate, context.report
        self._distils = self._warns = distils
        # The squared error of the site's file is right for any outputs.
        self._num_left = 0 if context.config.loss == "squared-error" else MAX_DOUBTFUL_BATCHES
        self._has_targets = self._has_watched = False
        self._watched: tuple[LossGradient, Callable[[dict[int, float]], None]] | None = None
        """The gradient of the update under way, and what judges its imbalances."""

    def check(self, batch: Batch) -> Batch:
        """Look at a batch, unless earlier ones have settled it. Returns the batch to distil on."""
        if not self._num_left or self._gate.outputs.kind is not None:
            return batch
        self._num_left -= 1
        self._has_targets = batch.targets is not None
        logits = batch.logits.detach()
        mask = None if batch.mask is None else self._gate.outputs.spread(batch.mask, logits)
        try:
            doubt = self._doubt(logits, batch.targets, mask)
        except ConfigError as error:
            self._refuse(error)
            return batch
        if doubt is None:
            self._num_left = 0
        elif gradient := self._watch(batch.logits, functools.partial(self._judge, doubt, logits.shape)):
            return batch._replace(logits=gradient.set_apart(batch.logits))
        elif self._watched is None:
            self._go_on(doubt)
        return batch

    def check_beside_shared(self, batch: Batch) -> None:
        """The same for a site that only distils on shared examples. Just the targets of its own batches can tell."""
        logits, targets = batch.logits, batch.targets
        if not (self._num_left and isinstance(targets, Tensor) and targets.shape == logits.shape):
            return
        self._num_left -= 1
        if logits.ndim != 2:
            return
        if _are_distributions(targets):
            self._watch(logits, self._settle_if_softmax)
            return
        why = (
            "shared= is for classifiers, but the targets are neither classes nor distributions over them: exchange "
            "weights instead, and pass outputs=, or if they do stand for classes, give loss no targets"
        )
        if bool(((targets == 0) | (targets == 1)).all()):
            raise ConfigError(why)
        # Nothing here uses the targets, and a classifier's may be votes, weights or signs.
        self._warn(why)
        self._num_left = 0

    def after_update(self) -> None:
        """Let the gradient of the script's own loss decide what the batch has left open."""
        if self._watched is not None:
            (gradient, judge), self._watched = self._watched, None
            judge(gradient.close())

    def _watch(self, logits: Tensor, judge: Callable[[dict[int, float]], None]) -> LossGradient | None:
        """Only one batch is watched: the script's loss is the same for all."""
        if self._has_watched or not (logits.requires_grad and logits.numel()):
            return None
        gradient = LossGradient(logits, (-1, 1) if logits.ndim > 2 and logits.shape[1] > 1 else (-1,))
        self._has_watched, self._watched = True, (gradient, judge)
        return gradient

    def _settle_if_softmax(self, imbalances: dict[int, float]) -> None:
        if imbalances[-1] <= SOFTMAX_IMBALANCE:
            self._num_left = 0

    def _judge(self, doubt: _Doubt, shape: torch.Size, imbalances: dict[int, float]) -> None:
        if imbalances[-1] <= SOFTMAX_IMBALANCE:
            self._num_left = 0
        elif imbalances.get(1, math.nan) <= SOFTMAX_IMBALANCE:
            self._refuse(_second_axis(shape))
        elif imbalances[-1] >= OTHER_IMBALANCE and not doubt.has_classes:
            self._refuse(_refusal(f"the script's loss does not treat {_AS_SOFTMAX}"))
        else:
            self._go_on(doubt)

    def _refuse(self, error: ConfigError) -> None:
        if self._distils:
            raise error
        self._gate.outputs = Outputs("none")
        if self._gate.criterion is None and self._has_targets:
            self._warn(f"the gate cannot compare losses, as {error}")

    def _go_on(self, doubt: _Doubt) -> None:
        if self._warns:
            self._warn(
                f"the model's outputs are taken for logits of classes on the last axis, but {doubt.why}: to confirm or "
                f"correct this, pass {CHOICES} {WHERE}"
            )
        self._warns = False
        if doubt.has_classes:
            self._num_left = 0

    def _warn(self, why: str) -> None:
        """Also at the node, since few people read the log of a script that runs well."""
        _logger.warning("%s", why)
        self._report(WorkerWarned(why))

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
            return _Doubt("axis 1 is as long, and the targets would fit it as well", has_classes=True)
        if fit_last:
            return (
                None
                if is_softmax is None
                else _Doubt("its criterion is not that of a softmax", has_classes=True)
            )
        if is_softmax is False:
            raise _refusal(f"the criterion does not treat {_AS_SOFTMAX}")
        if self._has_channels(logits):
            raise _refusal(
                f"outputs of the shape {tuple(shape)} come from a convolution, so their last axis is no class"
            )
        if not (is_tensor and targets.shape == shape):
            return _Doubt("neither targets nor the script's loss show that they are")
        return _doubt_of_rows(targets if mask is None else targets[mask[..., 0]])

    @torch.no_grad()
    def _is_softmax(self, logits: Tensor, targets: Any, axis: int) -> bool | None:
        """Whether the criterion reads a softmax over `axis`; None if that cannot be told.

        Such a loss stays the same if all logits of a position are shifted alike, whatever the batch holds.
        """
        criterion = self._gate.criterion
        if criterion is None or targets is None or not logits.numel():
            return None
        logits = logits.float()
        if logits.logsumexp(axis).abs().max() < LOG_SOFTMAX_TOLERANCE:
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


def _are_distributions(targets: Tensor) -> bool:
    """Whether they add up to 1 at each position, or to 0 where there is no label."""
    sums = targets.float().sum(-1)
    return bool((((sums - 1).abs() < _TOLERANCE) | (sums == 0)).all() and (targets >= 0).all())


def _doubt_of_rows(targets: Tensor) -> _Doubt | None:
    """For targets of the shape of the logits."""
    if not _are_distributions(targets):
        raise _refusal("the targets are neither classes nor distributions over them")
    is_soft = bool(((targets > 0) & (targets < 1)).any())
    return None if is_soft else _Doubt("targets of zeros and ones may also be independent labels")


def _refusal(why: str) -> ConfigError:
    return ConfigError(f"{why}: say what the outputs mean, by passing {CHOICES} {WHERE}")


def _second_axis(shape: torch.Size) -> ConfigError:
    return ConfigError(
        f'logits of the shape {tuple(shape)} have their classes on axis 1: pass outputs="classes", class_axis=1 '
        f"{WHERE}"
    )
