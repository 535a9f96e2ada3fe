"""The one sum: its bits, what it refuses, and how the weights follow it."""

import random

import msgpack
import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import RefusedError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionTerm
from p2pcodistill.federated.global_model.correction import Correction, CorrectionVector
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.sparse import entries
from p2pcodistill.federated.global_model.sparse.coding import (
    MAX_WHOLE,
    SparseUpdate,
    decode_body,
    encode_body,
)
from p2pcodistill.federated.global_model.sparse.entries import LogLink
from p2pcodistill.federated.global_model.sparse.total import StepSum, SumShard, add, stage
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import VectorWindow

LAYOUT = FlatLayout(ModelPart(nn.Linear(100, 40)).read())
OWNERS = VectorShards(LAYOUT.fragment_sizes)
BIASES = SparseUpdate(3, np.arange(-20, 20, dtype=np.int32))


def signs_at(*places: int, size: int = 1000, sign: int = 1) -> SparseUpdate:
    return SparseUpdate(size, np.full(len(places), sign, np.int32), np.array(places, np.int64))


def step(seed: int) -> dict[int, bytes]:
    draw = np.random.default_rng(seed)
    places = np.flatnonzero(draw.random(4000) < 0.1)
    signs = draw.choice([-1, 1], len(places)).astype(np.int32)
    return {0: encode_body([BIASES, SparseUpdate(int(draw.integers(10**6)), signs, places)])}


def summed(*steps: dict[int, bytes]) -> SumShard:
    total = SumShard(LAYOUT, OWNERS)
    for each in steps:
        add(OWNERS, total, each)
    return total


def wholes(total: SumShard) -> Tensor:
    return total.amounts().flat_N


def test_any_order_and_a_checkpoint_between_give_the_same_bits() -> None:
    steps = [*map(step, range(30))]
    in_order = wholes(summed(*steps))
    random.Random(0).shuffle(steps)

    assert torch.equal(wholes(summed({0: summed(*steps[:17]).body(0)}, *steps[17:])), in_order)
    assert in_order[:40].tolist() == [90 * each for each in range(-20, 20)]


def test_the_smallest_step_still_counts_beside_the_largest_sum() -> None:
    sizes = (MAX_WHOLE - 1, 1), (1, 1), (7, -1)
    total = summed(*({0: encode_body([BIASES, signs_at(5, size=size, sign=sign)])} for size, sign in sizes))

    assert wholes(total)[45] == MAX_WHOLE - 7


def test_long_tensors_come_back_in_pieces_of_both_coders() -> None:
    multiples = np.random.default_rng(0).integers(-MAX_WHOLE, MAX_WHOLE, 270_000, np.int32)
    body = encode_body([SparseUpdate(1, multiples), signs_at(), signs_at(0, 10**9 - 1)])
    dense, nothing, far = decode_body(body, [len(multiples), 9, 10**9])

    assert np.array_equal(dense.wholes, multiples) and not len(nothing.wholes)
    assert far.places.tolist() == [0, 10**9 - 1]


@pytest.mark.parametrize(
    ("bodies", "why"),
    [
        ({0: encode_body([BIASES, signs_at(3, 4000)])}, "beyond the end"),
        ({0: encode_body([BIASES, signs_at(9, 3)])}, "beyond the end"),
        ({0: encode_body([BIASES, signs_at(*range(4001))])}, "more places"),
        ({0: encode_body([BIASES, signs_at(5, size=MAX_WHOLE - 999)])}, "overflow"),
        ({0: encode_body([BIASES._replace(size=MAX_WHOLE // 10), signs_at()])}, "overflow"),
        ({0: encode_body([BIASES])}, "number of tensors"),
        (step(1) | {1: b""}, "fragment"),
    ],
    ids=["place", "falling", "count", "sum", "product", "tensors", "fragment"],
)
def test_a_bad_step_is_refused_before_it_changes_anything(bodies: dict[int, bytes], why: str) -> None:
    first = {0: encode_body([BIASES, signs_at(5)])}
    total = summed(first)
    with pytest.raises(RefusedError, match=why):
        add(OWNERS, total, bodies)
    add(OWNERS, total, step(0))

    assert torch.equal(wholes(total), wholes(summed(first, step(0))))


def test_frames_with_any_bytes_changed_are_read_or_refused() -> None:
    _, (frame,) = entries.write_entry(7, LogLink(), ContributionMetadata(), {}, None, step(0))
    draw = random.Random(0)
    num_refused = 0
    for _ in range(600):
        head, buffers, ((_, body),) = msgpack.unpackb(entries.unsealed(frame))
        parts = [bytearray(head), bytearray(body)]
        changed = parts[draw.random() < 0.9]
        changed[draw.randrange(len(changed))] = draw.randrange(256)
        try:
            summed(
                entries.read_entry(
                    7, entries.sealed([parts[0], buffers, [[0, parts[1]]]]), keeps_bodies=True
                ).bodies
            )
        except RefusedError:
            num_refused += 1
    assert 100 < num_refused < 600
    with pytest.raises(RefusedError, match="hash"):
        entries.read_frame(frame[:-1])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_the_correction_leads_to_the_sum_as_the_weights_round_it(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    layout = FlatLayout(ModelPart(nn.Linear(100, 40).to(dtype)).read())
    whole = slice(0, layout.num_weights)
    known = StepSum(torch.randn(whole.stop), layout, OWNERS)
    vector = CorrectionVector(layout, OWNERS, torch.randn(whole.stop), lambda: None)
    correction = Correction(known, vector)
    correction.look_ahead(ContributionTerm(WeightDeltas(torch.randn(whole.stop).half()), 0.6), [0])
    correction.clear([0])
    weights_N = correction.base().of(VectorWindow(whole)).to(dtype).float()
    for seed in range(20):
        stage(OWNERS, known.total, step(seed))
        known.total.add_followed(vector, correction.base(), correction.open([0]))

    torch.testing.assert_close(
        weights_N - vector.vector_N, correction.base().of(VectorWindow(whole)).to(dtype).float()
    )
