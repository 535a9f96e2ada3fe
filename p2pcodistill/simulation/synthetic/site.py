"""Groups that train nothing: they publish checkpoints of the right size at the right times, and pass on their knowledge.

A synthetic checkpoint contains its site's `knowledge`, padded to the size of a real one. To save memory it may be scaled
down: each of its bytes then stands for several on the links and in events.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.manifest import MIN_CHUNK_BYTES
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.group.link_messages import (
    FrameOffered,
    FrameReady,
    KeyframeWanted,
    NodeOrder,
    ReferenceReady,
)
from p2pcodistill.core.telemetry import training_events
from p2pcodistill.core.transport.rate_limit import publishing_rate_limit
from p2pcodistill.simulation.synthetic.knowledge import (
    BYTES_PER_MEMBER,
    Knowledge,
    decode_knowledge,
    encode_knowledge,
    learn,
    learn_own,
    nothing,
    take_over,
)
from p2pcodistill.simulation.virtual.clock import VirtualClock
from p2pcodistill.simulation.virtual.node import VirtualNode

_MAX_DELTAS = MAX_CHAIN_FRAMES // 2
"""After this many delta frames in a row, a teacher's chain is replaced by a keyframe, as real ranks do."""

OnKnowledge = Callable[[float, str, Knowledge], None]
"""(virtual seconds, site, the knowledge that has just arrived there)."""


