"""Synchronous SGD: one model is updated with the mean of all workers' gradients, and everyone waits for the slowest.

Gradients travel by a ring all-reduce. Buffers, such as running means, are the first worker's.
"""

from __future__ import annotations

from p2pcodistill.simulation.arms.mixing import mean
from p2pcodistill.simulation.arms.network import count_all_reduce, wait_for_each_other
from p2pcodistill.simulation.arms.run import ArmRun, make_workers
from p2pcodistill.simulation.arms.weights import (
    gradients_of,
    num_bytes,
    put,
    rounded,
    set_gradients,
    weights_of,
)


def run(arm: ArmRun) -> None:
    """See `run.run_arm`."""
    precision = arm.config.precision or "float32"
    workers = make_workers(arm, first_reports=True)
    first, *others = workers
    first.traffic_of = workers
    common = weights_of(first.model)
    for other in others:
        put(common, weights_of(other.model))
    first.training.begin()
    for _ in range(arm.training.num_steps):
        for worker in workers:
            worker.compute_gradient()
        wait_for_each_other(workers)
        gradients = [gradients_of(worker.model) for worker in workers]
        count_all_reduce(workers, num_bytes(gradients[0], precision))
        set_gradients(mean([rounded(tensors, precision) for tensors in gradients]), first.model)
        first.training.update()
        for other in others:
            put(common, weights_of(other.model))
        first.training.conclude_step()
    first.training.end()
