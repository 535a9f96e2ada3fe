"""Detects that a script keeps master copies of the weights where this library cannot see them. Its next update then
erases what averaging or the global model has written into the model.

A weight is sampled after each update, and again after `Codistiller.step` has made its own changes. The weights are only
read, so nothing is detected before the site's first exchange. This is a warning and not an error, because a solver that
recomputes the site's optimum in each update looks the same. So does an occasional large step of plain SGD. Therefore the
warning needs several erased writes, and few that have persisted.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.linalg import norm
from torch import Tensor

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.observer.sampling import HostCopy, Values, WeightSampler

_NUM_VALUES = 512
"""The size of a weight's sample."""
_MIN_NUMBERS = 8
"""With fewer, an update could undo a write by chance."""
_MAX_PACE_RATIO, _MAX_KEPT_SHARE = 3.0, 0.05
"""An update that erases a write is about as long as the update before it, and keeps no part of the write."""
_MIN_ERASED, _MIN_TRACE_SHARE = 2, 0.15
"""A warning needs so many erased writes, and two more for each write of which this share was kept."""
_MAX_SURVIVED, _MAX_JUDGED = 2, 32
"""A weight is no longer watched once so many writes have survived, or have been judged."""


class ErasedWritesCheck(Check):
    """Monitors some of the `parameters` from the first update on, at this rank alone, until it has warned."""

    def __init__(self, parameters: Callable[[], Mapping[str, Tensor]], warn: Callable[[str], None]) -> None:
        self._parameters, self._warn = parameters, warn
        self._watches: dict[str, _Watch] | None = None

    def before_update(self) -> None:
        for watch in (self._watches or {}).values():
            watch.note_written()

    def after_update(self, step: int) -> None:
        if self._watches is None:
            self._watches = _watches_of(self._parameters())
        for name, watch in [*self._watches.items()]:
            if watch.after_update():
                self._watches.clear()
                self._warn(
                    f"updates have repeatedly erased what the other sites had added to {name!r}. If the script keeps "
                    "master copies of the weights, this site learns nothing from the others: keep the weights in float32 "
                    "(with autocast, or a MixedPrecisionPolicy of FSDP2), and update the model's own parameters"
                )
                return
            if watch.is_done:
                del self._watches[name]


def _watches_of(parameters: Mapping[str, Tensor]) -> dict[str, _Watch]:
    """Of the first, a middle and the last of those that are trained."""
    trained = {name: weight for name, weight in sorted(parameters.items()) if weight.requires_grad}
    sizes = WeightSampler(trained, _NUM_VALUES).layout.sizes
    least = max(_MIN_NUMBERS, max(sizes.values(), default=0))
    names = [name for name, size in sizes.items() if size >= least]
    chosen = [names[0], names[len(names) // 2], names[-1]] if names else []
    return {name: _Watch(parameters[name]) for name in chosen}


class _Step(NamedTuple):
    """A weight after an update, and after what the site has then written."""

    updated: HostCopy
    written: HostCopy


class _Watch:
    """Of one `weight`."""

    def __init__(self, weight: Tensor) -> None:
        self._sampler = WeightSampler({"": weight}, _NUM_VALUES)
        self._steps: collections.deque[_Step] = collections.deque()
        self._num_survived = self._num_judged = self._num_erased = self._num_traces = 0

    @property
    def is_done(self) -> bool:
        return self._num_survived >= _MAX_SURVIVED or self._num_judged >= _MAX_JUDGED

    def note_written(self) -> None:
        if self._steps:
            self._steps[-1] = _Step(self._steps[-1].updated, self._sample())

    def after_update(self) -> bool:
        """Whether updates are now known to erase the writes."""
        steps = self._steps
        steps.append(_Step(sample := self._sample(), sample))
        while len(steps) >= 3 and steps[2].updated.has_arrived():
            copies = (*steps.popleft(), *steps[0], steps[1].updated)
            self._num_erased += self._is_erased(*(values for each in copies for values in each.read()))
        return self._num_erased >= _MIN_ERASED + 2 * self._num_traces

    @np.errstate(all="ignore")
    def _is_erased(self, *samples: Values) -> bool:
        """A master copy goes on from where the weight was before the write, as if there had been none. So does a sound
        script near its equilibrium if the site writes at every step, which is why the earlier step must have no write."""
        if len(samples) < 5:  # the weight's storage was freed, as FSDP2 does
            return False
        earlier, earlier_written, updated, written, later = (each.astype(np.float64) for each in samples)
        if np.array_equal(updated, written) or not np.array_equal(earlier, earlier_written):
            return False
        # Clipping and pruning also undo a write, wherever they hold a number at a bound or at zero.
        is_free = (later.min() < later) & (later < later.max()) & (later != 0)
        write, last_move, move = (
            is_free * (written - updated),
            is_free * (updated - earlier),
            is_free * (later - updated),
        )
        if is_free.sum() < _MIN_NUMBERS or not norm(write) > norm(last_move):  # one update hides it
            return False
        self._num_judged += 1
        self._num_survived += bool(2 * norm(move - write) < norm(move))
        is_back = 0 < 2 * norm(move) < norm(move - write) and norm(move) <= _MAX_PACE_RATIO * norm(last_move)
        kept_share = (move - last_move) @ write / (write @ write)
        self._num_traces += bool(kept_share > _MIN_TRACE_SHARE)
        return bool(is_back and abs(kept_share) < _MAX_KEPT_SHARE)

    def _sample(self) -> HostCopy:
        sample = self._sampler.take()
        self._sampler.release()
        return HostCopy(sample.parts)
