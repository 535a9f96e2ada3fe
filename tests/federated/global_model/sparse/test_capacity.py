"""A model that passes the check at the start can store its sum later in the run."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.sparse.coding import UNIT, SparseUpdate, encode_body
from p2pcodistill.federated.global_model.training.capacity import MemberCapacity


def capacity_of(num_weights: int, density: float | None) -> MemberCapacity:
    state = Snapshot(0, {"table": torch.empty(num_weights, device="meta")}, {})
    spec = SimpleNamespace(teachers=[{"b": 1.0}], num_students=1, max_frame_bytes=16 << 30)
    return MemberCapacity(state, spec, GlobalModelConfig(outer_optimizer="orthogonal", density=density))


def test_the_bound_holds_for_weights_that_have_moved_far() -> None:
    moved = np.random.default_rng(0).normal(0, 1 / UNIT, 1 << 18).astype(np.int32)

    assert len(encode_body([SparseUpdate(1, moved)])) < capacity_of(len(moved), 0.03).largest_frame_bytes()


def test_a_tensor_whose_sum_fits_no_frame_is_refused() -> None:
    capacity_of(2 * 10**9, None).require_frames_fit()
    with pytest.raises(ConfigError, match=r"'table'.*density"):
        capacity_of(2 * 10**9, 0.03).require_frames_fit()
