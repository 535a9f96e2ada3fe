"""Equal sites train a job of `pretraining_job.py` with the production code, in one process and in virtual time."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from benchmarks.learning.pretraining_job import Job, Trainee
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import ContributionLeftOut
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

_STEP_S = 0.06
_LATE_INTERVALS = 0.2
_NUM_TRIPS = 3  # an announcement, a request and the chunks


class _Site:
    def __init__(self, job: Job, name: str, join: Join) -> None:
        self.trainee = Trainee(job, [name])
        self._num_steps = job.num_steps
        self._codistiller = join(
            self.trainee.model, optimizer=self.trainee.optimizers, weight=1, num_steps=job.num_steps
        )

    def update(self) -> bool:
        step = self._codistiller.num_steps + 1
        self.trainee.update(step)
        self._codistiller.step()
        if step == self._num_steps:
            self._codistiller.finish()
        return step < self._num_steps


def run_simulated(job: Job, *, interval_steps: int, **settings: Any) -> dict[str, Any]:
    """Train with these `settings` in `[global_model]`, and with frames that are a fifth of an interval late.

    Returns the losses, the bytes of all frames of one site, and the number of intervals that guards have dropped.
    """
    events: list[Event] = []
    link = LinkShape(latency_ms=1000 * _LATE_INTERVALS * interval_steps * _STEP_S / _NUM_TRIPS)
    copies = Copies(
        build_topology("full", job.sites),
        lambda name, join: _Site(job, name, join),
        codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
        global_model=GlobalModelConfig(**settings),
        step_time_s=_STEP_S,
        shapes=dict.fromkeys(itertools.combinations(job.sites, 2), (link, link)),
        on_event=lambda _time_s, _site, event: events.append(event),
    )
    copies.run()
    trainees = [copies.students[site].trainee for site in job.sites]
    require_one_model([trainee.model for trainee in trainees])
    frames = [event for event in events if isinstance(event, FramePublished)]
    drops = [event for event in events if isinstance(event, ContributionLeftOut)]
    for drop in drops:
        print(f"{drop.member} has dropped its interval before step {drop.step}: {drop.why}", file=sys.stderr)
    return trainees[0].losses() | {
        "published_bytes": sum(frame.num_bytes for frame in frames) // job.num_sites,
        "dropped": len(drops),
    }


def require_one_model(models: Sequence[nn.Module]) -> None:
    """Raise RuntimeError unless all models have the same weights."""
    first, *others = (nn.utils.parameters_to_vector(model.parameters()) for model in models)
    if not all(torch.equal(first, other) for other in others):
        raise RuntimeError("the sites have ended with different models")
