"""The rules of the lockstep arms that need no forks: when a site takes part in a round, and what that costs."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.simulation.arms.network import Network, Participant
from p2pcodistill.simulation.report.unequal_lengths import unequal_length_lines
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.virtual.lockstep.messages import LocalPlan, Mix, Settings, decode_request
from p2pcodistill.simulation.virtual.lockstep.modes import lockstep_mode


class OnlySite:
    """Answers its own collectives, and notes the steps of its rounds."""

    def __init__(
        self, kind: str, *, num_tokens: int | None = None, interval_steps: int = 2, min_rounds: int = 0
    ) -> None:
        self.model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1))
        self.round_steps: list[int] = []
        progress = TrainingProgress(num_tokens=num_tokens)
        mode = lockstep_mode(
            Settings(kind, interval_steps, is_first=True, min_rounds=min_rounds), self._answer, progress, None
        )
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(),
            baseline=mode,
            progress=progress,
            published="trained",
            exchange=None,
            teachers=[],
        )
        self.codistiller.wait()

    def _answer(self, encoded: Sequence[Any]) -> Any:
        match request := decode_request(encoded):
            case Mix():
                self.round_steps.append(self.codistiller.num_steps)
                return request.vector
            case LocalPlan():
                return request.length_steps
            case _:
                return request.values

    def step(self, num_tokens: int = 1) -> None:
        self.model(torch.ones(2)).sum().backward()
        self.codistiller.step(num_tokens=num_tokens)


@pytest.mark.parametrize("kind", ["fedavg", "synchronous"])
def test_weights_that_are_unfrozen_after_join_are_not_silently_left_unmixed(kind: str) -> None:
    site = OnlySite(kind)
    site.step()
    site.model.requires_grad_(True)
    with pytest.raises(ConfigError, match='published="all"'):
        site.step()


def test_synchronous_refuses_updates_without_a_backward_pass() -> None:
    site = OnlySite("synchronous")
    site.codistiller.step()
    site.codistiller.step()  # no update yet, as while a loop accumulates
    site.model[1].weight.data += 1
    with pytest.raises(ConfigError, match="without that call"):
        site.codistiller.step()


def test_batches_of_any_length_give_the_same_number_of_rounds() -> None:
    even, uneven = OnlySite("fedavg", num_tokens=70), OnlySite("fedavg", num_tokens=70)
    for site, batches in ((even, [10] * 7), (uneven, [10, 10, 10, 40])):
        for num_tokens in batches:
            site.step(num_tokens)
    assert (even.round_steps, uneven.round_steps) == ([2, 4, 6, 7], [2, 4, 4, 4])


def test_a_resumed_script_does_not_make_up_for_earlier_rounds() -> None:
    earlier, site = OnlySite("fedavg"), OnlySite("fedavg")
    for _ in range(6):
        earlier.step()
    site.codistiller.load_state_dict(earlier.codistiller.state_dict())
    for _ in range(4):
        site.step()
    assert site.round_steps == [8, 10]


def test_the_model_stays_resizable() -> None:
    assert all(each.untyped_storage().resizable() for each in OnlySite("fedavg").model.parameters())


def test_the_neighbours_of_a_site_share_its_uplink(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    table = {
        "name": "test",
        "mode": "virtual",
        "group": {"script": "train.py"},
        "sites": [{"name": "a", "max_upload_mbit": 8}, {"name": "b"}, {"name": "c"}],
        "arms": [{"name": "arm", "kind": "gossip-averaging"}],
    }
    network = Network(load_scenario(tmp_path / "test.toml", table=table), build_topology("star", "abc"))
    sites = {name: Participant(name) for name in "abc"}
    network.gossip(sites, dict.fromkeys(sites, 10**6), {"a": "bc", "b": "a", "c": "a"})
    assert [site.now_s for site in sites.values()] == pytest.approx([2, 2, 2])
    network.all_reduce([sites["a"], sites["b"]], 10**6)
    assert sites["b"].now_s == pytest.approx(3)


def test_the_summary_names_unequal_lengths_of_synchronous_sites() -> None:
    def synchronous(*lengths: int) -> ArmResult:
        sites = [SiteHistory(num_steps=each, finished=True) for each in lengths]
        return ArmResult("synchronous", "synchronous", 0, dict(zip("ab", sites, strict=True)))

    (line,) = unequal_length_lines([synchronous(80, 80), synchronous(80, 90)])
    assert "80 to 90 steps" in line


@pytest.mark.parametrize(
    ("num_steps", "rounds"), [(10, [4, 8, 10]), (15, [5, 10, 15]), (20, [6, 12, 18, 20])]
)
def test_a_short_run_shortens_its_interval_as_the_other_modes_do(num_steps: int, rounds: list[int]) -> None:
    site = OnlySite("fedavg", num_tokens=num_steps, interval_steps=6, min_rounds=3)
    for _ in range(num_steps):
        site.step()
    assert site.round_steps == rounds
