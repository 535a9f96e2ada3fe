"""Finds master weights that no optimizer shows, by what they do: the next update erases what the site has written.

A sample of a weight is taken after each update, and again once the site has done its part of the step. The weights
are only read, so nothing is found before the site's first exchange.
"""

from __future__ import annotations

import collections
import contextlib
import gc
import logging
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.codistill.master_weights import contains
from p2pcodistill.core.distributed.shards import to_local

_NUM_RUNS, _RUN = 16, 32
"""A sample has so many runs of so many neighbouring numbers."""
_MIN_NUMBERS = 8
"""With fewer, an update could undo a write by chance."""
_MAX_PACE_RATIO, _MAX_KEPT_SHARE = 3.0, 0.05
"""An update that erases a write is about as long as the update before it, and keeps no part of the write."""
_MAX_SURVIVED, _MAX_JUDGED = 2, 32
"""A weight is no longer watched once so many writes have survived, or have been judged."""

_logger = logging.getLogger("p2pcodistill")


class ErasedWrites:
    """Watches the first, a middle and the last of the trained `parameters`, at this rank alone."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        sizes = {
            name: own.numel()
            for name, weight in sorted(parameters.items())
            if weight.requires_grad and _is_readable(own := to_local(weight).detach())
        }
        least = max(_MIN_NUMBERS, min(_NUM_RUNS * _RUN, max(sizes.values(), default=0)))
        names = [name for name, size in sizes.items() if size >= least]
        chosen = [names[0], names[len(names) // 2], names[-1]] if names else []
        self._watches = {name: _Watch(parameters[name]) for name in chosen}
        self._trained = [weight for weight in parameters.values() if weight.requires_grad]
        self._has_warned = False

    def before_update(self) -> None:
        """Call it whenever the site may have written into the weights."""
        for watch in self._watches.values():
            watch.note_written()

    def after_update(self) -> str | None:
        """The name of a weight that updates overwrite with a copy of it, if one has been found now."""
        for name, watch in [*self._watches.items()]:
            moved_run = watch.after_update()
            if moved_run is not None or watch.is_done:
                del self._watches[name]
            if moved_run is not None and self._has_copy(watch, moved_run):
                return name
            # Without a copy, it may be a solver, which finds the site's optimum anew.
            if moved_run is not None and not self._has_warned:
                self._has_warned = True
                _logger.warning(
                    "an update has undone what the other sites had added to %r. If the script keeps master copies of the "
                    "weights, the sites learn nothing from each other: update the model's own parameters instead",
                    name,
                )
        return None

    def _has_copy(self, watch: _Watch, run: int) -> bool:
        """Whether another tensor of this process has the numbers of this `run`, perhaps with more bits. Trained weights do
        not count, since the site writes into them, too."""
        sought = watch.runs()[run]
        samples = (sample for each in (watch, *self._watches.values()) for sample in each.samples)
        own = {_address_of(each) for each in (sought, *samples, *self._trained)}
        for tensor in (each for each in gc.get_objects() if issubclass(type(each), Tensor)):
            with contextlib.suppress(RuntimeError):  # nested tensors and packed formats cannot be searched
                if (address := _address_of(tensor)) and address not in own and contains(tensor, sought):
                    return True
        return False


class _Sample(NamedTuple):
    """Runs of a weight on the host. Those of a GPU are there once their copy has `arrived`."""

    runs: Tensor
    arrived: torch.cuda.Event | None


class _Step(NamedTuple):
    """A weight after an update, and after what the site has then written."""

    updated: _Sample
    written: _Sample


class _Watch:
    """Of one `weight`."""

    def __init__(self, weight: Tensor) -> None:
        self.weight = weight
        self._steps: collections.deque[_Step] = collections.deque()
        self._num_survived = self._num_judged = 0

    @property
    def is_done(self) -> bool:
        return self._num_survived >= _MAX_SURVIVED or self._num_judged >= _MAX_JUDGED

    @property
    def samples(self) -> list[Tensor]:
        return [sample.runs for step in self._steps for sample in step]

    def note_written(self) -> None:
        if self._steps:
            self._steps[-1] = _Step(self._steps[-1].updated, self._sample())

    def after_update(self) -> int | None:
        """If an update is now known to have erased a write, returns a run that this update has moved."""
        steps = self._steps
        steps.append(_Step(sample := self._sample(), sample))
        while len(steps) >= 3 and ((arrived := steps[2].updated.arrived) is None or arrived.query()):  # type: ignore[no-untyped-call]
            if (moved_run := self._judge(steps.popleft(), steps[0], steps[1].updated.runs)) is not None:
                return moved_run
        return None

    def _judge(self, earlier: _Step, step: _Step, later: Tensor) -> int | None:
        """A master copy goes on from where the weight was before the write, as if there had been none. So does a sound
        script near its equilibrium if the site writes at every step, which is why the `earlier` step must have no write."""
        updated, written = step.updated.runs, step.written.runs
        if torch.equal(updated, written) or not torch.equal(earlier.updated.runs, earlier.written.runs):
            return None
        # Clipping and pruning also undo a write, wherever they hold a number at a bound or at zero.
        is_free = (later.min() < later) & (later < later.max()) & (later != 0)
        here = updated.double()
        write, last_move, move = (
            is_free * (written.double() - here),
            is_free * (here - earlier.updated.runs.double()),
            is_free * (later.double() - here),
        )
        if is_free.sum() < _MIN_NUMBERS or not write.norm() > last_move.norm():  # one update hides it
            return None
        self._num_judged += 1
        self._num_survived += bool(2 * (move - write).norm() < move.norm())
        is_back = (
            0 < 2 * move.norm() < (move - write).norm() and move.norm() <= _MAX_PACE_RATIO * last_move.norm()
        )
        kept_share = ((move - last_move) * write).sum() / write.square().sum()
        return _most_moved(move) if is_back and abs(kept_share) < _MAX_KEPT_SHARE else None

    def runs(self) -> Tensor:
        flat = to_local(self.weight).detach().reshape(-1)
        num_runs = max(1, min(_NUM_RUNS, len(flat) // _RUN))
        return flat.as_strided((num_runs, min(_RUN, len(flat))), (len(flat) // num_runs, 1))

    def _sample(self) -> _Sample:
        runs = self.runs().clone(memory_format=torch.contiguous_format)
        if not runs.is_cuda:
            return _Sample(runs.cpu(), None)
        on_host = runs.to("cpu", non_blocking=True)
        return _Sample(on_host, torch.cuda.current_stream(runs.device).record_event())


def _most_moved(move: Tensor) -> int:
    """The run in which most numbers have moved."""
    return int((move != 0).sum(dim=1).argmax())


def _is_readable(tensor: Tensor) -> bool:
    """Whether it has plain numbers, one after the other. FSDP2 frees the memory of tensors that it keeps."""
    if type(tensor) is not Tensor or tensor.layout != torch.strided or not (tensor.is_cpu or tensor.is_cuda):
        return False
    has_memory = (
        tensor.untyped_storage().nbytes() >= (tensor.storage_offset() + tensor.numel()) * tensor.itemsize
    )
    return tensor.is_floating_point() and tensor.is_contiguous() and has_memory


def _address_of(tensor: Tensor) -> int | None:
    """Of the memory in which this rank has its numbers. Tensors of compilers and of lazy modules have none, and outputs of
    a CUDA graph lose theirs."""
    with contextlib.suppress(RuntimeError, ValueError):
        if _is_readable(own := to_local(tensor).detach()):
            return own.untyped_storage().data_ptr()
    return None
