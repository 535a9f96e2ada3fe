"""Recomputes batch norm statistics for averaged weights, as stochastic weight averaging does (Izmailov et al. 2018).

The student's running statistics were estimated for its weights before averaging. With these statistics, a good average
gets a validation loss that is too high, the more so the further the weights have moved. And a site that ends soon after
an averaging step would save statistics that do not match its weights.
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
"""The number of examples from which statistics are estimated. With fewer, sampling noise can make the student's loss
exceed that of a worse average."""
_MAX_BATCHES, _MAX_BYTES = 4, 2**27
"""A candidate's statistics are estimated from at most `_MAX_BATCHES`. Further batches are only cached for `renew`, until
the cache reaches `_MAX_BYTES`."""
_STALE_SHARE = 0.01
"""Running statistics count as up to date once the batches from before the last averaging step have at most this weight in
their moving average."""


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
        self._active_norms: list[_NormBase] = []  # the layers that were not frozen in the last batch
        self._batches: list[tuple[CachedBatch, int]] = []  # pairs of batch and batch size, the newest first
        self._next_step = 0.0
        self._num_batches = 0
        # The weight, in the running statistics, of the batches from before the last averaging step.
        self._stale_share = 0.0
        # A copy of one norm layer's tensors after the last update, to detect whether the script has loaded other weights
        # since.
        self._fingerprint: Tensor | None = None

    def note_batch(self, batch: Batch, step: int) -> None:
        """Call this for every training batch."""
        self._active_norms = [norm for norm in self._norms if norm.training and norm.momentum != 0]
        if not self._active_norms:
            return
        self._num_batches += 1
        self._stale_share *= 1 - min(norm.momentum or 1 / self._num_batches for norm in self._active_norms)
        if step >= self._next_step:
            assert self._context.link is not None, "there are teachers"
            self._next_step = step + self._context.link.run_clock.interval_steps(step)
            self._keep(batch)

    def wants_batch(self, step: int) -> bool:
        """Whether `note_batch` would cache a batch of the update after `step`."""
        return bool(self._active_norms) and step >= self._next_step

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
        """Call this after each update. If the student's weights were averaged or replaced, pass whether its running
        statistics are now stale."""
        if is_stale is not None:
            self._stale_share = float(is_stale)
        self._fingerprint = self._current_fingerprint() if self._stale_share > _STALE_SHARE else None

    def _current_fingerprint(self) -> Tensor | None:
        if not self._active_norms or self._context.teachers.student.is_sharded:
            return None
        tensors = (*self._active_norms[-1].parameters(), *self._active_norms[-1].buffers())
        return torch.cat([each.detach().flatten() for each in tensors if each.is_floating_point()])

    @torch.no_grad()
    def renew(self) -> bool:
        """Recompute the running statistics if they are still stale from the last averaging step, and return whether they
        were replaced. If the script has loaded other weights since, their statistics are left unchanged. All ranks call
        this at the end of a training that has no validation."""
        if not self._norms:
            return False
        ranks, fingerprint, now = self._context.ranks, self._fingerprint, self._current_fingerprint()
        is_due = (
            fingerprint is not None
            and now is not None
            and torch.equal(fingerprint.cpu(), now.to("cpu", fingerprint.dtype))
        )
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
        """Return the running statistics that `measured` recomputes, including those that are never sent to other
        sites."""
        return [each for norm in self._active_norms for each in norm.buffers() if each.is_floating_point()]

    @contextlib.contextmanager
    def measured(self, max_batches: int = _MAX_BATCHES) -> Iterator[None]:
        """A context in which the running statistics are recomputed for the current weights. They are restored on exit.
        All ranks have to enter it, with gradients disabled."""
        saved = [(buffer, buffer.clone()) for norm in self._active_norms for buffer in norm.buffers()]
        try:
            if self._norms and self._context.ranks.min_max(bool(self._active_norms))[0]:
                self._measure(self._active_norms, max_batches)
            yield
        finally:
            for buffer, own in saved:
                buffer.copy_(own)

    def _measure(self, norms: list[_NormBase], max_batches: int) -> None:
        context, failure = self._context, None
        batches = self._batches[: context.ranks.min_max(min(len(self._batches), max_batches))[0]]
        has_shards = context.teachers.student.is_sharded
        try:
            # Each momentum would recompile, and Dynamo allows only eight recompilations.
            with (
                compiler_stance("force_eager"),
                same_random_numbers(context.teachers.device),
                isolated_eval(context.model, keeps_hooks=has_shards),
            ):
                for count, (batch, _) in enumerate(batches, 1):
                    for norm in norms:
                        norm.training, norm.momentum = True, 1 / count
                    with batch.opened() as (inputs, _, _):
                        context.forward(context.model, inputs, None)
        except Exception as error:  # the script's `forward` is only required to work on teachers
            if has_shards:
                raise
            failure = error
        reshard(context.model)
        if has_any_failed(context.ranks, failure):
            self._norms, self._active_norms = [], []
            context.warn(
                "forward= fails on the student, so means of weights keep the old statistics of batch norm, "
                "and seem or are worse for it: let it work on any model that it is given"
            )


def broadcast_statistics(context: Context) -> None:
    """Broadcast the running statistics of rank 0, which are the ones saved with the kept model. Otherwise, a metric that
    is reduced over the ranks would mix several models. All ranks have to call this."""
    for each in norm_statistics(context.model) if context.ranks.world_size > 1 else ():
        if not is_sharded(each):
            context.ranks.broadcast(on_host := each.data.cpu())
            each.data.copy_(on_host)
