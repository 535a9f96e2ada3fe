"""Flower's simulation of `many_sites_site`: FedAvg on Ray, with a worker per core and a validation after each round.

    python -m benchmarks.cost.flower_simulation_peer SITES ROUNDS STEPS_PER_ROUND [deterministic]

Each worker keeps the sites that it has built, so that data are not loaded again in every round. A deterministic job
leaves its initial and its final weights in the working folder, as `initial.npz` and `final.npz`.
"""

from __future__ import annotations

import functools
import os
import sys
import traceback
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

from benchmarks.cost.many_sites_site import NUM_EXAMPLES, Site

client = ClientApp()
_site = functools.cache(Site)


def _loaded(message: Message, context: Context) -> Site:
    is_deterministic = bool(message.content["config"]["is-deterministic"])
    site = _site(int(context.node_config["partition-id"]), is_deterministic=is_deterministic)
    site.model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return site


@client.train()
def _train(message: Message, context: Context) -> Message:
    site = _loaded(message, context)
    for _ in range(message.content["config"]["num-steps"]):
        site.step()
    metrics = MetricRecord({"num-examples": site.num_examples})
    return Message(
        RecordDict({"arrays": ArrayRecord(site.model.state_dict()), "metrics": metrics}), reply_to=message
    )


@client.evaluate()
def _evaluate(message: Message, context: Context) -> Message:
    site = _loaded(message, context)
    with torch.no_grad():
        metrics = MetricRecord({"loss": site.validate(site.model).item(), "num-examples": NUM_EXAMPLES})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def _count_replies(replies: list[Any], _weight_key: str) -> MetricRecord:
    return MetricRecord({"replies": len(replies)})


def simulate(num_sites: int, num_rounds: int, num_steps: int, *, is_deterministic: bool) -> None:
    """Raises RuntimeError unless every site has trained in every round: Flower only logs the failures of clients."""
    server, replies = ServerApp(), []

    @server.main()
    def _serve(grid: Grid, _context: Context) -> None:
        strategy = FedAvg(
            min_train_nodes=num_sites, min_available_nodes=num_sites, train_metrics_aggr_fn=_count_replies
        )
        torch.manual_seed(0)  # the default seed of `simulate`
        start = Site(0).model.state_dict()
        config = ConfigRecord({"num-steps": num_steps, "is-deterministic": is_deterministic})
        result = strategy.start(
            grid, ArrayRecord(start), num_rounds, train_config=config, evaluate_config=config
        )
        if is_deterministic:
            np.savez("initial", **start)
            np.savez("final", **result.arrays.to_torch_state_dict())
        replies.extend(metrics["replies"] for metrics in result.train_metrics_clientapp.values())

    backend = {
        "client_resources": {"num_cpus": 1, "num_gpus": 0.0},
        "init_args": {"num_cpus": os.process_cpu_count()},
    }
    run_simulation(server, client, num_sites, backend_config=backend)
    if replies != [num_sites] * num_rounds:
        raise RuntimeError(f"the rounds had {replies} of {num_sites} sites")


if __name__ == "__main__":
    # Ray pickles what `__main__` defines with every message. Its workers import a module only once.
    from benchmarks.cost import flower_simulation_peer

    try:
        flower_simulation_peer.simulate(
            *map(int, sys.argv[1:4]), is_deterministic="deterministic" in sys.argv
        )
    except RuntimeError:
        traceback.print_exc()
        os._exit(1)  # the server's thread would wait an hour for replies
