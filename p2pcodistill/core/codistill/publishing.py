"""Takes the snapshots that a site publishes to its neighbours: of the student's weights, or of their moving average."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.position import RunPosition, mark_rolled_back
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.codistill.ema import MovingAverage
from p2pcodistill.core.codistill.exchange import Exchange, SeriesExchange
from p2pcodistill.core.codistill.weight_sample import Sample, WeightFingerprinter, fingerprints_match
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.distributed.transfers import RankTransfers
from p2pcodistill.core.models.changed_tensors import describe_change
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.series.teachers import (
    OwnFragments,
    TeacherLayout,
)
from p2pcodistill.core.teachers.schedule import averaging_is_due
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
from p2pcodistill.errors import MachineError, SchemaMismatchError

_NO_STEP = -1


class CheckpointPublisher:
    """Publishes snapshots of `model` through `exchange`. With `on_device`, they stay on the model's device.

    With `includes_start`, snapshots include `start`, the fingerprint of the initial weights. Of a sharded model, every rank
    has a publisher, and all but the one that `is_rank_zero` only contribute their shards.
    """

    def __init__(
        self,
        model: ModelPart,
        config: CodistillationConfig,
        exchange: Exchange,
        *,
        on_device: bool,
        start: InitFingerprint,
        includes_start: bool,
        is_rank_zero: bool = True,
    ) -> None:
        self._model, self._config, self._exchange = model, config, exchange
        self._start, self._includes_start = start, includes_start
        self.on_device, self._is_rank_zero = on_device, is_rank_zero
        self._schema = model.schema()
        self._copy_stream = CopyStream(gpu_of(model.module))
        self._sampler = WeightFingerprinter(model.module)
        self._published: Sample = {}
        self._average: MovingAverage | None = None
        if config.published_average_decay > 0 and is_rank_zero:
            self._average = MovingAverage(model, config.published_average_decay)
        self.last_step: int | None = None
        """The step of the last snapshot; None before the first."""
        self.has_marked_last = False
        """Whether that snapshot was marked as the last one of training."""
        self.is_withdrawn = False
        """Whether the model's tensors differed from their initial schema when a snapshot was last due. No neighbour could
        load such a snapshot, so it was skipped."""
        self.position: RunPosition | None = None
        """The progress that the next snapshot includes, if any."""
        self.rollback_mark: int | None = None
        """The progress to which the script has rolled back, while its weights lack the other sites' training; see
        `teachers.rollbacks`."""

    def update_average(self, num_steps: int, burn_in_steps: int) -> None:
        """Call this after each update. It adds the model to the moving average, once that is due."""
        if self._average is not None and averaging_is_due(self._config, num_steps, burn_in_steps):
            self._average.update()

    def publish(
        self,
        num_steps: int,
        *,
        is_last: bool = False,
        is_declined: bool = False,
        copies: Sequence[Snapshot] = (),
    ) -> None:
        """At an exchange, on every rank that has a publisher: publish the model after `num_steps` updates, or its average,
        unless this or a later step has been published, or a strategy has declined.

        `copies` are host copies of some of the model's tensors that a strategy has just made. They are reused."""
        if not is_declined:
            self._publish_whole(num_steps, copies, is_last=is_last)

    def publish_at_end(self, num_steps: int, *, is_last: bool) -> None:
        """Like `publish`, at the end of training. Unless the model is sharded, rank 0 may be the only one to call it."""
        self._publish_whole(num_steps, (), is_last=is_last)

    def _publish_whole(self, num_steps: int, copies: Sequence[Snapshot], *, is_last: bool) -> None:
        if self._has_published(num_steps):
            return
        with self._source() as part:
            state = part.read(num_steps)
            if part is self._model and not self._check_schema(state):
                return
            if self._is_rank_zero:
                snapshot = copy_state(
                    state,
                    on_device=self.on_device,
                    made=self._usable(copies, part),
                    copy_stream=self._copy_stream,
                )
                self._exchange.publish(self._with_position(self._with_metadata(snapshot, is_last=is_last)))
            else:
                part.help_with_snapshot()
        self.last_step, self.has_marked_last = num_steps, is_last

    def has_changed_since(self, num_steps: int) -> bool:
        """Whether the model was published after `num_steps` updates, with other weights than it has now."""
        if not self._published or (self.last_step or 0) < num_steps:
            return False
        with self._model.opened():
            return not fingerprints_match(self._published, self._sampler.take())

    def _has_published(self, num_steps: int) -> bool:
        return self.last_step is not None and self.last_step >= num_steps

    def _is_due(self, num_steps: int) -> bool:
        if self._has_published(num_steps):
            return False
        if self._average is not None and self._average.has_begun:
            return True
        with self._model.opened():
            return self._check_schema(self._model.read(num_steps))

    def _check_schema(self, state: Snapshot) -> bool:
        """Whether the model still has its initial schema. If not, this sets `is_withdrawn`, and reports the skipped
        snapshot."""
        self.is_withdrawn = state.schema != self._schema
        if self.is_withdrawn:
            why = describe_change(self._schema, state)
            self._exchange.report(SnapshotSkipped(state.step, SchemaMismatchError.reason, why))
        return not self.is_withdrawn

    @contextlib.contextmanager
    def _source(self) -> Iterator[ModelPart]:
        """Yield the model to be published: the moving average if it has begun, and otherwise the student."""
        if self._average is not None and self._average.has_begun:
            self._published = {}
            yield self._average.part()
            return
        with self._model.opened():
            self._published = self._sampler.take()
            yield self._model

    def _usable(self, copies: Sequence[Snapshot], source: ModelPart) -> Sequence[Snapshot]:
        """Return the `copies` if they can be reused. They cannot for the moving average, or for a sharded model."""
        return copies if source is self._model and not source.is_sharded else ()

    def _with_metadata(self, snapshot: Snapshot, *, is_last: bool = False) -> Snapshot:
        is_draft = self._config.is_opening(snapshot.step) and not is_last
        start, snapshot = self._start, replace(snapshot, is_draft=is_draft, is_last=is_last)
        return start.mark(snapshot, is_last=is_last) if self._includes_start else start.limit_error(snapshot)

    def _with_position(self, snapshot: Snapshot) -> Snapshot:
        if self.rollback_mark is not None:
            return mark_rolled_back(snapshot, self.position, self.rollback_mark)
        return snapshot if self.position is None else self.position.add_to(snapshot)

    def shift(self, moved: Mapping[str, Tensor]) -> None:
        """Shift the moving average by `moved`, the change that averaging with other sites has made to the model."""
        if self._average is not None:
            self._average.shift(moved)

    def state_dict(self) -> dict[str, Any] | None:
        """Return the state of the moving average, if there is one."""
        return None if self._average is None else self._average.state_dict()

    def load_state_dict(self, saved: Mapping[str, Any] | None) -> None:
        """Continue from what `state_dict` returned."""
        if self._average is not None and saved is not None:
            self._average.load_state_dict(saved)


