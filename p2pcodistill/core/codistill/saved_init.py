"""Saves the student's initial weights on rank 0's disk, so that sites with the same initial weights need not transfer
them: see `checkpoint.initial_keyframe`."""

from __future__ import annotations

import contextlib
import io
import mmap
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe, write_initial_keyframe
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.codistill.exchange import Exchange, InitialWeightsExchange
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.barriers import awaiting_rank_zero
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, gather_to_rank0, require_disk_space
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.files.private import private
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import RefusedError

MIN_WEIGHTS = 1 << 16
"""The keyframe of a smaller model has so few chunks that next to none could be spared."""
_SPARE_MODELS = 8
"""The disk must have room for so many. The store and the training checkpoints matter more."""


class SavedInitialWeights:
    """The file with the weights of `student` whose fingerprint is `start`, if one is useful. All ranks make the same
    calls.

    Until it is known whether training resumes, it is kept beside the file of an earlier launch.
    """

    def __init__(
        self, student: ModelPart, start: InitFingerprint, exchange: Exchange, ranks: Ranks, *, is_useful: bool
    ) -> None:
        self._student, self._start, self._ranks = student, start, ranks
        self._exchange = exchange if isinstance(exchange, InitialWeightsExchange) else None
        is_large = sum(each.numel() for each in student.read().tensors.values()) >= MIN_WEIGHTS
        self._is_used = is_useful and is_large and self._exchange is not None
        self._path = (
            self._exchange.start_path if self._exchange and self._is_used and not ranks.rank else None
        )
        self._has_published = False
        self._samples: Mapping[str, Tensor] = {}  # those of the `frame`
        self.frame: InitialKeyframe | None = None
        """Only rank 0 has it."""
        self.save()
        if not self._is_used:
            self.settle()

    def save(self) -> None:
        """Take the student's present weights."""
        if not self._is_used:
            return
        self.frame, self._samples = None, self._start.samples
        try:
            with gather_to_rank0(self._ranks, self._student.read().tensors) as tensors:
                if tensors is not None:
                    self.frame = self._write(tensors)
        except (OSError, RefusedError) as error:
            warn(f"the initial weights cannot be kept, so they will travel: {error}")
            self.close(has_finished=False)

    def _write(self, tensors: Mapping[str, LazyFullTensor]) -> InitialKeyframe:
        if self._path is None:
            write_initial_keyframe(tensors.items(), frame := io.BytesIO())
            return InitialKeyframe(frame.getvalue())
        staged = self._path.with_suffix(".new")
        staged.unlink(missing_ok=True)  # a mapped file must not change
        require_disk_space(staged.parent, _SPARE_MODELS * sum(each.nbytes for each in tensors.values()))
        with open(staged, "wb", opener=private) as file:
            write_initial_keyframe(tensors.items(), file)
        return _open(staged)

    def settle(self, *, is_resumed: bool = False) -> None:
        """The script has loaded what it begins with, so the node need not wait any longer with the teachers' starts."""
        with awaiting_rank_zero(self._ranks if is_resumed and self._is_used else Ranks()):
            self._settle(is_resumed=is_resumed)

    def _settle(self, *, is_resumed: bool) -> None:
        if self._path is not None:
            with contextlib.suppress(OSError, ValueError, RefusedError):
                if not is_resumed or self._is_start():
                    self._path.with_suffix(".new").replace(self._path)
                elif self._fits(earlier := _open(self._path)) and earlier.is_intact():
                    samples = self._start.samples_of(earlier.tensor)
                    if self._start.has_samples(samples):
                        self.frame, self._samples = earlier, samples
        self.close(has_finished=False)
        if self._exchange is not None:
            self._exchange.hold_start(self.frame)

    def _is_start(self) -> bool:
        """The `frame` is not if the site has resumed without its file, or has adopted a neighbour's start."""
        return self.frame is not None and self._fits(self.frame) and self._start.has_samples(self._samples)

    def _fits(self, frame: InitialKeyframe) -> bool:
        return all(frame.has(*each) for each in self._student.read().tensors.items())

    def before_publishing(self, step: int, run_steps: float, *, is_awaited: bool, is_declined: bool) -> None:
        """On the ranks that publish: let the first chain of this launch begin with the start, unless the student has left
        that far behind. Then the change would cost much of a keyframe, on top of one for students with another start."""
        if self._has_published or self._exchange is None or not self._is_used:
            return
        if self._ranks.broadcast_object(is_declined) if self._student.is_sharded else is_declined:
            return
        self._has_published = True
        if step and self._start.is_near(self._student.read()) and self.frame and self._is_start():
            self._exchange.begin_with(self.frame, run_steps, is_awaited=is_awaited)

    def close(self, *, has_finished: bool) -> None:
        """Remove the files that no later launch needs. The `frame` can still be read."""
        with contextlib.suppress(OSError):
            if self._path is not None:
                self._path.with_suffix(".new").unlink(missing_ok=True)
                if has_finished:
                    self._path.unlink()


def _open(path: Path) -> InitialKeyframe:
    with path.open("rb") as file:
        return InitialKeyframe(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
