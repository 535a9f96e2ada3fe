"""Loads the CUDA kernels of an outer step before training begins, to avoid a deadlock.

CUDA loads a kernel at its first launch, and may wait for an idle device to do so. A rank's device is never idle while it
waits in a collective for rank 0, which may in turn be waiting for that rank's part of an outer step. The same
goes for the handle of cuBLAS, which each thread makes for itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace

import torch

from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.aggregation_weights import AggregationWeights
from p2pcodistill.federated.global_model.background import BackgroundWorker
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionTerm, ModelSum, exact_length
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.dense import with_step
from p2pcodistill.federated.global_model.matrices import as_matrices, orthogonalised
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.rebalancing import RebalancingStep
from p2pcodistill.federated.global_model.sparse.optimizer import SparseOptimizer
from p2pcodistill.federated.global_model.vectors import WeightDeltas

_MODELS = ((3,), (2, 3)), ((3,), (96, 512))
"""The shapes of two models, since PyTorch has other kernels for few numbers than for many. A window of the second begins
off a word's border, and is longer than the period of the rounding's dither."""


def warm_up_owners(
    config: GlobalModelConfig,
    held: FlatLayout,
    owners: VectorShards,
    num_members: int,
    background: BackgroundWorker | None,
) -> None:
    """At rank 0, while the other ranks wait for it on the host. They answer each of its threads on another of theirs, so
    the call comes from both that take outer steps: the training thread, which takes the last, and the background."""

    def job() -> None:
        owners.each(_at_owner, config, held, owners, num_members)

    job()
    if background is not None:
        background.start(job)
        background.collect()


@remote
def _at_owner(config: GlobalModelConfig, held: FlatLayout, owners: VectorShards, num_members: int) -> None:
    warm_up(config, held, owners.copy_stream, num_members)


def warm_up(config: GlobalModelConfig, held: FlatLayout, copy_stream: CopyStream, num_members: int) -> None:
    """Take the outer steps of tiny models with the dtypes of the `held` weights. That is done on the `copy_stream` of the
    real ones, since no other stream could use the memory that it leaves in PyTorch's cache."""
    for shapes in _MODELS:
        _take_steps(config, shapes, {*held.dtypes.values()}, copy_stream, num_members)
    if config.outer_optimizer == "orthogonal":  # cuBLAS has kernels for each shape
        for shape in {
            stacked[1:] for name, each in held.shapes.items() if (stacked := as_matrices(name, each))
        }:
            with contextlib.suppress(torch.OutOfMemoryError), copy_stream.entered():  # the step will tell
                orthogonalised(torch.ones(shape, dtype=torch.float32, device=copy_stream.gpu))


def _take_steps(
    config: GlobalModelConfig,
    shapes: Sequence[Sequence[int]],
    dtypes: set[torch.dtype],
    copy_stream: CopyStream,
    num_members: int,
) -> None:
    tensors = {
        f"{dtype} {shape}": torch.ones(shape, dtype=dtype, device=HOST)
        for dtype in dtypes
        for shape in shapes
    }
    layout = FlatLayout(Snapshot(0, tensors, {}))
    owners, ones_N = VectorShards(layout.fragment_sizes), torch.ones(layout.num_weights, device=HOST).float()
    owners.copy_stream = copy_stream
    turns, amounts = owners.all_turns, WeightDeltas(ones_N.half())
    own = Contribution(
        ContributionMetadata(num_steps=1, has_importance=True), amounts, ones_N.to(torch.int8), {}
    )
    others = [replace(own, metadata=ContributionMetadata(num_steps=2)), *[own] * max(1, num_members - 2)]
    outer: OuterOptimizer | AggregationWeights = AggregationWeights(
        own, others, [own], config.max_share, owners
    )
    if config.has_outer_optimizer:
        outer = OuterOptimizer(config, layout, owners)
    moves = [RebalancingStep(0, 0.5, amounts)]
    with_step(
        owners, layout, amounts, outer, ones_N, turns, share=0.5, factor=0.5, moves=moves, num_intervals=1
    )
    if config.density is not None:
        SparseOptimizer(config, layout, owners).step(ones_N, turns, 0.5, 0.5, 1.0)
    exact_length(amounts, owners)
    owners.rms(ones_N, turns)
    vector, start = CorrectionVector(layout, owners, ones_N.clone(), lambda: None), ModelSum(ones_N, {})
    model = ModelSum(
        ones_N,
        {
            "dense": ContributionTerm(amounts, 1.0),
            "sparse": ContributionTerm(WeightDeltas(ones_N.int()), 0.5),
        },
    )
    vector.zero(turns)
    vector.subtract_global_model(start, turns)
    vector.follow(start, model, turns, turns)
