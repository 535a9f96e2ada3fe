"""The arms of the benchmark `natural_sites`. Each returns, for each site, its test errors and the bytes that it has sent."""

from __future__ import annotations

import itertools
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeAlias

import torch

from benchmarks.learning import natural_site
from benchmarks.learning.natural_jobs import Hand, Job, errors_of, joined, make_learner, travelling
from benchmarks.sites.processes import ROOT, run_flower, run_modules, traffic_of
from benchmarks.sites.site_pair import write_node_files
from examples.speakers import Learner, cosine
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

TABLES: dict[str, dict[str, Any]] = {
    "codistilled": {"codistillation": {}},
    "averaged": {"codistillation": {"averaging_share": "auto", "wait_s": 600.0}},
    "global": {"codistillation": {"min_exchanges": 30}, "global_model": {"own_model_share": 0.0}},
}
"""What the sites' files say in each of our ways. All else is the default."""
_TUNING_FACTORS = [cosine(0.7 + 0.06 * epoch) for epoch in range(5)]
"""After a server's last round, a site goes through the last 30 % of the schedule again, in five epochs."""
_STEP_S = 0.05
_LINK = LinkShape(bandwidth_mbit=10, latency_ms=40, jitter_ms=4)

Sites: TypeAlias = list[dict[str, float]]


def alone(job: Job, hands: Sequence[Hand], seed: int) -> Sites:
    """Each site trains on its own rows."""
    learners = [make_learner(job, hand, seed, index) for index, hand in enumerate(hands)]
    for learner in learners:
        learner.train(job.factors)
    return [*map(errors_of, learners, hands)]


def pooled(job: Job, hands: Sequence[Hand], seed: int) -> Sites:
    """One model trains on the rows of all sites, for as many epochs."""
    learner = make_learner(job, hands[0]._replace(train=joined([hand.train for hand in hands])), seed, 0)
    learner.train(job.factors)
    return [errors_of(learner, hand) for hand in hands]


def average(clients: Sequence[Sequence[torch.Tensor]], weights: Sequence[float]) -> None:
    """Replace the tensors of each client by their weighted mean."""
    for tensors in zip(*clients, strict=True):
        mean = sum(weight * tensor for weight, tensor in zip(weights, tensors, strict=True)) / sum(weights)
        for tensor in tensors:
            tensor.copy_(mean)


def with_server(job: Job, hands: Sequence[Hand], seed: int, arm: str) -> Sites:
    """`fedavg` has a round after each epoch, and `tuned` then fine-tunes at each site. `best_server` also weighs the sites
    equally, and leaves them their statistics of batch norm. Clients keep the state of their optimizer."""
    learners = [make_learner(job, hand, seed, index) for index, hand in enumerate(hands)]
    is_best = arm == "best_server"
    clients = [travelling(learner.model, with_buffers=not is_best) for learner in learners]
    for factor in job.factors:
        for learner in learners:
            learner.train([factor])
        average(clients, [1] * len(clients) if is_best else job.num_rows)
    if arm != "fedavg":
        for learner in learners:
            learner.train(_TUNING_FACTORS)
    num_bytes = job.num_epochs * sum(tensor.nbytes for tensor in clients[0])
    return [errors | {"bytes": num_bytes} for errors in map(errors_of, learners, hands)]


class _Student:
    def __init__(self, learner: Learner, factors: Sequence[float]) -> None:
        self.learner, self._updates = learner, learner.updates(factors)

    def update(self) -> bool:
        if next(self._updates, None) is not None:
            return True
        self.learner.codistiller.finish()
        return False


def in_virtual_time(job: Job, hands: Sequence[Hand], seed: int, arm: str) -> Sites:
    """One of our ways on a ring, in one process. A frame comes about three steps late."""
    names, tables = job.sites, TABLES[arm]

    def make_student(name: str, join: Any) -> _Student:
        index = names.index(name)
        return _Student(make_learner(job, hands[index], seed, index, join), job.factors)

    copies = Copies(
        build_topology("ring", names),
        make_student,
        codistillation=CodistillationConfig(**tables["codistillation"]),
        global_model=GlobalModelConfig(**tables["global_model"]) if "global_model" in tables else None,
        step_time_s=_STEP_S,
        settings=VirtualSettings(seed=seed),
        shapes=dict.fromkeys(itertools.combinations(names, 2), (_LINK, _LINK)),
    )
    copies.run()
    nodes = copies.network.sites
    return [
        errors_of(copies.students[name].learner, hand)
        | {"bytes": sum(link.wire_from(name).num_bytes_sent for link in nodes[name].links.values())}
        for name, hand in zip(names, hands, strict=True)
    ]


def in_processes(job: Job, hands: Sequence[Hand], seed: int, arm: str) -> Sites:
    """One of our ways at real nodes on a ring, or `flower`: FedAvg by that framework's own server and clients."""
    rounds = {"training": {"num_steps": job.num_epochs}, "codistillation": {"exchange_interval_steps": 1}}
    settings = {"topology": "ring", "max_upload_mbit": _LINK.bandwidth_mbit} | TABLES.get(arm, rounds)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        natural_site.write_hands(folder, job, hands, seed)
        write_node_files(folder, natural_site.__name__, settings, sites=job.sites)
        results = [folder / f"{site}.json" for site in job.sites]
        if arm == "flower":
            run_flower(folder, natural_site.__name__, results)
        else:
            nodes = [["p2pcodistill", "node", str(result.with_suffix(".toml"))] for result in results]
            # A site that ends within burn-in has learnt from nobody. Its node calls that a mistake, but it is a result.
            tolerated = UserError.exit_status if arm == "codistilled" else 0
            run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)}, tolerated=tolerated)
        return [json.loads(result.read_text()) | traffic_of(result.with_suffix("")) for result in results]
