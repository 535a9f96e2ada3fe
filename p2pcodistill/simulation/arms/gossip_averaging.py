"""Decentralised SGD (D-PSGD, Lian et al. 2017): local steps, then each site averages with its neighbours in the topology.

A site sends its model to its students. If the topology is a schedule of graphs, each exchange uses the next one. With 4
bits, each message builds on the one before, so it goes to the students in all graphs. Sites that do not start alike first
send whole models, unless they do so each time anyway. The mixing weights are those of Metropolis and Hastings, which
preserve the mean over all sites if the graph is undirected or all sites have the same number of neighbours. Sites do not
converge to one model, so each site's model is evaluated, not their mean.
"""

from __future__ import annotations

import torch

from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.simulation.arms.mixing import mixing_rows
from p2pcodistill.simulation.arms.replica import RemoteReplica
from p2pcodistill.simulation.arms.rounds import start_learners, train_in_rounds
from p2pcodistill.simulation.arms.run import ArmRun
from p2pcodistill.simulation.arms.weights import num_bytes, num_parameter_tensors, start_alike, weights_of


def run(arm: ArmRun) -> None:
    """See `run.run_arm`."""
    learners = {learner.name: learner for learner in start_learners(arm)}
    models = {name: weights_of(learner.model) for name, learner in learners.items()}
    replicas = {
        name: RemoteReplica(
            weights, num_parameter_tensors(learners[name].model), arm.config.precision or "float32"
        )
        for name, weights in models.items()
    }

    def send(sizes: dict[str, int], tables: dict[str, dict[str, float]]) -> None:
        arm.network.gossip(learners, sizes, tables, lambda sender: replicas[sender].is_chain)

    if arm.config.precision not in (None, "float32") and not start_alike(list(models.values())):
        send(
            {name: num_bytes(weights, "float32") for name, weights in models.items()},
            mixing_weights(arm.topology, 0),
        )

    def average(index: int) -> None:
        tables = mixing_weights(arm.topology, index)
        send({name: replica.follow(models[name]) for name, replica in replicas.items()}, tables)
        for name, table in tables.items():
            # Use replicas for both terms, also for this site's model: this preserves the mean over sites.
            for teacher, weight in table.items():
                torch._foreach_add_(models[name], replicas[teacher].weights, alpha=weight)
                torch._foreach_add_(models[name], replicas[name].weights, alpha=-weight)

    train_in_rounds(arm, list(learners.values()), average)


def mixing_weights(topology: Topology, index: int) -> dict[str, dict[str, float]]:
    """For each site, {teacher: weight} in its average at exchange `index`. It keeps the rest, up to 1."""
    return {
        member: {teacher: weight for teacher, weight in row.items() if teacher != member}
        for member, row in mixing_rows(topology, index).items()
    }
