"""Learning from weights: the student's trained weights move towards those of its teachers when newer ones arrive.

This makes sense for sites with a common start, as in fine-tuning or with a shared seed: their models stay close enough for a
mean of the weights to be a model, too. There are no rounds, and nobody waits. So a copy is late when it arrives, and moving
towards it would undo the steps made meanwhile. Instead, the student adds a share of the *difference between two snapshots*:
the teacher's, and its own from about the time when that one was announced.

Two things keep late copies from being counted twice. A student remembers its own snapshots only from after it last moved
towards a teacher, and it leaves out a version that is older than these: a later one will not be. It keeps two snapshots,
however slow the links are, and interpolates between them.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.snapshot import own_names
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.teachers.copying import in_training_mode, on_host
from p2pcodistill.core.teachers.part import ModelPart

MAX_HEARD = 64
"""Versions of a teacher that may be on their way."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The student's weights at a `position` from 0 to 1 between two snapshots. None stands for its present weights."""

    earlier: Mapping[str, Tensor] | None = None
    later: Mapping[str, Tensor] | None = None
    position: float = 0.0

    def tensor(self, name: str, present: Mapping[str, Tensor]) -> Tensor:
        """One of these weights. It may be the snapshot's own tensor."""
        earlier = (self.earlier or present)[name]
        if not self.position:
            return earlier
        earlier = earlier.to(torch.promote_types(earlier.dtype, torch.float32))
        return earlier.lerp((self.later or present)[name].to(earlier), self.position)


