"""In a simulation, what has arrived from a GPU does not depend on how far that GPU lags."""

import contextlib

import pytest
import torch
from gpu.pretended import pretended_cuda

from p2pcodistill.core.distributed.devices import waiting_for_events
from p2pcodistill.core.observer.sampling import HostCopy
from p2pcodistill.core.teachers.gate_stats import GateAccumulator, read_counts


@pytest.mark.parametrize("is_simulated", [False, True])
def test_only_a_simulation_waits_for_the_counts_of_the_gate_and_the_samples_of_the_observer(
    is_simulated: bool,
) -> None:
    with pretended_cuda(), waiting_for_events() if is_simulated else contextlib.nullcontext():
        counts = GateAccumulator(1, torch.device("cuda", 0))
        counts.add(0, torch.ones(6, device="cuda").unbind())
        counts.take()
        assert read_counts(counts.take()[0])[0].num_run == is_simulated
        assert HostCopy([torch.ones(4, device="cuda")]).has_arrived() == is_simulated