@dataclass(frozen=True, slots=True)
class SyntheticModel:
    """The sizes of a model's frames, in bytes on the links."""

    num_fp16_bytes: int
    keyframe_bytes: int
    delta_bytes: int

    @classmethod
    def of(
        cls, num_parameters: int, *, keyframe_ratio: float = 1.16, delta_ratio: float = 20.0
    ) -> SyntheticModel:
        """A model with `num_parameters`, whose frames are smaller than raw fp16 by these ratios."""
        num_fp16_bytes = 2 * num_parameters
        return cls(
            num_fp16_bytes,
            max(1, round(num_fp16_bytes / keyframe_ratio)),
            max(1, round(num_fp16_bytes / delta_ratio)),
        )

    def scale_for(self, num_members: int, *, chunk_bytes: int) -> int:
        """How many bytes on the links a byte in memory can stand for. Chunks and knowledge have minimum sizes."""
        smallest_bytes = min(self.keyframe_bytes, self.delta_bytes)
        return max(1, min(chunk_bytes // MIN_CHUNK_BYTES, smallest_bytes // (BYTES_PER_MEMBER * num_members)))


@dataclass(frozen=True, slots=True)
class SyntheticSchedule:
    """When a group publishes: `num_versions` times, every `interval_steps`, starting at `first_step`."""

    num_versions: int
    interval_steps: int
    step_time_s: float
    first_step: int = 0


class SyntheticRanks:
    """Simulates the group of one site, which uses new versions of its teachers at once.

    `turns` has a table of teachers for each exchange, used in rotation: only these go into the next version.
    """

    def __init__(
        self,
        site: VirtualNode,
        members: tuple[str, ...],
        turns: Sequence[Mapping[str, float]],
        model: SyntheticModel,
        schedule: SyntheticSchedule,
        clock: VirtualClock,
        *,
        bytes_scale: int = 1,
        on_knowledge: OnKnowledge | None = None,
    ) -> None:
        self._site, self._clock, self._on_knowledge = site, clock, on_knowledge
        self._model, self._schedule, self._scale = model, schedule, bytes_scale
        self._turns = turns
        self._num_members = len(members)
        self._member = members.index(site.name)
        # The codec, schema hash and fp16 size of every frame.
        self._kind = (
            "synthetic",
            hashlib.sha256(b"synthetic").digest(),
            -(-model.num_fp16_bytes // bytes_scale),
        )
        self._knowledge = nothing(self._num_members)
        self._held: dict[str, Knowledge] = {}  # the newest knowledge from each teacher
        self._rate_limit = publishing_rate_limit()
        self._num_published = 0
        self._num_deltas = 0
        self._needs_keyframe = True
        self._last_step = 0
        self._factor = 1.0
        self._is_corrupt = False
        self._launch = 0
        # The steps at the last change of speed, and the time of that.
        self._counted_steps, self._counted_s = 0.0, 0.0
        self._is_running = False

    @property
    def num_steps(self) -> int:
        """Completed updates."""
        return int(self._steps_now() + 1e-9)

    @property
    def has_finished(self) -> bool:
        """Whether all versions have been published."""
        return self._num_published == self._schedule.num_versions

    def launch(self, offers: Sequence[CheckpointOffer]) -> None:
        """See `ranks.VirtualRanks`."""
        self._launch += 1
        self._needs_keyframe = True
        self._is_corrupt = False
        self._counted_s, self._is_running = self._clock.now_s, True
        if not self.has_finished:
            last_step = self._step_of(self._schedule.num_versions - 1)
            self._site.report(
                training_events.TrainingStarted(self.num_steps, last_step, 0, 1, "virtual", "none")
            )
        for offer in offers:
            self._take_offer(offer.teacher)
        self._wait()

    def kill(self) -> None:
        """See `ranks.VirtualRanks`. Steps since the last published version are lost."""
        self._halt()
        self._counted_steps = float(self._last_step)

    def leave(self, done: Callable[[], None]) -> None:
        """See `ranks.VirtualRanks`."""
        self._halt()
        done()

    def obey(self, order: NodeOrder) -> None:
        """See `ranks.VirtualRanks`."""
        if isinstance(order, FrameOffered):
            self._take_offer(order.offer.teacher)
        elif isinstance(order, KeyframeWanted):
            self._make_keyframe()

    def slow_down(self, factor: float) -> None:
        """See `ranks.VirtualRanks`."""
        self._count()
        self._factor = factor
        self._launch += 1
        if self._is_running:
            self._wait()

    def forget(self) -> None:
        """See `ranks.VirtualRanks`. All versions are published again."""
        self._knowledge = nothing(self._num_members)
        self._held.clear()
        self._num_published = self._num_deltas = self._last_step = 0
        self._counted_steps = 0.0

    def corrupt(self) -> None:
        """See `ranks.VirtualRanks`. Ruined weights carry no knowledge."""
        self._is_corrupt = True

    # --- inside ------------------------------------------------------------------------------------------------------

    def _take_offer(self, origin: str) -> None:
        chain = self._site.store.chain(origin)
        version = chain[-1].version
        data = chain[-1].chunks[0]
        taken = self._held[origin] = take_over(data, self._num_members)
        self._site.report(training_events.TeacherSwapped(self.num_steps, origin, *version))
        if origin in self._turn():
            self._tell(taken)
        if len(chain) > _MAX_DELTAS:
            keyframe = self._encode(decode_knowledge(data, self._num_members), self._model.keyframe_bytes)
            self._site.take(
                ReferenceReady("", origin, version.incarnation, version.step, *self._kind), keyframe
            )

    def _make_keyframe(self) -> None:
        """Does nothing if the last frame was a keyframe."""
        if self._num_deltas:
            self._hand_over(self._last_step, None)

    def _turn(self) -> Mapping[str, float]:
        """The teachers that go into the next version."""
        return self._turns[self._num_published % len(self._turns)]

    def _tell(self, knowledge: Knowledge) -> None:
        if self._on_knowledge is not None:
            self._on_knowledge(self._clock.now_s, self._site.name, knowledge)

    def _steps_now(self) -> float:
        if not self._is_running:
            return self._counted_steps
        elapsed_s = self._clock.now_s - self._counted_s
        return self._counted_steps + elapsed_s / (self._schedule.step_time_s * self._factor)

    def _halt(self) -> None:
        self._count()
        self._is_running = False
        self._launch += 1

    def _count(self) -> None:
        self._counted_steps, self._counted_s = self._steps_now(), self._clock.now_s

    def _step_of(self, index: int) -> int:
        return self._schedule.first_step + index * self._schedule.interval_steps

    def _wait(self) -> None:
        """Schedule the next version for its step."""
        if not self.has_finished:
            num_left = max(0.0, self._step_of(self._num_published) - self._counted_steps)
            at_s = self._counted_s + num_left * self._schedule.step_time_s * self._factor
            self._clock.call_at(max(at_s, self._clock.now_s), self._publish, self._launch)

    def _publish(self, launch: int) -> None:
        if launch != self._launch:
            return
        if self._is_corrupt:
            self._knowledge = nothing(self._num_members)
        else:
            for teacher in self._turn():
                if teacher in self._held:
                    learn(self._knowledge, self._held[teacher])
            learn_own(self._knowledge, self._member, self._num_published + 1)
        step = self._step_of(self._num_published)
        self._num_published += 1
        if len(self._turns) > 1:  # other teachers are in use from now on
            for teacher in self._turn():
                if teacher in self._held:
                    self._tell(self._held[teacher])
        if not (self._rate_limit.take(self._clock.now_s) or self.has_finished):
            self._wait()  # real ranks skip this version, too
            return
        is_keyframe, self._needs_keyframe = self._needs_keyframe, False
        self._hand_over(step, None if is_keyframe else self._last_step)
        if self.has_finished:
            if self._num_deltas * self._model.delta_bytes > self._model.keyframe_bytes:
                self._make_keyframe()  # as real ranks do, since they cannot make one on request later
            self._count()
            self._site.report(training_events.TrainingEnded(self._last_step, True, 0.0, self._clock.now_s))
            self._site.finish()
        self._wait()

    def _hand_over(self, step: int, base_step: int | None) -> None:
        self._last_step = step
        self._num_deltas = 0 if base_step is None else self._num_deltas + 1
        num_bytes = self._model.keyframe_bytes if base_step is None else self._model.delta_bytes
        self._site.take(
            FrameReady("", step, base_step, *self._kind), self._encode(self._knowledge, num_bytes)
        )

    def _encode(self, knowledge: Knowledge, num_bytes: int) -> bytes:
        return encode_knowledge(knowledge, -(-num_bytes // self._scale))