@dataclass(frozen=True, slots=True)
class WeightDelta:
    """What a student adds to its weights to move towards a teacher's. Buffers, such as codebooks, could leave their range by
    a difference: they move by `share` of the way to `buffers`. All of it is on the host."""

    differences: dict[str, Tensor]
    buffers: dict[str, Tensor]
    share: float
    origin: Origin = Origin()
    """From which weights the `differences` were taken."""

    def amounts(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """By how much each tensor of `state` moves now."""
        moved = dict(self.differences)
        for name, theirs in self.buffers.items():
            moved[name] = (theirs - state[name].to(theirs)) * self.share
        return moved

    def scaled(self, factor: float, *, but: Container[str]) -> WeightDelta:
        """A part of this move, which is used up by that. The part holds on to no snapshot."""
        differences = {name: each.mul_(factor) for name, each in self.differences.items() if name not in but}
        return WeightDelta(differences, self.buffers, self.share * factor)


class WeightAveraging:
    """Moves `student` by `share` of the way towards the mean of its `teachers`, a schedule of tables with their weights.

    The student publishes about every `interval_steps`. All ranks have to make the same calls at the same steps. Memory: up
    to two snapshots and one move on the host, while any teacher has the same `start`.

    Running statistics are left alone: they describe this site's inputs, which may come from another scanner, and follow
    the new weights within a few steps.
    """

    def __init__(
        self,
        student: ModelPart,
        start: Start,
        teachers: Sequence[Mapping[str, float]],
        *,
        share: float,
        interval_steps: int,
    ) -> None:
        self._student, self.start = student, start
        self._buffers = student.read().buffers
        self._statistics = running_statistics(student)
        self._interval_steps = interval_steps
        # Every version of every teacher counts, whoever's turn it is. So the shares are means over the tables.
        self._shares: dict[str, float] = {}
        for table in teachers:
            for name, weight in table.items():
                own = share * weight / sum(table.values()) / len(teachers)
                self._shares[name] = self._shares.get(name, 0.0) + own
        self._unlike: set[str] = set()
        self._snapshots: dict[int, dict[str, Tensor]] = {}  # by step, oldest first
        self._heard: dict[str, dict[Version, int]] = {}  # the student's step when a version was announced
        # The last version of each teacher that counted or was left out, and the last step at which the student moved to it.
        self._settled: dict[str, Version] = {}
        self._moved: dict[str, int] = {}

    def remember(self, step: int) -> None:
        """Call this when the student publishes, after `step` updates."""
        if self._unlike >= self._shares.keys():
            return
        if len(self._snapshots) > 1:
            older, newer = sorted(self._snapshots)
            near = self._interval_steps / 2
            is_awaited = any(
                self._moved.get(name, -1) <= older and older - near <= at < newer - near
                for name, heard in self._heard.items()
                for at in heard.values()
            )
            del self._snapshots[newer if is_awaited else older]
        self._snapshots[step] = on_host(floats_of(self._student))

    def forget_snapshots(self) -> None:
        """Free their memory: nothing more will be compared."""
        self._snapshots = {}

    def hear(self, newest: Mapping[str, Version], step: int) -> None:
        """Note which versions are known after `step` updates."""
        for name, version in newest.items():
            heard = self._heard.setdefault(name, {})
            heard.setdefault(version, step)
            while len(heard) > MAX_HEARD:
                del heard[next(iter(heard))]

    def is_new(self, name: str, version: Version) -> bool:
        """Whether this version of the teacher `name` has yet to be considered."""
        settled = self._settled.get(name)
        return settled is None or is_overtaken(settled, version)

    def settle(self, name: str, version: Version) -> None:
        """Whatever has come of this version, only newer ones count from now on."""
        self._settled[name] = version
        heard = self._heard.get(name, {})
        self._heard[name] = {known: at for known, at in heard.items() if is_overtaken(version, known)}

    def is_like(self, name: str, told: Tensor | None) -> bool:
        """Whether the teacher `name`, whose checkpoint tells this of its start, began with the same weights."""
        self.start.reconsider(told)
        is_same = self.start.is_same(told)
        (self._unlike.discard if is_same else self._unlike.add)(name)
        return is_same

    def find_move(
        self, name: str, version: Version, theirs: Mapping[str, Tensor], step: int
    ) -> WeightDelta | None:
        """What to add for this version, whose tensors are `theirs`, after `step` updates. None if it is too late."""
        own = self._find_own(name, version, step)
        return None if own is None else self._move(own, theirs, self._shares[name], self._statistics)

    def move_again(self, name: str, theirs: Mapping[str, Tensor]) -> WeightDelta:
        """The move towards the last weights of a teacher, which are never late."""
        return self._move(Origin(), theirs, self._shares[name], self._statistics)

    def move_onto(self, theirs: Mapping[str, Tensor]) -> WeightDelta:
        """What replaces the student's weights and statistics with these."""
        return self._move(Origin(), theirs, 1.0, ())

    def _move(
        self, origin: Origin, theirs: Mapping[str, Tensor], share: float, left_out: Container[str]
    ) -> WeightDelta:
        move, present = WeightDelta({}, {}, share, origin), floats_of(self._student)
        for tensor_name, ours in (origin.earlier or present).items():
            if tensor_name in left_out:
                continue
            wide = torch.promote_types(ours.dtype, torch.float32)
            target = theirs[tensor_name].to("cpu", wide, copy=True)
            if tensor_name in self._buffers:
                move.buffers[tensor_name] = target
            else:
                target.sub_(origin.tensor(tensor_name, present).to(target))
                move.differences[tensor_name] = target.mul_(share)
        return move

    @torch.no_grad()
    def carry_out(self, name: str, move: WeightDelta, step: int) -> dict[str, Tensor]:
        """Move the student towards the teacher `name`. Returns by how much each tensor has moved."""
        with in_training_mode(self._student.module):
            state = floats_of(self._student)
            moved = move.amounts(state)
            for tensor_name, amount in moved.items():
                state[tensor_name].add_(amount.to(state[tensor_name]))
        self._moved[name] = step
        of_use = min(self._moved.get(teacher, -1) for teacher in self._shares)
        # A snapshot from this very step was taken before the move.
        self._snapshots = {at: own for at, own in self._snapshots.items() if at >= of_use and at != step}
        return moved

    def _find_own(self, name: str, version: Version, step: int) -> Origin | None:
        """The student's weights to compare with this version. None if that is too late."""
        # If a newer version was known, this one could have been known too.
        since = [at for known, at in self._heard.get(name, {}).items() if not is_overtaken(known, version)]
        if not since:
            return None
        heard = min(since)
        last = self._moved.get(name, -1)
        of_use = {at: own for at, own in self._snapshots.items() if at >= last}
        if version.step in of_use and abs(heard - version.step) <= self._interval_steps:
            heard = version.step  # the sites are as fast as each other
        by_distance = [*sorted(of_use, key=lambda at: abs(heard - at)), step]
        for at in by_distance:
            if abs(heard - at) <= self._interval_steps / 2:
                return Origin(of_use.get(at))
        if not min(by_distance) < heard < step:
            return None
        earlier, later = max(at for at in of_use if at < heard), min(at for at in by_distance if at > heard)
        return Origin(of_use[earlier], of_use.get(later), (heard - earlier) / (later - earlier))

    def state_dict(self) -> dict[str, Any]:
        """Plain data. Snapshots are left out: after a resume, the next ones will do."""
        return {
            "settled": {name: list(version) for name, version in self._settled.items()},
            "moved": dict(self._moved),
            "heard": {
                name: [[*known, at] for known, at in heard.items()] for name, heard in self._heard.items()
            },
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue from `saved`."""
        self._snapshots = {}
        self._settled = {name: Version(*version) for name, version in saved["settled"].items()}
        self._moved = {name: step for name, step in saved["moved"].items() if name in self._shares}
        self._heard = {
            name: {Version(incarnation, known): at for incarnation, known, at in heard}
            for name, heard in saved["heard"].items()
        }


def floats_of(part: ModelPart) -> dict[str, Tensor]:
    """The tensors of `part` that can be averaged: its own, as they are now. Of sharded ones, this rank's parts."""
    return {
        name: to_local(tensor) for name, tensor in part.read().tensors.items() if tensor.is_floating_point()
    }


def running_statistics(part: ModelPart) -> frozenset[str]:
    """The names of the means and variances that batch norm, and others like it, have measured; those that travel."""
    own_name = own_names(part.module)
    names = {
        own_name(f"{path}.{name}".lstrip("."))
        for path, module in part.module.named_modules(remove_duplicate=False)
        if isinstance(module, _NormBase)
        for name in ("running_mean", "running_var")
    }
    return frozenset(names & floats_of(part).keys())
