"""One rank's copy of the model, with the objects that read, write and save it."""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, cast

import torch
import torch.distributed as dist

from p2pcodistill.core.checkpoint.codec.warm_up import warm_up
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.updates import checksums
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.series import ContributionDecoder
from p2pcodistill.federated.global_model.training.constants import UntrainedTensors
from p2pcodistill.federated.global_model.training.saving import VectorCheckpointer
from p2pcodistill.federated.global_model.training.site_state import MemberStateDict
from p2pcodistill.federated.global_model.training.trained_weights import TrainedWeights
from p2pcodistill.federated.global_model.training.weights import FlatWeights

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class Replica:
    """The replica in a run with the given number of members. All ranks create theirs together."""

    def __init__(self, context: Context, num_members: int) -> None:
        assert context.exchange is not None, "a site on its own has no global model"
        self.context, self.ranks = context, context.ranks
        self.link = cast("MemberExchange", context.exchange)
        self.part = part = context.teachers.student
        self.constants = UntrainedTensors(part, context.warn)
        self.observer = context.observer
        self.layout = layout = FlatLayout(part.read(), num_members)
        self.owners = owners = self._make_owners()
        if self.ranks.world_size > 1 and (gpu := owners.copy_stream.gpu) is not None:
            dtypes = {getattr(torch, dtype) for dtype, _ in layout.schema.tensors.values()}
            warm_up({*dtypes, torch.float32, torch.uint8}, gpu, on_device=False)
        self.weights = weights = FlatWeights(part, layout, owners, context.ranks)
        owners.pair(weights)
        self.saving = owners.pair(VectorCheckpointer(owners, context.ranks))
        weights.paired(weights.held)
        self.link.follow_with(functools.partial(ContributionDecoder, layout, weights.held, owners))
        self.reads_on_all_ranks = part.is_sharded or owners.is_spread
        is_read = self.ranks.rank == 0 or self.reads_on_all_ranks
        self.trained = TrainedWeights(part, self.ranks.world_size, is_read=is_read)
        self.observer.before_load = self.trained.keep
        self.observer.after_optimizer = self.trained.after_optimizer
        self.observer.note_update = self.trained.note_update
        self.state = MemberStateDict(context, weights, owners)

    def checksum(self) -> torch.Tensor:
        """On every rank: that of its part of all weights that travel. It stays on their device."""
        state = self.part.read()
        weights = {name: to_local(each) for name, each in state.tensors.items() if name in self.layout.shapes}
        return checksums({name: each for name, each in weights.items() if each.numel()})[1].sum()

    def _make_owners(self) -> VectorShards:
        num_ranks = self.ranks.world_size
        sizes = self.layout.fragment_sizes
        folder, gpu = self.link.folder, gpu_of(self.part.module)
        if folder is not None and not folder.is_dir():  # of a job, only rank 0 has one
            folder = Path(tempfile.gettempdir())
        if len(sizes) == 1 or num_ranks == 1 or num_ranks != dist.get_world_size():
            owners = VectorShards(sizes, rank=self.ranks.rank, folder=folder, gpu=gpu)
        else:
            owners = VectorShards(sizes, RankRpc.of_all_ranks(), rank=self.ranks.rank, folder=folder, gpu=gpu)
            self.link.after_close(owners.rpc.close)
        return owners
