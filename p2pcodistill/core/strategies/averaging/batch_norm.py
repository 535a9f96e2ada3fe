"""Recomputes batch norm statistics for averaged weights, as stochastic weight averaging does (Izmailov et al. 2018).

The student's running statistics belong to other weights. Validated with them, a good average looks worse the further it
has moved. And a site that ends soon after an averaging step would keep statistics that hardly reflect it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.distributed.barriers import has_any_failed
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.models.batch import Batch, CachedBatch
from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.strategies.divergence import norm_statistics

_MIN_ROWS = 128
"""The noise of fewer rows can raise the loss of the student above that of a worse mean."""
_MAX_BATCHES, _MAX_BYTES = 4, 2**27
"""A candidate gets so many batches. More are only kept for `renew`, within these bytes."""
_STALE_SHARE = 0.01
"""Statistics have caught up with a mean once what was measured before it counts less than this."""


class BatchNormRecalibration:
    """Caches one training batch of each exchange interval on the host, if the student of `context` has running
    statistics."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._norms = [
            each
            for each in context.model.modules()
            if isinstance(each, _NormBase) and each.track_running_stats
        ]
        self._live: list[_NormBase] = []  # those that were not frozen in the last training batch
        self._batches: list[tuple[CachedBatch, int]] = []  # each with its rows, the newest first
        self._next_step = 0.0
        self._num_batches = 0
        self._stale_share = 0.0  # of the running statistics, what was measured before the last mean
        self._mark: Tensor | None = None  # by which the weights of the last update are recognised

    def note_batch(self, batch: Batch, step: int) -> None:
        """Call this for every training batch."""
        self._live = [norm for norm in self._norms if norm.training and norm.momentum != 0]
        if not self._live:
            return
        self._num_batches += 1
        self._stale_share *= 1 - min(norm.momentum or 1 / self._num_batches for norm in self._live)
        if step >= self._next_step:
            assert self._context.link is not None, "there are teachers"
            self._next_step = step + self._context.link.run_clock.interval_steps(step)
            self._keep(batch)

    def wants_batch(self, step: int) -> bool:
        """Whether a batch of the update after `step` would be kept."""
        return bool(self._live) and step >= self._next_step

    def _keep(self, batch: Batch) -> None:
        kept = CachedBatch(batch.inputs, None, None, self._context.teachers.device)
        self._batches.insert(0, (kept, max(1, batch.logits.shape[0]) if batch.logits.ndim else 1))
        num_rows = num_bytes = 0
        for count, (each, rows) in enumerate(self._batches, 1):
            num_rows, num_bytes = num_rows + rows, num_bytes + each.num_bytes
            if num_rows >= _MIN_ROWS or (count >= _MAX_BATCHES and num_bytes >= _MAX_BYTES):
                del self._batches[count:]
                break

    def note_weights(self, *, is_stale: bool | None = None) -> None:
        """Call this after each update. If the student has got other weights, say whether its statistics lag behind."""
        if is_stale is not None:
            self._stale_share = float(is_stale)
        self._mark = self._marked() if self._stale_share > _STALE_SHARE else None

    def _marked(self) -> Tensor | None:
        if not self._live or self._context.teachers.student.is_sharded:
            return None
        tensors = (*self._live[-1].parameters(), *self._live[-1].buffers())
        return torch.cat([each.detach().flatten() for each in tensors if each.is_floating_point()])

    @torch.no_grad()
    def renew(self) -> bool:
        """On every rank, if nothing can judge the student: replace statistics that have not caught up with its last mean.
        Returns whether it has. Weights that the script has restored keep theirs."""
        if not self._norms:
            return False
        ranks, mark, now = self._context.ranks, self._mark, self._marked()
        is_due = mark is not None and now is not None and torch.equal(mark.cpu(), now.to("cpu", mark.dtype))
        batches = self._batches[: ranks.min_max(len(self._batches))[0]]
        if not ranks.broadcast_object(is_due and sum(rows for _, rows in batches) >= _MIN_ROWS):
            return False
        with self.measured(len(batches)):
            fresh = [each.clone() for each in self.buffers()]
        if not ranks.broadcast_object(bool(fresh) and all(each.isfinite().all() for each in fresh)):
            return False
        for buffer, value in zip(self.buffers(), fresh, strict=True):
            buffer.copy_(value)
        broadcast_statistics(self._context)
        self.note_weights(is_stale=False)
        return True

    def buffers(self) -> list[Tensor]:
        """The statistics that can be `measured`, including those that never travel."""
        return [each for norm in self._live for each in norm.buffers() if each.is_floating_point()]

    @contextlib.contextmanager
    def measured(self, max_batches: int = _MAX_BATCHES) -> Iterator[None]:
        """On every rank, without gradients: in this context, the statistics are those of the present weights."""
        saved = [(buffer, buffer.clone()) for norm in self._live for buffer in norm.buffers()]
        try:
            if self._norms and self._context.ranks.min_max(bool(self._live))[0]:
                self._measure(self._live, max_batches)
            yield
        finally:
            for buffer, own in saved:
                buffer.copy_(own)

    def _measure(self, norms: list[_NormBase], max_batches: int) -> None:
        context, failure = self._context, None
        batches = self._batches[: context.ranks.min_max(min(len(self._batches), max_batches))[0]]
        has_shards = context.teachers.student.is_sharded
        try:
            with (
                compiler_stance("force_eager"),  # each momentum would cost one of Dynamo's eight graphs
                same_random_numbers(context.teachers.device),
                isolated_eval(context.model, keeps_hooks=has_shards),
            ):
                for count, (batch, _) in enumerate(batches, 1):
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
                "forward= fails on the student, so means of weights keep the old statistics of batch norm, "
                "and seem or are worse for it: let it work on any model that it is given"
            )


def broadcast_statistics(context: Context) -> None:
    """On every rank: take the running statistics of rank 0, which the kept model's file gets. A figure that the ranks
    compute together would otherwise be of several models."""
    for each in norm_statistics(context.model) if context.ranks.world_size > 1 else ():
        if not is_sharded(each):
            context.ranks.broadcast(on_host := each.data.cpu())
            each.data.copy_(on_host)
