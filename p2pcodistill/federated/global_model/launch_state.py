"""The state with which a member of the global model begins a launch of its training ranks."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointManifest
from p2pcodistill.federated.global_model.contribution import Contribution, FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import StoredVector


@dataclass(frozen=True, slots=True)
class LaunchState:
    """The initial values of the trained weights, which all members share, the samples of them that are published for
    comparison, and the site's `empty` contribution. Of the steps that this plans, `num_spent` can no longer be made. If
    it `is_pooled`, the weights were computed from the data of all members. `held` has the tensors of the `layout` that
    each of the `owners` has."""

    layout: FlatLayout
    held: FlatLayout
    owners: VectorShards
    weights_N: Tensor | StoredVector
    samples: InitFingerprint
    empty: Contribution
    num_spent: int = 0
    is_pooled: bool = False
    checkpoint: CheckpointManifest | None = None
    """The checkpoint of the global model that has these weights, after a rollback."""
    output_layer: str | None = None
    """The name of the matrix that seems to make the predictions."""
    is_unweighed: bool = False
    """See `LocalTraining`."""

    @property
    def num_tokens(self) -> int:
        """The tokens of this stage's budget that are in the weights already."""
        return 0 if self.checkpoint is None else self.checkpoint.tokens_in(self.empty.metadata.history.stage)
