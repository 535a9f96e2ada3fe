"""Which checks a student has: the only place in the codistiller that names one."""

from __future__ import annotations

from collections.abc import Iterator

from p2pcodistill.core.checks.after_finish import AfterFinish, Result
from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.dry_run import ClassAxis, DryRun
from p2pcodistill.core.checks.erased_writes import ErasedWrites
from p2pcodistill.core.checks.inference import Inference, InferenceBesideShared
from p2pcodistill.core.checks.master_weights import MasterWeights
from p2pcodistill.core.checks.opacus import LateOpacus
from p2pcodistill.core.checks.replicas import Replicas
from p2pcodistill.core.checks.run_length import RunLength
from p2pcodistill.core.checks.same_batch import SameBatch
from p2pcodistill.core.checks.same_scale import SameScale
from p2pcodistill.core.checks.unused_loss import UnusedLoss
from p2pcodistill.core.diagnostics import Warner, warn
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Context, Teaching
from p2pcodistill.core.strategies.distillation import Distillation
from p2pcodistill.core.strategies.optimizers import Optimizers


def checks_of_weights(
    part: ModelPart, ranks: Ranks, optimizers: Optimizers | None, of_site: Warner, *, takes_weights: bool
) -> Iterator[Check]:
    """For a `part` that travels, before any collective relies on it. It `takes_weights` if other sites change it."""
    if takes_weights:
        yield MasterWeights(part, ranks, optimizers)
        yield ErasedWrites(part.parameters, warn if ranks.rank else of_site)  # each rank watches its own
    if ranks.world_size > 1:
        yield Replicas(part, ranks, of_site)


def checks_of_training(
    context: Context, teaching: Teaching, result: Result, *, distils: bool, has_budget: bool
) -> Iterator[Check]:
    """For the batches, the updates and the `result` of a student that learns by `teaching`."""
    yield LateOpacus(context.model)
    yield AfterFinish(result, context.warn)
    if isinstance(teaching, Distillation) and context.teachers.teachers:
        if teaching.stand_in is None:
            yield ClassAxis(context)
            yield Inference(context, distils=distils)
        else:
            yield InferenceBesideShared(context, distils=distils)
        yield DryRun(context, teaching)
        yield SameBatch(context, teaching)
        if teaching.fit is not None and teaching.own_loss is None:
            # After `SameBatch`, which reads the change that this forgets.
            yield SameScale(context, teaching)
        yield UnusedLoss(context.report, teaching.is_due)
        if context.link is not None:
            yield RunLength(context, context.link.run_clock, has_budget=has_budget)
    elif distils:
        yield Inference(context, distils=True)
