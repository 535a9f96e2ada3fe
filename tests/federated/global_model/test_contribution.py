"""Contributions as they travel, and the shares that follow from them."""

import math
from dataclasses import replace

import msgpack
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.aggregation_weights import (
    AggregationWeights,
    class_rarities,
    highest_exponent,
    importance_of,
    label_shift,
    root_exponents,
)
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.history import ContributionHistory
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import VectorWindow


def as_tensor(data: bytes) -> torch.Tensor:
    return torch.tensor([*data], dtype=torch.uint8)


def contribution(weight: float, importance: list[int] | None = None, **metadata: int) -> Contribution:
    told = ContributionMetadata(weight=weight, has_importance=importance is not None, **metadata)
    return Contribution(
        told, WeightDeltas(torch.zeros(3).half()), torch.tensor(importance or [0] * 3, dtype=torch.int8), {}
    )


def share_of(own: Contribution, others: list[Contribution]) -> torch.Tensor:
    return AggregationWeights(own, others, [], None, VectorShards([3])).of(VectorWindow(slice(0, 3)))


def test_metadata_survives_its_encoding_and_fields_of_later_versions() -> None:
    metadata = ContributionMetadata(3, 75, 3, 300, 25, 1500.0, 0.02, True, False, b"\x01\x09", "abc")
    assert ContributionMetadata.decode(metadata.encode()) == metadata
    metadata = replace(metadata, work=TrainingStats("orthogonal", 10**9, 5000, 512, 4))
    assert ContributionMetadata.decode(metadata.encode()) == metadata
    unpacker = msgpack.Unpacker()
    unpacker.feed(metadata.encode().numpy().tobytes())
    assert ContributionMetadata.decode(as_tensor(msgpack.packb([*unpacker.unpack(), "more"]))) == metadata


@pytest.mark.parametrize(
    "wrong",
    [
        {"weight": 0.0},
        {"weight": float("nan")},
        {"weight": 1e30},
        {"step": -1},
        {"interval_steps": 0},
        {"weight": "1"},
    ],
)
def test_absurd_metadata_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(MalformedError):
        ContributionMetadata.decode(replace(ContributionMetadata(), **wrong).encode())


@settings(derandomize=True, max_examples=200)
@given(st.integers(0, 40), st.binary(min_size=1, max_size=4))
def test_any_change_of_metadata_gives_metadata_or_a_refusal(place: int, changed: bytes) -> None:
    data = ContributionMetadata().encode().numpy().tobytes()
    try:
        metadata = ContributionMetadata.decode(
            as_tensor(data[:place] + changed + data[place + len(changed) :])
        )
    except MalformedError:
        return
    assert ContributionMetadata.decode(metadata.encode()) == metadata


def test_shares_go_by_size_and_importance_and_add_up_to_one() -> None:
    members = [contribution(300, [0, 0, -3]), contribution(100, [0, 2, 0])]
    first, second = share_of(members[0], members[1:]), share_of(members[1], members[:1])
    assert first.tolist() == pytest.approx([3 / 4, 3 / 7, 3 / 11])
    assert (first + second).tolist() == pytest.approx([1, 1, 1])


def test_without_importance_shares_go_by_size() -> None:
    assert float(share_of(contribution(300), [contribution(100, [5, 5, 5])])[0]) == pytest.approx(0.75)


def test_a_site_that_trains_by_epochs_does_not_count_its_size_twice() -> None:
    large, small = contribution(900, num_steps=900), contribution(100, num_steps=100)
    in_all = 900 * float(share_of(large, [small])[0]), 100 * float(share_of(small, [large])[0])
    assert in_all[0] / in_all[1] == pytest.approx(9)


def test_importance_is_a_power_of_two_within_limits() -> None:
    moments = torch.tensor([1.0, 16.0, 0.0, 1e-4, 1e30])
    assert importance_of(root_exponents(moments, 1.0)).tolist() == [0, 2, -32, -7, 8]
    moments = torch.randn(1000, generator=torch.Generator().manual_seed(0)).mul(2).exp()
    assert (
        importance_of(root_exponents(moments, 0.3)).tolist() == (moments / 0.3).sqrt().log2().round().tolist()
    )


@pytest.mark.parametrize("moments", [[], [0.0, 0.0], [1.0, torch.inf], [1.0, torch.nan], [1.0, -torch.nan]])
def test_moments_that_say_nothing_give_no_importance(moments: list[float]) -> None:
    exponents_N = root_exponents(torch.tensor(moments), 1.0)
    assert highest_exponent(VectorShards([len(moments)]), exponents_N, [0]) == (
        math.inf if any(moments) else 0
    )


def test_the_correction_aims_at_the_frequencies_of_all_and_not_at_equal_ones() -> None:
    counts = {1000.0: [990, 10], 100.0: [50, 50]}
    metadata_of = [
        ContributionMetadata(weight=weight, class_rarities=class_rarities(own))
        for weight, own in counts.items()
    ]
    overall = (torch.tensor([0.5, 0.5]).log() - label_shift(counts[100.0], metadata_of)).exp()
    assert overall.tolist() == pytest.approx([1040 / 1100, 60 / 1100], abs=0.01)


def test_the_sum_does_not_depend_on_the_order_of_arrival() -> None:
    torch.manual_seed(0)
    amounts = {name: (10.0**-index * torch.randn(1000)).half() for index, name in enumerate("abcd")}
    totals = [ContributionSum(torch.full([1000], 0.1), None, VectorShards([1000])) for _ in range(2)]
    for total, order in zip(totals, ("abcd", "dcab"), strict=True):
        for name in order:
            total.put(
                name, Contribution(ContributionMetadata(), WeightDeltas(amounts[name]), torch.zeros(1000), {})
            )
    assert totals[0].digest({}) == totals[1].digest({})


def test_metadata_in_the_first_version_of_its_format_is_read() -> None:
    written = bytes.fromhex("9b034b03cd012c19cb4097700000000000cb3f947ae147ae147bc3c2c4020109a3616263")
    assert ContributionMetadata.decode(as_tensor(written.ljust(256, b"\0"))) == ContributionMetadata(
        3, 75, 3, 300, 25, 1500.0, 0.02, True, False, b"\x01\x09", "abc"
    )


def test_a_history_in_the_first_version_of_its_format_is_read() -> None:
    written = (
        b'{"stage":2,"without":["west"],"line":"0a1b2c3d","heard":{"south":["9f8e7d6c",12,"5a5a5a5a"]},'
        b'"apart":{"south":[3,2,4,1.5]},"recipe":"","branches":[["0a1b2c3d",0]],"lineage":[[1,"2228e725973f763d"]]}'
    )
    history = ContributionHistory.decode(written)
    assert (history.without, history.heard["south"].num_exchanges, history.apart["south"].num_met) == (
        ("west",),
        12,
        1.5,
    )
    assert ContributionMetadata.decode(ContributionMetadata(history=history).encode()).history == history


@pytest.mark.parametrize(
    "wrong", [b'{"stage":0}', b'{"without":["\\u001b[2J"]}', b'{"heard":{"a":["",-1]}}', b"[" * 9999]
)
def test_an_absurd_history_is_refused(wrong: bytes) -> None:
    with pytest.raises(MalformedError):
        ContributionHistory.decode(wrong)
