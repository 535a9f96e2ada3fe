"""Ranks that own fragments: `spread_site` has the launches."""

from pathlib import Path
from typing import Any

import pytest
import torch
from federated.global_model import spread_site
from federated.global_model.labs import held_out_loss, make_model
from federated.global_model.spread_site import LAUNCHES, NUM_STEPS
from ranks import run_ranks


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[dict[str, Any]]]:
    folder = tmp_path_factory.mktemp("owners")
    run_ranks(Path(spread_site.__file__), folder)
    return {name: [*map(torch.load, sorted(folder.glob(f"{name}-?.pt")))] for name in LAUNCHES}


@pytest.mark.parametrize("name", LAUNCHES)
def test_all_ranks_end_with_the_bits_of_a_member_that_has_one(ends: dict, name: str) -> None:
    lead, model = ends[name][0], make_model()
    assert len(ends[name]) == LAUNCHES[name][1] and lead["steps"] == {"a": NUM_STEPS, "b": NUM_STEPS}
    assert all(torch.equal(rank["weights"], lead["other"]) for rank in ends[name])
    assert len({*lead["digests"]}) == 1
    untrained = held_out_loss(model)
    torch.nn.utils.vector_to_parameters(lead["weights"], model.parameters())
    assert held_out_loss(model) < 0.85 * untrained


@pytest.mark.parametrize(
    ("one", "many"),
    [("one", "sharded"), ("one-again", "three"), ("one-by-importance", "sharded-by-importance")],
)
def test_the_number_of_ranks_changes_nothing_also_when_it_changes_at_a_checkpoint(
    ends: dict, one: str, many: str
) -> None:
    assert torch.equal(ends[one][0]["weights"], ends[many][0]["weights"])


def test_a_sharded_rank_only_gets_its_shard_of_a_correction(ends: dict) -> None:
    assert [rank["broadcasts"] for rank in ends["sharded"]] == [0] * 4 and ends["three"][1]["broadcasts"] > 0
