"""Selects the checks that run on a training script. No other part of the codistiller names a specific check."""

from __future__ import annotations

from collections.abc import Iterator

from p2pcodistill.core.checks.after_finish import AfterFinishCheck, FinishedWeights
from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.dry_run import ClassAxisCheck, DryRunCheck
from p2pcodistill.core.checks.erased_writes import ErasedWritesCheck
from p2pcodistill.core.checks.master_weights import MasterWeightsCheck
from p2pcodistill.core.checks.opacus import OpacusCheck
from p2pcodistill.core.checks.output_kind import OutputKindCheck, SharedOutputKindCheck
from p2pcodistill.core.checks.replicas import ReplicaCheck
from p2pcodistill.core.checks.run_length import RunLengthCheck
from p2pcodistill.core.checks.same_batch import SameBatchCheck
from p2pcodistill.core.checks.same_scale import LogitScaleCheck
from p2pcodistill.core.checks.unused_loss import UnusedLossCheck
from p2pcodistill.core.diagnostics import Warner, warn
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Context, TeachingStrategy
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.strategies.optimizers import Optimizers


def checks_of_weights(
    part: ModelPart, ranks: Ranks, optimizers: Optimizers | None, of_site: Warner, *, takes_weights: bool
) -> Iterator[Check]:
    """For a `part` that travels, before any collective relies on it. It `takes_weights` if other sites change it."""
    if takes_weights:
        yield MasterWeightsCheck(part, ranks, optimizers)
        yield ErasedWritesCheck(part.parameters, warn if ranks.rank else of_site)  # each rank watches its own
    if ranks.world_size > 1:
        yield ReplicaCheck(part, ranks, of_site)


def checks_of_training(
    context: Context, teaching: TeachingStrategy, result: FinishedWeights, *, distils: bool, has_budget: bool
) -> Iterator[Check]:
    """For the batches, the updates and the `result` of a student that learns by `teaching`."""
    yield OpacusCheck(context.model)
    yield AfterFinishCheck(result, context.warn)
    if isinstance(teaching, Distillation) and context.teachers.teachers:
        if teaching.stand_in is None:
            yield ClassAxisCheck(context)
            yield OutputKindCheck(context, distils=distils)
        else:
            yield SharedOutputKindCheck(context, distils=distils)
        yield DryRunCheck(context, teaching)
        yield SameBatchCheck(context, teaching)
        if teaching.fit is not None and teaching.custom_loss is None:
            # After `SameBatchCheck`, which reads the change that this forgets.
            yield LogitScaleCheck(context, teaching)
        yield UnusedLossCheck(context.report, lambda step: bool(teaching.selection.weights(step).shares))
        if context.link is not None:
            yield RunLengthCheck(context, context.link.run_clock, has_budget=has_budget)
    elif distils:
        yield OutputKindCheck(context, distils=True)
