"""Decides when distillation starts: from all teachers once the student overfits, and before that only from teachers with
a clearly lower validation loss.

Any other teacher slows the student down, even if an ensemble with it validates better. So it *waits*, and does not run.

    overfits:  the student's validation loss is `GAP` above its recent training loss; this is permanent
    leads:     the teacher's own validation loss is `LEAD` below the student's

Where the two losses are not available in one unit, as without validation data, the run's progress (`RunClock`) replaces
the first test.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.mixture import MixtureLoss
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.validation.predictions import LabelLoss

GAP = 0.05
LEAD = 0.05
"""Relative differences between losses; see the module's docstring. A smaller one may be noise, and distillation slows down
a student that neither overfits nor lags."""
_MIN_GAP = -0.5
"""A relative gap below this means that the training and validation losses are not comparable, as with a large margin or
heavy augmentation."""
_ALONE = 1e6
"""Odds so high that the mixture is effectively the teacher alone."""
_MAX_BATCHES = 32
"""The maximum number of batches from which the recent training loss is computed."""
_MIN_RECENT_STEPS = 5
_RECENT_SHARE = 1 / 8
"""The recent training loss covers this fraction of the steps so far, and at least `_MIN_RECENT_STEPS`."""
_MAX_STRIDE_STEPS = 7
"""The largest stride between sampled steps. It is prime, so that it does not align with a loop that alternates between
kinds of batches."""
_MIN_THINNED_LOGITS, _MIN_THINNED_POSITIONS, _THINNING = 1 << 28, 2048, 7
"""Computing the loss of this many logits takes a noticeable part of a step. So only every seventh position is used, if
enough positions remain."""


class DistillationTrigger:
    """One rank's state of this decision. All public attributes are the same on every rank.

    Unless the rule `applies`, no teacher ever waits.
    """

    def __init__(self, clock: RunClock, ranks: Ranks, *, applies: bool) -> None:
        self._clock, self._ranks = clock, ranks
        self.is_for_all = not applies
        """Whether distillation has been enabled for all teachers, permanently."""
        self.leaders: frozenset[str] = frozenset()
        self.unsound: frozenset[str] = frozenset()
        """The teachers whose loss was NaN when the `leaders` were last determined."""
        self.gap = math.nan
        """The fraction by which the validation loss last exceeded the training loss, or NaN if that is unknown."""
        self._recent: deque[tuple[int, Tensor]] = deque(maxlen=_MAX_BATCHES)  # steps, with sums and counts

    def admitted(self, teachers: Collection[str], step: int) -> set[str]:
        """Return the `teachers` for which distillation is not deferred."""
        return {*teachers} if self.admits_all(step) else {*teachers} & self.leaders

    def admits_all(self, step: int) -> bool:
        """Whether all teachers are admitted, and not only the `leaders`."""
        return self.is_for_all or (math.isnan(self.gap) and not self._clock.teachers_wait(step))

    def wants_batch(self, step: int) -> bool:
        """Whether the batches of the update after `step` are in the sample of the training loss."""
        return not self.is_for_all and step % min(_MAX_STRIDE_STEPS, 1 + step // 200) == 0

    def note_batch(self, outputs: OutputSpec, logits: Tensor, labels: Tensor, step: int) -> None:
        """Add a batch to the sample of the training loss. This does not synchronise with the device."""
        is_large = outputs.are_classes and outputs.class_axis == -1 and logits.numel() >= _MIN_THINNED_LOGITS
        if (
            is_large
            and (num_positions := outputs.positions(logits).numel()) >= _THINNING * _MIN_THINNED_POSITIONS
        ):
            taken = torch.arange(step % _THINNING, num_positions, _THINNING, device=logits.device)
            last = logits.ndim - 2
            logits, labels = logits.detach().flatten(0, last)[taken], labels.flatten(0, last)[taken]
        self._recent.append((step, LabelLoss.sums(outputs, logits, labels)))

    def note_validation(self, label_loss: float, step: int) -> None:
        """Update the gap from the student's default loss on the validation data, which is NaN if unknown. All ranks have
        to call this."""
        if self.is_for_all:
            return
        first_step = step - max(_MIN_RECENT_STEPS, _RECENT_SHARE * step)
        trained = LabelLoss([sums for at, sums in self._recent if at >= first_step]).mean(self._ranks)
        gap = label_loss / max(trained, 1e-30) - 1
        if math.isfinite(gap):
            self.gap = gap if gap > _MIN_GAP else math.nan
        if gap > GAP:
            self.is_for_all = True
            self._recent.clear()

    def note_teachers(self, loss_of: MixtureLoss, teachers: Collection[str], step: int) -> None:
        """Determine which of the `teachers` lead, unless all are admitted anyway. All ranks have to call this."""
        if not self.admits_all(step):
            own, losses = loss_of({}), {name: loss_of({name: _ALONE}) for name in teachers}
            self.leaders = frozenset(name for name in losses if losses[name] < own - LEAD * abs(own))
            self.unsound = frozenset(name for name in losses if math.isnan(losses[name]))

    def forget(self) -> None:
        """Reset the leaders and the gap, because the validation function has turned out to return a score."""
        self.leaders, self.gap = frozenset(), math.nan

    def rest_steps(self, step: int) -> int:
        """Return the number of steps until the student is validated again."""
        if math.isnan(self.gap):
            return step // 4
        return step // 6 if self.gap > GAP / 3 else step // 2

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return {
            "is_for_all": self.is_for_all,
            "leaders": sorted(self.leaders),
            "gap": None if math.isnan(self.gap) else self.gap,
            "recent": [(step, sums.tolist()) for step, sums in self._recent],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self.is_for_all |= state["is_for_all"]
        self.leaders = frozenset(state["leaders"])
        self.gap = math.nan if state["gap"] is None else state["gap"]
        self._recent.clear()
        self._recent.extend((step, torch.tensor(sums, device="cpu")) for step, sums in state["recent"])
