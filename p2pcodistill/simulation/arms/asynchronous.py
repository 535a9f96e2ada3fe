"""Asynchronous SGD: workers send gradients to a parameter server, computed on the weights that they last fetched.

Nobody waits, so other workers update the model in the meantime: with n equally fast workers, a gradient is n - 1 updates old
when it arrives. The server has the only optimizer, and makes n updates for each step of a synchronous arm. Its log counts
rounds of n updates, so that a step covers the same number of examples in both; schedules and intervals count rounds, too.
"""

from __future__ import annotations

import dataclasses
import heapq
from typing import Any

from torch import Tensor

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import StepMeasured
from p2pcodistill.simulation.arms.learner import Tell, count_steps
from p2pcodistill.simulation.arms.run import ArmRun, make_workers
from p2pcodistill.simulation.arms.weights import (
    buffers_of,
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
    workers = make_workers(arm, first_reports=False)
    tell = _told_in_rounds(arm.tell(), len(workers))
    server = arm.learner(arm.sites[0], is_result=True, tell=tell, **_stretched(arm.training, len(workers)))
    server.name, server.traffic_of = "server", (server, *workers)
    common = weights_of(server.model)
    fetched_at: dict[int, int] = {}
    losses: dict[int, Tensor] = {}
    # A heap of (virtual seconds, worker): when the worker starts, or when its gradient arrives.
    due: list[tuple[float, int]] = []
    sum_staleness = 0

    def fetch_and_compute(index: int) -> None:
        worker = workers[index]
        put(rounded(common, precision), weights_of(worker.model))
        server.send(num_bytes(common, precision), worker)
        fetched_at[index] = server.num_steps
        losses[index] = worker.compute_gradient()
        heapq.heappush(due, (worker.now_s, index))

    server.training.begin()
    for index, worker in enumerate(workers):
        worker.now_s = _start_s(arm, index, len(workers))
        heapq.heappush(due, (worker.now_s, index))
    while server.training.is_under_way:
        server.now_s, index = heapq.heappop(due)
        if index not in losses:
            fetch_and_compute(index)
            continue
        worker = workers[index]
        gradients = gradients_of(worker.model)
        worker.send(num_bytes(gradients, precision), server)
        set_gradients(rounded(gradients, precision), server.model)
        put(buffers_of(worker.model), buffers_of(server.model))
        server.training.reporter.count_step(losses[index])
        sum_staleness += server.num_steps - fetched_at[index]
        server.training.update()
        server.metrics["mean_staleness_updates"] = sum_staleness / server.num_steps
        server.training.conclude_step()
        if server.training.is_under_way:
            fetch_and_compute(index)
    server.training.end()


def _start_s(arm: ArmRun, index: int, num_workers: int) -> float:
    """When a worker starts: evenly spread over the ramp."""
    ramp_s = (arm.config.worker_ramp_steps or 0) * arm.scenario.virtual.step_time_s
    return ramp_s * index / max(1, num_workers - 1)


def _stretched(training: TrainingConfig, num_updates: int) -> dict[str, Any]:
    """Settings that give the same schedules, intervals and total weight decay when a round has `num_updates` updates."""
    # With the scaling rule, a synchronous step has an n times higher learning rate, and so n times the decay.
    decay = 1 / num_updates if training.reference_batch_size is None else 1.0
    counts = ("num_steps", "warmup_steps", "evaluation_interval_steps", "report_interval_steps")
    return {
        **{name: getattr(training, name) * num_updates for name in counts},
        "learning_rate_drops": tuple(
            (step * num_updates, factor) for step, factor in training.learning_rate_drops
        ),
        "weight_decay": training.weight_decay * decay,
        "weight_decay_changes": tuple(
            (step * num_updates, value * decay) for step, value in training.weight_decay_changes
        ),
        "checkpoint_interval_steps": training.num_steps * num_updates,
        "average_decay": training.average_decay ** (1 / num_updates) if training.average_decay else 0.0,
    }


def _told_in_rounds(tell: Tell, num_updates: int) -> Tell:
    def tell_rounds(time_s: float, event: Event) -> None:
        event = count_steps(event, lambda step: step // num_updates)
        if isinstance(event, StepMeasured):
            event = dataclasses.replace(event, steps_per_s=event.steps_per_s / num_updates)
        tell(time_s, event)

    return tell_rounds
