"""Flower's server and clients for `versus_flower`: FedAvg by size on the sites' own files, with their task and optimizer.

    python -m benchmarks.learning.flower_peer server FOLDER ADDRESS
    python -m benchmarks.learning.flower_peer SITE FOLDER ADDRESS

The clients live for the whole run and keep the state of their optimizer. Both make Flower faster and more accurate than its
examples are, which start a process and a new optimizer in each round.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import flwr
from flwr.server.strategy import FedAvg, FedAvgM

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import load_toml, parse_model


def _config_of(file: Path) -> NodeConfig:
    return parse_model(NodeConfig, load_toml(file), source=str(file))


class ServerMomentum(FedAvgM):  # type: ignore[misc]
    """FedAvgM (Hsu et al. 2019), with the plain mean for buffers. Momentum could make a batch norm's variance negative."""

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        """Take the next step from what the clients are sent."""
        self.initial_parameters = parameters
        return super().configure_fit(server_round, parameters, client_manager)

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        """The clients' buffers come before their parameters."""
        stepped, metrics = super().aggregate_fit(server_round, results, failures)
        mean, _ = FedAvg.aggregate_fit(self, server_round, results, failures)
        count = results[0][1].metrics["num_buffers"]
        stepped.tensors[:count] = mean.tensors[:count]
        return stepped, metrics


def serve(folder: Path, address: str) -> None:
    """Average once for each exchange interval of the sites' files, with their `outer_momentum` if they have one."""
    files = sorted(folder.glob("site*.toml"))
    config = _config_of(files[0])
    momentum = config.global_model and config.global_model.outer_momentum
    strategy = (partial(ServerMomentum, server_momentum=momentum) if momentum else FedAvg)(
        min_fit_clients=len(files),
        min_available_clients=len(files),
        fraction_evaluate=0.0,
        on_fit_config_fn=lambda _round: {},
    )
    num_rounds = config.training.num_steps // config.codistillation.exchange_interval_steps
    # One more round, in which clients only save what they are sent.
    flwr.server.start_server(
        server_address=address, config=flwr.server.ServerConfig(num_rounds + 1), strategy=strategy
    )


def take_part(
    address: str, arrays: list[Any], num_rows: int, train_round: Callable[[], None], *, num_buffers: int = 0
) -> None:
    """Be a client whose `arrays` share the memory of its model. Each round overwrites them, and sends them back trained."""

    class Client(flwr.client.NumPyClient):
        def get_parameters(self, config: Any) -> list[Any]:
            return arrays

        def fit(self, parameters: list[Any], config: Any) -> tuple[list[Any], int, dict[str, Any]]:
            for own, mean in zip(arrays, parameters, strict=True):
                own[...] = mean
            train_round()
            return arrays, num_rows, {"num_buffers": num_buffers}

    flwr.client.start_client(server_address=address, client=Client().to_client(), insecure=True)


def train(site: str, folder: Path, address: str) -> None:
    """Be the client of `site`. Leaves the final model, and the bytes of all weights that were sent to and from it."""
    import torch
    from safetensors.torch import load_file

    from p2pcodistill.simulation.arms.weights import put, weights_of
    from p2pcodistill.simulation.files import NodeFiles
    from p2pcodistill.simulation.virtual.specs import spec_of_node
    from p2pcodistill.training.trainer.from_sums.head import HeadStart
    from p2pcodistill.training.trainer.loop import Training

    torch.set_num_threads(1)
    place = NodeFiles(site, folder / f"{site}.toml", folder / f"flower-{site}")
    place.run_folder.mkdir()
    spec = spec_of_node(place)
    training = Training(spec, torch.device("cpu"), None)
    if (head := folder / "head.safetensors").exists():
        layer = load_file(head)
        HeadStart(training.learner).layer.write(layer["weight"], layer["bias"])
    weights = weights_of(training.model)
    num_bytes = 0

    class Client(flwr.client.NumPyClient):
        def get_parameters(self, config: Any) -> list[Any]:
            return [tensor.numpy() for tensor in weights]

        def fit(self, parameters: list[Any], config: Any) -> tuple[list[Any], int, dict[str, Any]]:
            nonlocal num_bytes
            put([torch.from_numpy(array) for array in parameters], weights)
            size_bytes = sum(array.nbytes for array in parameters)
            if training.num_steps == spec.training.num_steps:
                training.begin()  # after the last step, this evaluates and saves
                (place.run_folder / "bytes.json").write_text(json.dumps(num_bytes + size_bytes))
            else:
                num_bytes += 2 * size_bytes
                for _ in range(spec.codistillation.exchange_interval_steps):
                    training.compute_gradient()
                    training.update()
            return self.get_parameters({}), int(training.learner.offers.num_examples or 1), {}

    flwr.client.start_client(server_address=address, client=Client().to_client(), insecure=True)


if __name__ == "__main__":
    role, run_folder, server_address = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
    if role == "server":
        serve(run_folder, server_address)
    else:
        train(role, run_folder, server_address)
