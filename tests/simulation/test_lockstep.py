"""FedAvg, D-PSGD and synchronous SGD for a script, against a reference in one process."""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from simulation.lockstep_script import Habits, Site
from simulation.test_forked_scripts import Project, Run

from p2pcodistill.core.runfolder import KEPT_MODEL_FILE
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.reaching import mean_curve
from p2pcodistill.simulation.forking.template import CAN_FORK

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not CAN_FORK, reason="only Linux lets PyTorch outlive a fork"),
]

FEDAVG = {"kind": "fedavg", "interval_steps": 5}
GOSSIP = {"kind": "gossip-averaging", "interval_steps": 5}
SYNCHRONOUS = {"kind": "synchronous"}
MODEL_BYTES = 4 * (24 + 4 * 6 + 14 + 2)
"""Two linear layers, the four vectors of batch norm, and the mask."""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    project = Project(tmp_path_factory.mktemp("project"), "lockstep_script.py")
    with project.template:
        yield project
    project.originals.release()


def simulate(project: Project, arm: dict[str, Any], habits: Sequence[Habits], **keys: Any) -> Run:
    return project.run(arm, [[json.dumps(vars(each))] for each in habits], **keys)


def started(habits: Sequence[Habits]) -> list[Site]:
    sites = [Site(number, each) for number, each in enumerate(habits)]
    for site in sites:
        for name, tensor in sites[0].model.state_dict().items():
            if name not in habits[0].local:
                site.model.state_dict()[name].copy_(tensor)
    return sites


def mixed(
    habits: Sequence[Habits], round_steps: Sequence[Sequence[int]], matrix: Callable[[int], Any]
) -> list[Site]:
    """Each site takes part in as many rounds as it has `round_steps`. `matrix` gives W for the index of a round."""
    sites = started(habits)
    for index in range(max(map(len, round_steps))):
        live = [number for number, steps in enumerate(round_steps) if index < len(steps)]
        for number in live:
            for _ in range(np.diff([0, *round_steps[number]])[index]):
                sites[number].backward()
                sites[number].update()
        weights = torch.tensor(np.array(matrix(index), float)[np.ix_(live, live)])
        states = [sites[number].model.state_dict() for number in live]
        for name, tensor in states[0].items():
            if tensor.is_floating_point() and name not in ("mask", *habits[0].local):
                rows = torch.stack([state[name].flatten() for state in states]).double()
                for state, row in zip(states, weights / weights.sum(1, keepdim=True) @ rows, strict=True):
                    state[name].copy_(row.view_as(tensor))
    return sites


def assert_equal(run: Run, sites: Sequence[Site | None]) -> None:
    for number, site in enumerate(sites):
        if site is not None:
            kept = load_file(run.folder / str(number) / KEPT_MODEL_FILE)
            torch.testing.assert_close(kept, dict(site.model.state_dict()), atol=1e-5, rtol=1e-4)


def history(run: Run, site: str) -> SiteHistory:
    return SiteHistory.read(run.folder / site / "events.jsonl")


