"""Sparse outer steps at one member: it appends its own to its log, and adds those of all members' logs to one sum."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from blake3 import blake3
from torch import Tensor

from p2pcodistill.core.checkpoint.log import LogFrame
from p2pcodistill.core.checkpoint.manifest import FramePart, codec_words
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.core.transport.rate_limit import MAX_BURST_FRAMES, MAX_FRAMES_PER_S
from p2pcodistill.errors import GroupError, OversizedError, RefusedError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ContributionTerm
from p2pcodistill.federated.global_model.correction import Correction, CorrectionVector
from p2pcodistill.federated.global_model.forks import LATE_INTERVALS, seen_version_number
from p2pcodistill.federated.global_model.guards.admission import (
    JUMPED,
    REPLACED,
    IncompatibleVersionError,
    in_stage,
)
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.partitions import ContributionMark, PartitionTracker
from p2pcodistill.federated.global_model.resuming import SavedContribution
from p2pcodistill.federated.global_model.series import steps_per_version
from p2pcodistill.federated.global_model.sparse.entries import (
    Bodies,
    LogEntry,
    LogLink,
    ModelSignature,
    changed_buffers,
    find_log_path,
    with_buffers,
    write_entry,
)
from p2pcodistill.federated.global_model.sparse.logs import LoggedContribution, bodies_of
from p2pcodistill.federated.global_model.sparse.optimizer import LOOKAHEAD, SparseOptimizer
from p2pcodistill.federated.global_model.sparse.retention import Retention
from p2pcodistill.federated.global_model.sparse.total import Cursor, StepSum, SumShard, add, stage
from p2pcodistill.federated.global_model.steps import OuterSteps, StepPlan
from p2pcodistill.federated.global_model.vectors import WeightDeltas

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class PrunedError(FileNotFoundError):
    """The node has pruned one of the site's steps, which it does without notice. That step and all before it have now
    left the `own_entries`, so no later path leads through them."""


class SparseSteps(OuterSteps):
    """The sparse implementation of `OuterSteps`. The site's own step is staged when it is made, and stays so until it is
    applied."""

    known: StepSum

    def __init__(
        self,
        site: str,
        config: GlobalModelConfig,
        origin: LaunchState,
        before: Mapping[str, ContributionMark],
        vector: CorrectionVector,
        exchange: MemberExchange,
        clock: Callable[[], float],
    ) -> None:
        assert config.density is not None
        self._site = site
        self._config = config
        self._warn = Warner(exchange.report)
        self._origin = origin
        self._owners = owners = origin.owners
        self._vector = vector
        self._exchange = exchange
        self._clock = clock
        self._schema_hash = origin.layout.schema.hash
        self._optimizer = owners.make(SparseOptimizer, config, origin.held, owners)
        self.known = StepSum(origin.weights_N, origin.held, owners)
        self.correction = Correction(self.known, vector)
        self.partitions = _LogPartitions(site, before, self)
        self.no_cursor = Cursor(LogLink(), -1, ContributionMetadata(), origin.empty.buffers)
        self.retention = Retention.of(config.density, owners.num_weights, owners.num_turns)
        self.log_length = self.retention.long
        self.own_entries: list[LogEntry] = []
        """The site's log, as far as the node keeps it."""
        self._unpublished: Bodies = {}
        self._unapplied: Collection[int] = ()
        self._num_since_outline = math.inf
        self._free_s = -math.inf
        self._share = 1.0

    def cursor_of(self, name: str) -> Cursor:
        """How far the log of the member `name` is in the sum."""
        return self.known.cursors.get(name, self.no_cursor)

    def cursor_after(self, cursor: Cursor, entries: Sequence[LogEntry]) -> Cursor:
        """`cursor` at the last of these `entries`. Raises RefusedError."""
        changed = {name: data for entry in entries for name, data in entry.buffers.items()}
        last = entries[-1]
        return Cursor(last.tip, last.step, last.metadata, with_buffers(cursor.buffers, changed))

    def contribution_at(self, cursor: Cursor) -> Contribution:
        """What counts of a member whose log is in the sum so far."""
        return Contribution(cursor.metadata, WeightDeltas(), self._origin.empty.importance_N, cursor.buffers)

    def own_bodies(self, entry: LogEntry) -> Bodies:
        """The step of one of the `own_entries`. Raises RefusedError or OSError, such as PrunedError."""
        try:
            return bodies_of(self._exchange, self._site, entry)
        except FileNotFoundError as error:
            if isinstance(error, NotDeliveredError) or entry is self.own_entries[-1]:
                raise
            self.own_entries = [each for each in self.own_entries if each.step > entry.step]
            raise PrunedError(*error.args) from error

    def replace_sum(self, total: SumShard, cursors: Mapping[str, Cursor]) -> None:
        """Take another sum. The next entry has all buffers, since readers may have those of steps that are discarded."""
        self.known.replace(total, cursors)
        self._num_since_outline = math.inf

    # --- step ----------------------------------------------------------------------------------------------------------

    def room(self, own: Contribution, turns: Collection[int]) -> float:
        return min(self._owners.each(self.known.total.room))

    def step(self, own: Contribution, plan: StepPlan) -> Contribution:
        gradient = plan.gradient
        self._share = plan.share * plan.rate_scale
        factors = plan.share, plan.judgement.factor, plan.rate_scale
        self._stage_own(self._owners.each(self._optimizer.step, gradient.values_N, gradient.turns, *factors))
        self._look_ahead(gradient.turns)
        return own

    def _stage_own(self, of_ranks: Iterable[Bodies]) -> None:
        assert not self._unpublished, "each step has an entry of its own"
        bodies = {index: body for of_rank in of_ranks for index, body in of_rank.items()}
        try:
            stage(self._owners, self.known.total, bodies)
        except OversizedError:
            raise GroupError(
                "a weight would be 128 from its start, which the sum of sparse steps cannot hold: roll back to a checkpoint"
            ) from None
        self._unpublished = bodies
        self._unapplied = [*bodies]

    def name_of_step(self, own: Contribution, turns: Collection[int]) -> str:
        return blake3(b"".join(body for _, body in sorted(self._unpublished.items()))).hexdigest(4)

    def take_back(self, num_kept: int, share: float) -> None:
        """Make the step that undoes this `share` of the site's steps after its first `num_kept` exchanges."""
        later = self._owners.make(SumShard, self._origin.held, self._owners)
        try:
            for entry in self._own_steps_after(num_kept):
                add(self._owners, later, self.own_bodies(entry))
        except (RefusedError, OSError) as error:
            warning = f"this site cannot scale back all that it has learnt apart ({error}): watch the loss"
            self._warn(warning)
        self._stage_own(self._owners.each(later.scaled, -share))

    def _own_steps_after(self, num_exchanges: int) -> Iterator[LogEntry]:
        """The newest first. Discarded steps may still be in the log, so this follows the parents. Raises OSError."""
        by_id = {entry.tip.id: entry for entry in self.own_entries if entry.has_step}
        cursor = self.cursor_of(self._site)
        wanted = cursor.tip
        num_left = cursor.metadata.num_exchanges
        while (entry := by_id.get(wanted.id)) is not None:
            if entry.metadata.num_exchanges <= num_exchanges:
                return
            yield entry
            wanted = entry.parent
            num_left = entry.metadata.num_exchanges - 1
        if wanted.id and num_left > num_exchanges:
            raise FileNotFoundError(f"{num_left - num_exchanges} of these steps have been pruned")

    # --- publish -------------------------------------------------------------------------------------------------------

    def publish(
        self,
        own: Contribution,
        number: int,
        readers: Collection[ContributionMetadata | None],
        *,
        is_exact: bool,
        fits_links: bool,
    ) -> None:
        layout = self._origin.layout
        cursor = self.cursor_of(self._site)
        self._choose_log_length(own.metadata, readers)
        is_first = self._num_since_outline == math.inf
        outline = None
        if is_first or self._num_since_outline >= self.log_length // 2:  # so that any tail has one
            outline = ModelSignature.of(layout.schema, self._origin.samples.describe())
            self._num_since_outline = 0
        self._num_since_outline += 1
        buffers = changed_buffers(own.buffers, {} if is_first else cursor.buffers)
        stride = steps_per_version(layout)
        step = number * stride + (stride - 1) // 2
        entry, frames = write_entry(step, cursor.tip, own.metadata, buffers, outline, self._unpublished)
        self._unpublished = {}
        self._append(entry, frames, stride)
        self.known.cursors[self._site] = Cursor(entry.tip, step, own.metadata, own.buffers)

    def _choose_log_length(
        self, own: ContributionMetadata, readers: Collection[ContributionMetadata | None]
    ) -> None:
        servers = [each for each in readers if each is not None and each.work.serves_checkpoints]
        lags = [own.num_exchanges - seen_version_number(each, self._site) for each in servers]
        is_served = (
            self._config.serves_checkpoints or min(lags, default=math.inf) <= self.retention.short // 2
        )
        self.log_length = self.retention.short if is_served else self.retention.long
        if readers and not (is_served or servers) and own.serial == self.log_length:
            warning = (
                "old steps are pruned from now on, and no member serves checkpoints, so a site that joins or was long away "
                "would have to wait: set global_model.serves_checkpoints = true at some sites"
            )
            self._warn(warning)

    def _append(self, entry: LogEntry, frames: Sequence[bytes], stride: int) -> None:
        base_step = self.own_entries[-1].step if self.own_entries else None
        num_fp16_bytes = 2 * self._owners.num_weights // self._owners.num_turns
        for link, data in zip(entry.frames, frames, strict=True):
            part = FramePart.RECORD if link.step == entry.step else FramePart.FRAGMENT
            codec = codec_words("sparse", part, stride=stride, log_length=self.log_length)
            self._exchange.append(
                LogFrame(data, link.step, base_step, codec, self._schema_hash, num_fp16_bytes)
            )
            base_step = link.step
        earliest_s = self._clock() - MAX_BURST_FRAMES / MAX_FRAMES_PER_S
        self._free_s = max(self._free_s, earliest_s) + len(frames) / MAX_FRAMES_PER_S
        self.own_entries = [*self.own_entries[-self.retention.long :], entry]
        if (offer := self._exchange.inbox().offers.get(self._site)) is not None:
            stored = {file.step for file in offer.frames}
            self.own_entries = [
                each for each in self.own_entries if each.bodies is not None or each.step in stored
            ]
            for each in self.own_entries[:-1]:
                if each.step in stored:
                    each.bodies = None

    @property
    def is_throttled(self) -> bool:
        return self._free_s > self._clock()

    def take_encoded(self, number: int, adopt: Callable[[WeightDeltas], None]) -> bool:
        return True  # the sum has the site's steps as all others decode them

    # --- apply ---------------------------------------------------------------------------------------------------------

    def apply(self, name: str, contribution: Contribution, max_size: float = math.inf) -> frozenset[int]:
        turns: frozenset[int] = frozenset()
        if name == self._site:
            if self._unapplied:
                turns = self._add_staged(self._unapplied)
                self._unapplied = ()
            self.known.put(name, contribution)
            return turns
        assert isinstance(contribution, LoggedContribution) and not self._unapplied
        entries = contribution.entries
        target = contribution.target or entries[-1]
        last = self.cursor_after(self.cursor_of(name), entries[: entries.index(target) + 1])
        found = find_log_path(entries, self.cursor_of(name).tip, target)
        if isinstance(found, LogLink):  # with a gap, it would have been deferred
            raise IncompatibleVersionError(REPLACED)
        for entry in found.undone:
            bodies = bodies_of(self._exchange, name, entry)
            stage(self._owners, self.known.total, bodies, -1)
            turns |= self._add_staged(bodies)
            self.count(name, self.cursor_of(name)._replace(tip=entry.parent))
        first = 0
        for entry in found.added:  # a later step may be refused, so each counts by itself
            end = entries.index(entry) + 1
            cursor = self.cursor_after(self.cursor_of(name), [*entries[first : end - 1], entry])
            bodies = bodies_of(self._exchange, name, entry)
            if (size := stage(self._owners, self.known.total, bodies)) > max_size:
                raise IncompatibleVersionError(JUMPED)
            turns |= self._add_staged(bodies)
            self.known.largest_steps[name] = max(size, self.known.size_of(name))
            self.count(name, cursor)
            entry.bodies = None
            first = end
        self.count(name, last)
        return turns

    def count(self, name: str, cursor: Cursor) -> None:
        """The log of another member is in the sum up to this `cursor`."""
        self.known.cursors[name] = cursor
        self.known.put(name, in_stage(self.contribution_at(cursor), self._config.stage))

    def _add_staged(self, fragments: Iterable[int]) -> frozenset[int]:
        turns = frozenset(self._owners.turn_of[index] for index in fragments)
        followed = self.correction.open(turns)
        self._owners.each(self.known.total.add_followed, self._vector, self.correction.base(), followed)
        return turns

    # --- the error -----------------------------------------------------------------------------------------------------

    def outer_state(self) -> tuple[Tensor | WeightDeltas, float]:
        return self._owners.make(self._optimizer.error), self._share

    def resume(self, saved: SavedContribution, own: Contribution, num_lost: int) -> None:
        assert saved.outer is not None
        self._owners.each(self._optimizer.resume, saved.outer[0], num_lost)
        with contextlib.suppress(RefusedError, OSError):
            for entry in self._own_steps_after(saved.own.metadata.num_exchanges):
                stage(self._owners, self.known.total, self.own_bodies(entry))
                self._owners.each(self._optimizer.forget_staged, self.known.total)
        self._look_ahead(self._owners.all_turns)

    def skip(self, num_intervals: float) -> None:
        self._owners.each(self._optimizer.skip, num_intervals)
        self._look_ahead(self._owners.all_turns)

    def _look_ahead(self, turns: frozenset[int]) -> None:
        """Let the weights follow the error, which has changed in these `turns`."""
        error = self._owners.make(self._optimizer.error)
        self.correction.look_ahead(ContributionTerm(error, LOOKAHEAD[self._config.outer_optimizer]), turns)


class _LogPartitions(PartitionTracker):
    """The site's log has its steps, so it only remembers after how many exchanges a time apart began."""

    needs_amounts = False

    def __init__(self, site: str, before: Mapping[str, ContributionMark], steps: SparseSteps) -> None:
        super().__init__(site, before, None, steps.known.owners)
        self._steps = steps

    def _scaled_back(
        self, own: Contribution, name: str, num_parallel: int, kept_share: float
    ) -> WeightDeltas:
        num_kept = own.metadata.num_exchanges - num_parallel
        if name in self.before:
            num_kept = max(
                self.before[name].num_exchanges, num_kept - LATE_INTERVALS * self._owners.num_turns
            )
        self._steps.take_back(num_kept, 1 - kept_share)
        return own.amounts
