"""Gives candidate weights running statistics of their own, as stochastic weight averaging does (Izmailov et al. 2018).

Those of the student belong to other weights. Judged with them, a good mean looks worse the further it has moved.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.distributed.meeting import has_any_failed
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.strategies.divergence import norm_statistics
from p2pcodistill.core.teachers.batch import Batch, KeptBatch
from p2pcodistill.core.teachers.copying import leaving_no_trace, same_random_numbers
from p2pcodistill.core.teachers.sharding import reshard
from p2pcodistill.core.teachers.stance import compiler_stance

_MIN_ROWS, _MAX_BATCHES = 128, 4
"""The noise of fewer rows can raise the loss of the student above that of a worse mean."""


class FreshStatistics:
    """Keeps a training batch of each exchange interval on the host, if the student of `context` measures statistics."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._norms = [
            each
            for each in context.model.modules()
            if isinstance(each, _NormBase) and each.track_running_stats
        ]
        self._live: list[_NormBase] = []  # those that were not frozen in the last training batch
        self._batches: list[KeptBatch] = []
        self._next_step = 0.0

    def note_batch(self, batch: Batch, step: int) -> None:
        """Call this for every training batch."""
        self._live = [norm for norm in self._norms if norm.training and norm.momentum != 0]
        if step >= self._next_step and self._live:
            assert self._context.link is not None, "there are teachers"
            self._next_step = step + self._context.link.run_clock.interval_steps(step)
            num_rows = max(1, batch.logits.shape[0]) if batch.logits.ndim else 1
            kept = KeptBatch(batch.inputs, None, None, self._context.teachers.device)
            self._batches = [kept, *self._batches][: min(_MAX_BATCHES, -(-_MIN_ROWS // num_rows))]

    def buffers(self) -> list[Tensor]:
        """The statistics that can be `measured`, including those that never travel."""
        return [each for norm in self._live for each in norm.buffers() if each.is_floating_point()]

    @contextlib.contextmanager
    def measured(self) -> Iterator[None]:
        """On every rank, without gradients: in this context, the statistics are those of the present weights."""
        saved = [(buffer, buffer.clone()) for norm in self._live for buffer in norm.buffers()]
        try:
            if self._live:
                self._measure(self._live)
            yield
        finally:
            for buffer, own in saved:
                buffer.copy_(own)

    def _measure(self, norms: list[_NormBase]) -> None:
        context, failure = self._context, None
        batches = self._batches[: context.ranks.min_max(len(self._batches))[0]]
        has_shards = context.teachers.student.is_sharded
        try:
            with (
                compiler_stance("force_eager"),  # each momentum would cost one of Dynamo's eight graphs
                same_random_numbers(context.teachers.device),
                leaving_no_trace(context.model, keeps_hooks=has_shards),
            ):
                for count, batch in enumerate(batches, 1):
                    for norm in norms:
                        norm.training, norm.momentum = True, 1 / count
                    with batch.opened() as (inputs, _, _):
                        context.forward(context.model, inputs, None)
        except Exception as error:  # the script's `forward` need only work on teachers
            if has_shards:
                raise
            failure = error
        reshard(context.model)
        if has_any_failed(context.ranks, failure):
            self._norms, self._live = [], []
            context.warn(
                "forward= fails on the student, so means of weights are judged with the old statistics of batch norm, "
                "and are refused more often: let it work on any model that it is given"
            )


def share_statistics(context: Context) -> None:
    """On every rank: take the running statistics of rank 0, which the kept model's file gets. A figure that the ranks
    compute together would otherwise be of several models."""
    for each in norm_statistics(context.model) if context.ranks.world_size > 1 else ():
        if not is_sharded(each):
            context.ranks.broadcast(on_host := each.data.cpu())
            each.data.copy_(on_host)