def test_fedavg_spreads_the_rounds_over_unequal_lengths_and_repeats_to_the_bit(project: Project) -> None:
    sizes = (12, 0.5), (24, 2.0), (18, 1.25)
    habits = [Habits(num_steps, weight=weight, local=("3.bias",)) for num_steps, weight in sizes]
    run = simulate(project, FEDAVG, habits)
    sites = mixed(habits, [(5, 10, 12), (10, 20, 24), (8, 15, 18)], lambda _: [[0.5, 2, 1.25]] * 3)
    assert_equal(run, sites)
    assert simulate(project, FEDAVG, habits, num_cores=3).models() == run.models()
    assert [step for step, _ in history(run, "2").evaluations] == history(run, "2").round_steps == [8, 15, 18]
    assert run.loss("2") == pytest.approx(sites[2].loss(sites[2].model.eval()).item(), rel=1e-4)
    num_bytes = 3 * (2 * 2 * (MODEL_BYTES - 8) // 3)
    assert [point.num_bytes for point in mean_curve([history(run, "0")])] == [
        num_bytes // 3 * num_rounds for num_rounds in (1, 2, 3)
    ]
    assert json.loads((run.folder / "0/metrics.json").read_text())["sent_bytes"] == num_bytes
    assert not run.events("0", "worker-warned")


def test_sites_drop_out_when_they_end_or_are_killed(project: Project) -> None:
    habits = [Habits(num_steps, declares=False) for num_steps in (7, 10, 17, 17)]
    run = simulate(project, FEDAVG, habits, faults=[{"kind": "kill", "sites": ["3"], "at_step": 7}])
    sites = mixed(habits, [(5, 7), (5, 10), (5, 10, 15, 17), (5,)], lambda _: np.ones((4, 4)))
    assert_equal(run, [*sites[:3], None])
    assert run.loss("0") == pytest.approx(sites[0].loss(sites[0].model.eval()).item(), rel=1e-4)
    assert not history(run, "3").finished


def test_gossip_follows_a_schedule_of_metropolis_weights_and_a_mixing_matrix(project: Project) -> None:
    given = [[0.7, 0.5, 0], [0, 0.5, 1], [0.3, 0, 0]]  # only its columns sum to 1
    np.save(project.folder / "w.npy", given)
    line = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    habits = [Habits()] * 3
    run = simulate(project, GOSSIP, habits, topology="alternating:line,w.npy")
    assert_equal(run, mixed(habits, [(5, 10, 12)] * 3, lambda index: (line, given)[index % 2]))
    assert [history(run, site).num_bytes_sent // MODEL_BYTES for site in "012"] == [3, 5, 3]


def test_synchronous_sites_clip_the_mean_gradient_until_they_end(project: Project) -> None:
    habits = [Habits(4, weight=1), Habits(7, weight=9), Habits(7, weight=3)]
    run, sites = simulate(project, SYNCHRONOUS, habits), started(habits)
    for step in range(7):
        live = sites[step >= 4 :]
        for site in live:
            site.backward()
        models = [site.model for site in live]
        parts = [
            [*(each.grad for each in of.parameters()), of[1].running_mean, of[1].running_var] for of in models
        ]
        for same in zip(*parts, strict=True):
            mean = torch.stack(same).mean(0)
            for each in same:
                each.copy_(mean)
        for site in live:
            site.update()
    assert_equal(run, sites)
    assert run.models()[1] == run.models()[2]
    assert history(run, "1").round_steps == [*range(1, 8)] and not run.events("0", "worker-warned")


def test_synchronous_sites_that_drift_apart_are_reported(project: Project) -> None:
    run = simulate(project, SYNCHRONOUS, [Habits(3), Habits(3, rate=0.2)])
    assert "no longer have the same model" in run.last("0", "worker-warned")["why"]


def test_links_and_stragglers_take_simulated_time(project: Project) -> None:
    def second_round_s(arm: dict[str, Any], **keys: Any) -> float:
        keys["virtual"] = {"step_time_s": 0.001, "site_step_times_s": {"1": 0.1}}
        first, second, _ = simulate(project, arm, [Habits()] * 2, **keys).events("0", "round-completed")
        return float(second["time_unix_s"] - first["time_unix_s"])

    links = [{"between": "all", "latency_ms": 100, "bandwidth_mbit": 8e-6 * MODEL_BYTES}]
    training_s = 5 * 0.1 + 0.1 / 3  # with the forward pass of a validation
    assert second_round_s(FEDAVG, links=links) == pytest.approx(training_s + 2 * (0.1 + 0.5))
    assert second_round_s(GOSSIP, links=links) == pytest.approx(training_s + 0.1 + 1)
    slowed = [{"kind": "slow-down", "sites": ["1"], "at_step": 2, "factor": 3}]
    assert second_round_s(FEDAVG, faults=slowed) == pytest.approx(3 * training_s)


def test_a_site_that_leaves_stops_cleanly(project: Project) -> None:
    run = simulate(
        project, FEDAVG, [Habits(30)] * 2, faults=[{"kind": "leave", "sites": ["0"], "at_step": 6}]
    )
    assert run.last("0", "node-stopped")["reason"] == "stopped"
    assert history(run, "1").finished and not history(run, "0").finished


@pytest.mark.parametrize(
    ("habits", "named"),
    [
        ([Habits(), Habits(width=7)], "differ in their models' tensors"),
        ([Habits(weight=2), Habits()], "pass it at all sites, or at none"),
        ([Habits(loads_late=True)] * 2, "load them before join"),
    ],
)
def test_sites_that_have_no_mean_are_refused(project: Project, habits: list[Habits], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        simulate(project, FEDAVG, habits)


def test_a_fault_after_the_end_fails_the_job(project: Project) -> None:
    with pytest.raises(GroupError, match="never happened"):
        simulate(project, FEDAVG, [Habits(2)] * 2, faults=[{"kind": "kill", "sites": ["0"], "at_step": 9}])
