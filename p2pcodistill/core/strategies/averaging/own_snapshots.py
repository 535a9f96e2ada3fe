"""Delay compensation for averaging: keeps snapshots of the student's own weights, to compare with a neighbour's late
checkpoint.

A checkpoint is stale when it arrives, and moving towards it would undo the steps made meanwhile. Instead, the student
adds a fraction of the difference between two snapshots: the neighbour's, and its own of about the same time, the
*origin*.

No difference may be applied twice. So a snapshot is only used for a neighbour until the student has averaged with that
neighbour, and a checkpoint that is older than all snapshots is skipped. The student keeps two snapshots, however slow the
links are, and interpolates between them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.strategies.averaging.arithmetic import ReferenceWeights, copy_of

MAX_ANNOUNCED = 64
"""The maximum number of announced, but not yet processed, versions that are tracked for each teacher."""


@dataclass(slots=True)
class _Snapshot:
    copy: Snapshot
    outdated_for: set[str] = field(default_factory=set)


class OwnSnapshots:
    """The snapshots of a student with these `teachers`. They are in host memory, and are copied from a GPU on the side
    stream `copy_stream`."""

    def __init__(self, teachers: Collection[str], copy_stream: CopyStream) -> None:
        self._teachers, self._copy_stream = frozenset(teachers), copy_stream
        self._snapshots: dict[int, _Snapshot] = {}  # by step
        # For each teacher, the student's step at which each version was first announced.
        self._announced: dict[str, dict[Version, int]] = {}
        # For each teacher, the last version that was processed, whether or not it was averaged.
        self._settled: dict[str, Version] = {}

    def remember(self, step: int, state: Mapping[str, Tensor], interval_steps: float) -> Snapshot:
        """Keep a copy of `state`, which the student publishes after `step` updates. Returns that copy."""
        used_up = [at for at, each in self._snapshots.items() if each.outdated_for >= self._teachers]
        if not used_up and len(self._snapshots) > 1:
            older, newer = sorted(self._snapshots)
            near = interval_steps / 2
            is_awaited = any(
                name not in self._snapshots[older].outdated_for and older - near <= at < newer - near
                for name, announced in self._announced.items()
                for at in announced.values()
            )
            used_up = [newer if is_awaited else older]
        if used_up:
            del self._snapshots[used_up[0]]  # free its memory before the next snapshot is allocated
        self._snapshots[step] = _Snapshot(copy := copy_of(state, state, self._copy_stream))
        return copy

    def present(self, step: int) -> list[Snapshot]:
        """Return the snapshot taken after `step` updates, in a list. The list is empty if there is none, or if an
        averaging step has changed the weights since."""
        snapshot = self._snapshots.get(step)
        return [] if snapshot is None or snapshot.outdated_for else [snapshot.copy]

    def forget_snapshots(self) -> None:
        """Delete all snapshots. Call this when the student's weights have been replaced, or when averaging has ended."""
        self._snapshots = {}

    def note_announced(self, newest: Mapping[str, Version], step: int) -> None:
        """Record that the teachers' `newest` versions have been announced by the student's `step`."""
        for name, version in newest.items():
            announced = self._announced.setdefault(name, {})
            announced.setdefault(version, step)
            while len(announced) > MAX_ANNOUNCED:
                del announced[next(iter(announced))]

    def note_move(self, name: str, peers: Collection[str]) -> None:
        """Record an averaging step with the teacher `name`. `peers` are the teachers in the same table of the schedule.

        The existing snapshots stay usable only for the other `peers`, because the mixing coefficients of one table sum to
        at most 1, whereas those of several tables may exceed it."""
        outdated_for = self._teachers.difference(peers) | {name}
        for snapshot in self._snapshots.values():
            snapshot.outdated_for |= outdated_for

    def is_new(self, name: str, version: Version) -> bool:
        """Whether this version of the teacher `name` is newer than the last one that was processed."""
        settled = self._settled.get(name)
        return settled is None or is_overtaken(settled, version)

    def settle(self, name: str, version: Version) -> None:
        """Ignore this checkpoint and older ones from now on, whether or not it was averaged."""
        self._settled[name] = version
        announced = self._announced.get(name, {})
        self._announced[name] = {known: at for known, at in announced.items() if is_overtaken(version, known)}

    def find(
        self, name: str, version: Version, step: int, interval_steps: float, *, like_step: float
    ) -> ReferenceWeights | None:
        """Return the origin for this version after `step` updates, or None if no usable snapshot is old enough.

        `like_step` is the step at which the student has the same progress as that version. If the two sites train at
        about the same speed, the origin is the student's weights at `like_step`. Otherwise, it is its weights at the step
        at which the version was announced."""
        # The announcement of a newer version implies that this one existed by then.
        since = [
            at for known, at in self._announced.get(name, {}).items() if not is_overtaken(known, version)
        ]
        if not since:
            return None
        usable = {at: each.copy for at, each in self._snapshots.items() if name not in each.outdated_for}

        def weights_of(at: int) -> Mapping[str, Tensor] | None:
            return usable[at].for_training() if at in usable else None

        near, time = interval_steps / 2, float(min(since))
        if abs(time - like_step) <= interval_steps and any(abs(at - like_step) <= near for at in usable):
            time = like_step
        by_distance = [*sorted(usable, key=lambda at: abs(time - at)), step]
        for at in by_distance:
            if abs(time - at) <= near:
                return ReferenceWeights(weights_of(at))
        if not min(by_distance) < time < step:
            return None
        earlier, later = max(at for at in usable if at < time), min(at for at in by_distance if at > time)
        return ReferenceWeights(weights_of(earlier), weights_of(later), (time - earlier) / (later - earlier))

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data. The snapshots are not saved, since a resumed run takes new ones."""
        return {
            "settled": {name: list(version) for name, version in self._settled.items()},
            "heard": {
                name: [[*known, at] for known, at in announced.items()]
                for name, announced in self._announced.items()
            },
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._snapshots = {}
        self._settled = {name: Version(*version) for name, version in saved["settled"].items()}
        self._announced = {
            name: {Version(incarnation, known): at for incarnation, known, at in announced}
            for name, announced in saved["heard"].items()
        }
