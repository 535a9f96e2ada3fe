"""A small frame of a member cannot make rank 0 decode more than a record, or than the model."""

import io

import pytest
import torch

from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import METADATA, Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.series.records import CHECKSUMS
from p2pcodistill.errors import OversizedError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.series import ContributionDecoder


@pytest.mark.parametrize(("name", "refusal"), [("other", SchemaMismatchError), (CHECKSUMS, OversizedError)])
def test_a_frame_of_many_zeros_is_refused_by_its_header(name: str, refusal: type[Exception]) -> None:
    layout = FlatLayout(Snapshot(0, {f"w{i}": torch.empty(10**7, device="meta") for i in range(9)}, {}))
    owners, frame = VectorShards(layout.fragment_sizes), io.BytesIO()
    follower = ContributionDecoder(layout, layout.held_by(owners), owners, max_bytes=16 * layout.num_weights)
    tensors = {METADATA: ContributionMetadata().encode(), name: torch.zeros(20 << 20, dtype=torch.uint8)}
    FrameEncoder(FramesConfig()).encode(Snapshot(5, tensors, {}, frozenset(tensors)), frame)

    with pytest.raises(refusal):
        follower.apply(Version(1, 5), frame.getvalue())
