"""The arms of the benchmark `natural_sites`. Each returns, for each site, its passes, test errors and sent bytes."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import torch

from benchmarks.learning import natural_site
from benchmarks.learning.late_links import LINK, TABLES, train_together
from benchmarks.learning.natural_jobs import (
    Hand,
    Job,
    consensus_errors,
    errors_of,
    figures_of,
    joined,
    make_learner,
    travelling,
)
from benchmarks.sites.processes import ROOT, run_flower, run_modules, traffic_of
from benchmarks.sites.site_pair import write_node_files
from examples.speakers import Learner, cosine
from p2pcodistill.federated.cross_site.consensus import plain_mean

TUNING_FACTORS = [cosine(0.7 + 0.06 * epoch) for epoch in range(5)]
"""After a server's last round, a site goes through the last 30 % of the schedule again, in five epochs."""
SHARE_WITH_ROUNDS = 0.7
"""Of the epochs of a server that adds none. On seeds that no table shows, a half was better in some jobs and worse in
others, and squeezing the schedule to make room for the five epochs was worse in most."""

Sites: TypeAlias = list[dict[str, float]]


def alone(job: Job, hands: Sequence[Hand], seed: int) -> Sites:
    """Each site trains on its own rows."""
    learners = [make_learner(job, hand, seed, index) for index, hand in enumerate(hands)]
    for learner in learners:
        learner.train(job.factors)
    return [*map(figures_of, learners, hands, strict=True)]


def pooled(job: Job, hands: Sequence[Hand], seed: int) -> Sites:
    """One model trains on the rows of all sites, for as many epochs. A site's passes are those of its rows."""
    learner = make_learner(job, hands[0]._replace(train=joined([hand.train for hand in hands])), seed, 0)
    learner.train(job.factors)
    passes_a_row = learner.work.num_passes / learner.num_rows
    return [errors_of(learner, hand) | {"passes": passes_a_row * len(hand.train.targets)} for hand in hands]


def average(clients: Sequence[Sequence[torch.Tensor]], weights: Sequence[float]) -> None:
    """Replace the tensors of each client by their weighted mean."""
    for tensors in zip(*clients, strict=True):
        mean = sum(weight * tensor for weight, tensor in zip(weights, tensors, strict=True)) / sum(weights)
        for tensor in tensors:
            tensor.copy_(mean)


def with_server(job: Job, hands: Sequence[Hand], seed: int, arm: str) -> Sites:
    """`fedavg` has a round after each epoch, and `tuned` then fine-tunes at each site. `best_server` also weighs the sites
    equally, and leaves them their statistics of batch norm. So does `equal_server`, which adds no epoch, but ends its
    rounds early. Clients keep the state of their optimizer."""
    learners = [make_learner(job, hand, seed, index) for index, hand in enumerate(hands)]
    is_equal, is_best = arm == "equal_server", arm.endswith("_server")
    clients = [travelling(learner.model, with_buffers=not is_best) for learner in learners]
    num_rounds = round(SHARE_WITH_ROUNDS * job.num_epochs) if is_equal else job.num_epochs
    for factor in job.factors[:num_rounds]:
        for learner in learners:
            learner.train([factor])
        average(clients, [1] * len(clients) if is_best else job.num_rows)
    if arm != "fedavg":
        for learner in learners:
            learner.train(job.factors[num_rounds:] if is_equal else TUNING_FACTORS)
    num_bytes = num_rounds * sum(tensor.nbytes for tensor in clients[0])
    return [figures | {"bytes": num_bytes} for figures in map(figures_of, learners, hands, strict=True)]


class _Student:
    def __init__(self, learner: Learner, factors: Sequence[float]) -> None:
        self.learner, self._updates = learner, learner.updates(factors)

    def update(self) -> bool:
        if next(self._updates, None) is not None:
            return True
        self.learner.codistiller.finish()
        return False


def in_virtual_time(job: Job, hands: Sequence[Hand], seed: int, tables: Mapping[str, Any]) -> Sites:
    """Sites with these tables on a ring, in one process. A frame comes about three steps late."""
    students, sent = train_together(
        lambda index, join: _Student(make_learner(job, hands[index], seed, index, join), job.factors),
        len(hands),
        tables,
        seed,
    )
    learners = [student.learner for student in students]
    sites = [
        figures_of(learner, hand) | {"bytes": num_bytes}
        for learner, hand, num_bytes in zip(learners, hands, sent, strict=True)
    ]
    if tables == TABLES["averaged"]:  # virtual nodes do not pass the last weights on, as --cross-site does
        for tensors in zip(*(travelling(learner.model) for learner in learners), strict=True):
            mean = plain_mean(tensors)
            for tensor in tensors:
                tensor.copy_(mean)
        for site, learner, hand in zip(sites, learners, hands, strict=True):
            site.update(consensus_errors(learner, hand))
    return sites


def in_processes(job: Job, hands: Sequence[Hand], seed: int, arm: str) -> Sites:
    """One of our ways at real nodes on a ring, or `flower`: FedAvg by that framework's own server and clients."""
    rounds = {"training": {"num_steps": job.num_epochs}, "codistillation": {"exchange_interval_steps": 1}}
    settings = {"topology": "ring", "max_upload_mbit": LINK.bandwidth_mbit} | TABLES.get(arm, rounds)
    settings["cross_site"] = arm == "averaged"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        natural_site.write_hands(folder, job, hands, seed)
        write_node_files(folder, natural_site.__name__, settings, sites=job.sites)
        results = [folder / f"{site}.json" for site in job.sites]
        if arm == "flower":
            run_flower(folder, natural_site.__name__, results)
        else:
            nodes = [["p2pcodistill", "node", str(result.with_suffix(".toml"))] for result in results]
            run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
        return [json.loads(result.read_text()) | traffic_of(result.with_suffix("")) for result in results]
