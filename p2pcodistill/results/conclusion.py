"""What the ranks do with the model that the site has kept, once nothing is left to choose:

write it, offer it to the members, test it, and then test their models and the consensus
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from torch import Tensor, nn
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.codistill.finalization import FinalModelHandler
from p2pcodistill.core.distributed.barriers import awaiting_rank_zero
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.strategies.averaging.batch_norm import broadcast_statistics
from p2pcodistill.core.strategies.averaging.strategy import Averaging
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.strategies.divergence import has_diverged
from p2pcodistill.core.telemetry.training_events import EvaluatingStarted
from p2pcodistill.results import events, weights
from p2pcodistill.results.kept import KeptModel
from p2pcodistill.results.testing import DIVERGED, Tester, Testing

if TYPE_CHECKING:
    from p2pcodistill.federated.global_model.collaboration import GlobalModel


class WriteAndTest(FinalModelHandler):
    """The conclusion of the student of `context`, in the named `run`. All ranks make the same calls."""

    def __init__(
        self,
        context: Context,
        run: str,
        kept: KeptModel,
        testing: Testing,
        averaging: Averaging | None,
        global_model: GlobalModel | None,
        *,
        is_connected: bool,
    ) -> None:
        self._context, self._run, self._site, self._kept = context, run, testing.site, kept
        self._averaging, self._global = averaging, global_model
        self._is_unsaved = False
        self.tester = Tester(testing.test, context, kept, is_reported=is_connected)
        self.cross_site = testing.across_sites(context, kept.attempt, self.tester, kept.retries)
        if self.cross_site is not None:
            self.only_tests, self.needs_others = self.cross_site.only_tests, True

    def note_update(self) -> None:
        """See `FinalModelHandler`."""
        self._is_unsaved = True

    def recall(self, step: int) -> bool:
        """The node of a global model holds all that the model is made of."""
        if self.cross_site is None or self._global is not None:
            return False
        return self.cross_site.recall(step, lambda: self.save_replaced(step))

    def restore(self, step: int) -> bool:
        """See `FinalModelHandler`."""
        return self._kept.restore(step, self._global_digest, lambda: self.save_replaced(step))

    def save_after_error(self, step: int, error: str) -> None:
        """See `FinalModelHandler`. A launch that a global model has refused at its start must not replace the weights of one
        that has trained."""
        has_begun = self._global is None or self._global.has_counted or self._global.syncer.has_begun
        if self._take_unsaved() and has_begun:
            self._kept.unkept.save_after_error(step, error)

    def save_after_stop(self, step: int, *, is_checkpointed: bool) -> None:
        """See `FinalModelHandler`."""
        if self._take_unsaved():
            if has_shards(self._context.model):
                is_checkpointed = self._context.ranks.broadcast_object(is_checkpointed)
            if not is_checkpointed:
                self._kept.unkept.save_after_stop(step)

    def save_replaced(self, step: int) -> None:
        """See `FinalModelHandler`."""
        if self._take_unsaved():
            with awaiting_rank_zero(self._context.ranks, "replacing"):
                self._kept.unkept.save_replaced(step)

    def save_uncontributed(self, step: int) -> None:
        """See `FinalModelHandler`."""
        self._is_unsaved = False
        with awaiting_rank_zero(self._context.ranks, "replacing"):
            self._kept.unkept.save_replaced(step, "uncontributed")

    def _take_unsaved(self) -> bool:
        """Whether the model has updates of this launch that no file has. The caller sees to them."""
        is_unsaved, self._is_unsaved = self._is_unsaved, False
        return is_unsaved

    @property
    def _global_digest(self) -> str | None:
        """See `KeptModel.is_given_again`."""
        if self._global is None:
            return None
        return self._global.result.digest if self._global.result else ""

    def diverged(self) -> list[str]:
        """See `FinalModelHandler`."""
        return [] if self.cross_site is None else self.cross_site.diverged()

    def is_written(self, step: int) -> bool:
        """See `FinalModelHandler`."""
        return self._kept.has_earlier_file(step)

    def write(self, step: int, *, has_changed: bool, is_partial: bool) -> bool:
        """See `FinalModelHandler`. A built-in task has written its model already."""
        kept, digest = self._kept, self._global_digest
        if kept.step != step and not self.only_tests:
            with awaiting_rank_zero(self._context.ranks):
                is_unsaved = self._take_unsaved()
                if kept.spares(step, digest, has_changed=has_changed):
                    if is_unsaved:
                        kept.unkept.save_replaced(step)
                else:
                    is_global = digest is not None and not is_partial
                    kept.save(step, has_changed=has_changed, is_global=is_global, global_digest=digest or "")
        return self._kept.is_fixed

    def test(self, step: int) -> Iterator[None]:
        """See `FinalModelHandler`."""
        context, cross_site, part = self._context, self.cross_site, self._context.teachers.student
        if cross_site is None and self.tester.test is None:
            return
        self.tester.begin()
        broadcast_statistics(context)
        if cross_site is not None and self.only_tests:
            context.report(EvaluatingStarted())
            yield from cross_site.evaluate(expects_consensus=False)
            return
        if part.module is not context.model:  # it holds predictions on shared examples
            part = ModelPart(context.model)
        changed = {} if cross_site is None else self._changed()
        header = self._describe(part, changed, step)
        if cross_site is not None:
            cross_site.offer(header, step)
            context.ranks.barrier()  # a collective of `test` must not wait while rank 0 writes
        kind, owner = (events.GLOBAL, "") if header.is_global else (events.OWN, self._site)
        if header.has_diverged:
            self.tester.skip(kind, owner, DIVERGED)
        else:
            self.tester.score(kind, owner, header.digest, part)
        if cross_site is not None and not header.is_global:
            yield from cross_site.evaluate(changed, expects_consensus=self._averaging is not None)
        vars(context.model).update(self.tester.outputs)

    def _changed(self) -> dict[str, Tensor]:
        """Tied weights come once. The counters of batch norm decide no prediction."""
        model, parameters = self._context.model, self._context.teachers.student.parameters()
        unchanged = self._kept.changes.unchanged(model)
        return {
            name: each
            for name, each in own_tensors(model)
            if (name in parameters or not isinstance(each, nn.Parameter))
            and not (name in unchanged or name.endswith("num_batches_tracked"))
        }

    def _describe(self, part: ModelPart, changed: dict[str, Tensor], step: int) -> weights.WeightsHeader:
        context, finished = self._context, None if self._global is None else self._global.result
        digest = of_global = context.ranks.broadcast_object(finished and finished.digest)
        if not of_global:
            with part.gathered(context.ranks) as tensors:
                digest = weights.digest_of((tensors or {}).items())
            digest = context.ranks.broadcast_object(digest)
        averaged, also, start = [], [], []
        if self.cross_site is not None and self._averaging is not None and context.link is not None:
            start = context.link.start.tell("file").tolist()
            averaged = self._averaging.trained_names()
            also = sorted(_also_learnt(part, changed, averaged))
        return weights.WeightsHeader(
            digest=digest[: events.DIGEST_CHARS],
            kind="kept",
            run=self._run,
            steps={self._site: step},
            has_diverged=has_diverged(context),
            is_global=bool(of_global),
            averaged=tuple(averaged),
            also_averaged=tuple(also),
            start=tuple(start),
        )


def _also_learnt(part: ModelPart, changed: dict[str, Tensor], averaged: list[str]) -> Iterator[str]:
    """What belongs into the consensus, although averaging leaves it alone: complex weights, and moving averages. These have
    the shape of a trained weight, which tells them from settings such as a threshold."""
    shapes = {changed[name].shape for name in averaged if name in changed}
    for name in (changed.keys() & part.tensors().keys()) - {*averaged, *buffers_of(part.module, _Loss)}:
        tensor = changed[name]
        if tensor.is_complex() or (tensor.is_floating_point() and tensor.shape in shapes):
            yield name