class FragmentPublisher(CheckpointPublisher):
    """Publishes a large model in the fragments of `layout`. All `ranks` have one, and create it at the same point.

    At an exchange, each rank copies the fragments that it owns. Tensors that only rank 0 may have are sent to the owning
    ranks over `rpc`: the moving average, and the last weights of a model that is not sharded. The other arguments are
    those of `CheckpointPublisher`.
    """

    def __init__(
        self,
        model: ModelPart,
        config: CodistillationConfig,
        exchange: SeriesExchange,
        layout: TeacherLayout,
        ranks: Ranks,
        rpc: RankRpc,
        *,
        on_device: bool,
        start: InitFingerprint,
        includes_start: bool,
    ) -> None:
        super().__init__(
            model,
            config,
            exchange,
            on_device=on_device,
            start=start,
            includes_start=includes_start,
            is_rank_zero=not rpc.rank,
        )
        self._publish_series, self._ranks = exchange.publish, ranks
        self._skipped_step = _NO_STEP  # not yet broadcast to the other ranks
        self._layout = layout
        self._assign_fragments(rpc)
        self._transfers = RankTransfers(model, self._own.rank_of, ranks)

    def _assign_fragments(self, rpc: RankRpc) -> None:
        self._rpc, buffers = rpc, self._model.read().buffers
        self._own = OwnFragments(
            self._layout, rpc, buffers, self._copy_stream.gpu, self._with_metadata, on_device=self.on_device
        )
        self._encoder = self._own.new_chain()

    def publish(
        self,
        num_steps: int,
        *,
        is_last: bool = False,
        is_declined: bool = False,
        copies: Sequence[Snapshot] = (),
    ) -> None:
        """See `CheckpointPublisher`. Rank 0 decides for all."""
        if self._config.published_average_decay == 0:
            self._publish_together(num_steps, copies, is_last=is_last, is_declined=is_declined)
        elif not is_declined:
            self._publish_alone(num_steps, is_last=is_last)

    def publish_at_end(self, num_steps: int, *, is_last: bool) -> None:
        """See `CheckpointPublisher`."""
        if self._model.is_sharded:
            self._publish_together(num_steps, (), is_last=is_last, is_declined=False)
        else:
            self._publish_alone(num_steps, is_last=is_last)

    def _publish_together(
        self, num_steps: int, copies: Sequence[Snapshot], *, is_last: bool, is_declined: bool
    ) -> None:
        is_due = not is_declined and self._is_due(num_steps)
        is_due, skipped_step = self._ranks.broadcast_object([is_due, self._skipped_step])
        self._own.drop(skipped_step)
        if not is_due:
            return
        with self._source() as part:
            state = part.read(num_steps)
            self._own.keep(self._copy_own(state, self._usable(copies, part)))
        self._ranks.barrier()  # all owners have their part before rank 0 asks for a frame
        self._enqueue_series(state, is_last=is_last)

    def _copy_own(self, state: Snapshot, made: Sequence[Snapshot] = ()) -> Snapshot:
        def full_tensors() -> Iterator[Tensor]:
            for name, owner in self._own.rank_of.items():
                tensor = state.tensors[name]
                gathered = self._transfers.gather(name, tensor, owner) if self._rpc.world_size > 1 else tensor
                if owner == self._rpc.rank and gathered is not None:
                    yield gathered

        own = {
            name: state.tensors[name] for name, owner in self._own.rank_of.items() if owner == self._rpc.rank
        }
        return copy_state(
            replace(state, tensors=own),
            on_device=self.on_device,
            made=made,
            copy_stream=self._copy_stream,
            wholes=full_tensors(),
        )

    def _publish_alone(self, num_steps: int, *, is_last: bool) -> None:
        if not self._is_rank_zero or not self._is_due(num_steps):
            return
        with self._source() as part:
            state = part.read(num_steps)
            if self._rpc.world_size > 1:
                try:
                    self._rpc.each(self._own.drop, self._skipped_step)
                    self._own.ship(num_steps, state.tensors)
                except MachineError, RuntimeError:
                    note("the other ranks have ended, so rank 0 publishes its checkpoint alone, as keyframes")
                    self._assign_fragments(RankRpc())
            if self._rpc.world_size == 1:
                self._own.keep(self._copy_own(state))
        self._enqueue_series(state, is_last=is_last)

    def _enqueue_series(self, state: Snapshot, *, is_last: bool) -> None:
        self.last_step, self.has_marked_last = state.step, is_last
        if not self._is_rank_zero:
            return
        empty = {
            name: torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            for name, tensor in state.tensors.items()
            if name not in self._own.rank_of
        }
        record = self._with_position(
            self._with_metadata(replace(state, tensors=empty), is_last=is_last)
        ).tensors
        skipped = self._publish_series(Series(self._encoder, state.step, state.step, record, is_last=is_last))
        self._skipped_step = _NO_STEP if skipped is None else skipped
        self._own.drop(self._skipped_step)
