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
"""The keyframe of a smaller model has so few chunks that hardly any transfer would be saved."""
_MIN_FREE_MODELS = 8
"""The file is only written if the disk has room for this many models, since the store and training checkpoints matter
more."""


class SavedInitialWeights:
    """Saves the weights of `student`, whose fingerprint is `start`, if that can save a transfer. All ranks make the same
    calls.

    Until it is known whether training resumes, the new file is staged beside that of an earlier launch.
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
        self._samples: Mapping[str, Tensor] = {}  # the sampled values of `frame`
        self.frame: InitialKeyframe | None = None
        """The initial weights as a keyframe. Only rank 0 has it."""
        self.save()
        if not self._is_used:
            self.settle()

    def save(self) -> None:
        """Save the student's present weights as the initial weights."""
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
        require_disk_space(staged.parent, _MIN_FREE_MODELS * sum(each.nbytes for each in tensors.values()))
        with open(staged, "wb", opener=private) as file:
            write_initial_keyframe(tensors.items(), file)
        return _open(staged)

    def settle(self, *, is_resumed: bool = False) -> None:
        """Keep the new file or the earlier launch's, once the script has loaded its initial weights or its checkpoint. The
        node can then compare the teachers' initial weights with it."""
        with awaiting_rank_zero(self._ranks if is_resumed and self._is_used else Ranks()):
            self._settle(is_resumed=is_resumed)

    def _settle(self, *, is_resumed: bool) -> None:
        if self._path is not None:
            with contextlib.suppress(OSError, ValueError, RefusedError):
                if not is_resumed or self._is_start():
                    self._path.with_suffix(".new").replace(self._path)
                elif self._has_same_schema(earlier := _open(self._path)) and earlier.is_intact():
                    samples = self._start.samples_of(earlier.tensor)
                    if self._start.has_samples(samples):
                        self.frame, self._samples = earlier, samples
        self.close(has_finished=False)
        if self._exchange is not None:
            self._exchange.hold_start(self.frame)

    def _is_start(self) -> bool:
        """Whether `frame` has the site's initial weights. It does not if the site has resumed without the earlier file, or
        has adopted a neighbour's initial weights."""
        return (
            self.frame is not None
            and self._has_same_schema(self.frame)
            and self._start.has_samples(self._samples)
        )

    def _has_same_schema(self, frame: InitialKeyframe) -> bool:
        return all(frame.has(*each) for each in self._student.read().tensors.items())

    def before_publishing(self, step: int, run_steps: float, *, is_awaited: bool, is_declined: bool) -> None:
        """On the ranks that publish, have this launch's first checkpoint encoded as a delta from the initial weights.

        That is skipped if the student has moved far from them. The delta would then be almost as large as a keyframe, which
        students with other initial weights need in addition."""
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
