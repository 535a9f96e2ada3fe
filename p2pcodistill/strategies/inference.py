"""What the first batches show of a model's outputs, if nobody has said what they mean (see `teachers.outputs`).

Only classes on the last axis are ever inferred. They are certain if the targets are a class for each position, or if the
script's criterion is that of a softmax there. Whatever speaks against them is refused. Scripts without any evidence have
always been distilled as classifiers, and still are, with a warning.
"""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.base import Batch, Context
from p2pcodistill.teachers.outputs import CHOICES, Outputs
from p2pcodistill.telemetry.training_events import WorkerWarned

MAX_DOUBTFUL_BATCHES = 100
"""So many batches are looked at while targets leave it open. Each look at targets waits for the device."""
WHERE = "to p2pcodistill.join, codistil or the Lightning callback (a task has them as attributes)"
_TOLERANCE = 0.01
_logger = logging.getLogger("p2pcodistill")


class Inference:
    """Checks that the student's outputs are classes on the last axis. A site that never `distils` can do without."""

    def __init__(self, context: Context, *, distils: bool) -> None:
        self._model, self._gate, self._report = context.model, context.gate, context.report
        self._distils = self._warns = distils
        # The squared error of the site's file is right for any outputs.
        self._num_left = 0 if context.config.loss == "squared-error" else MAX_DOUBTFUL_BATCHES

    def check(self, batch: Batch) -> None:
        """Look at a batch, unless earlier ones have settled it. Raises ConfigError, which names the argument to pass."""
        gate = self._gate
        if not self._num_left or gate.outputs.kind is not None:
            return
        logits = batch.logits.detach()
        mask = None if batch.mask is None else gate.outputs.spread(batch.mask, logits)
        try:
            doubt, may_settle = self._doubt(logits, batch.targets, mask)
        except ConfigError as error:
            if self._distils:
                raise
            gate.outputs = Outputs("none")
            if gate.criterion is None and batch.targets is not None:
                self._warn(f"the gate cannot compare losses, as {error}")
            return
        if doubt and self._warns:
            self._warn(
                f"the model's outputs are taken for logits of classes on the last axis, but {doubt}: to confirm or correct "
                f"this, pass {CHOICES} {WHERE}"
            )
            self._warns = False
        self._num_left = self._num_left - 1 if doubt and may_settle else 0

    def check_beside_shared(self, batch: Batch) -> None:
        """The same for a site that only distils on shared examples. Just the targets of its own batches can tell."""
        logits, targets = batch.logits, batch.targets
        if not (self._num_left and isinstance(targets, Tensor) and targets.shape == logits.shape):
            return
        self._num_left -= 1
        if logits.ndim != 2 or _are_distributions(targets):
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

    def _warn(self, why: str) -> None:
        """Also at the node, since few people read the log of a script that runs well."""
        _logger.warning("%s", why)
        self._report(WorkerWarned(why))

    def _doubt(self, logits: Tensor, targets: Any, mask: Tensor | None) -> tuple[str, bool]:
        """Why classes are not certain ("" if they are), and whether another batch may show more."""
        shape = logits.shape
        if logits.ndim < 2 or shape[-1] < 2:
            raise _refusal(f"outputs of the shape {tuple(shape)} have no axis of classes at their end")
        is_tensor = isinstance(targets, Tensor)
        fit_last = is_tensor and targets.shape == shape[:-1] and not targets.is_floating_point()
        second = ((shape[0], *shape[2:]), (shape[0], 1, *shape[2:]))
        fit_second = is_tensor and logits.ndim > 2 and shape[1] > 1 and targets.shape in second
        is_softmax = self._is_softmax(logits, targets, -1)
        if is_softmax:
            return "", False
        if (fit_second and not fit_last) or (
            logits.ndim > 2 and shape[1] > 1 and self._is_softmax(logits, targets, 1)
        ):
            raise _second_axis(logits)
        if fit_last and fit_second:
            return "axis 1 is as long, and the targets would fit it as well", True
        if fit_last:
            return ("its criterion is not that of a softmax" if is_softmax is False else ""), False
        if is_softmax is False:
            raise _refusal(
                "the criterion does not treat the model's outputs as logits of a softmax over the last axis"
            )
        if self._has_channels(logits):
            raise _refusal(
                f"outputs of the shape {tuple(shape)} come from a convolution, so their last axis is no class"
            )
        if not (is_tensor and targets.shape == shape):
            return "no targets show that they are", targets is None
        return _doubt_of_rows(targets if mask is None else targets[mask[..., 0]]), True

    @torch.no_grad()
    def _is_softmax(self, logits: Tensor, targets: Any, axis: int) -> bool | None:
        """Whether the criterion reads a softmax over `axis`; None if that cannot be told.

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


def _are_distributions(targets: Tensor) -> bool:
    """Whether they add up to 1 at each position, or to 0 where there is no label."""
    sums = targets.float().sum(-1)
    return bool((((sums - 1).abs() < _TOLERANCE) | (sums == 0)).all() and (targets >= 0).all())


def _doubt_of_rows(targets: Tensor) -> str:
    """For targets of the shape of the logits."""
    if not _are_distributions(targets):
        raise _refusal("the targets are neither classes nor distributions over them")
    is_soft = bool(((targets > 0) & (targets < 1)).any())
    return "" if is_soft else "targets of zeros and ones may also be independent labels"


def _refusal(why: str) -> ConfigError:
    return ConfigError(f"{why}: say what the outputs mean, by passing {CHOICES} {WHERE}")


def _second_axis(logits: Tensor) -> ConfigError:
    return ConfigError(
        f'logits of the shape {tuple(logits.shape)} have their classes on axis 1: pass outputs="classes", class_axis=1 '
        f"{WHERE}"
    )
