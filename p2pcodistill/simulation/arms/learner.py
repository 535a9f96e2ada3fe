"""A model that trains in virtual time with the reference loop: the building block of arms.

The loop is split where arms have to intervene: between gradient and update, and between the update and what follows it.
Several learners share one process, and each has its own random states, time and traffic.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.codistill.exchange import ExchangeInbox
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import TrafficMeasured
from p2pcodistill.core.telemetry.training_events import Evaluated, StepMeasured, TrainingEnded
from p2pcodistill.simulation.arms.network import Participant, total_traffic
from p2pcodistill.simulation.virtual.step_time import StepTimes
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.rng import random_states, restore_random_states

Tell = Callable[[float, Event], None]
"""(virtual seconds, event)."""


_STEPS = ("step", "start_step", "num_steps")


class ArmLearner(Participant):
    """Trains `spec` under the name of a site or worker, and passes its events to `tell`.

    If a step's gradient is the mean over the batches of `num_workers` workers, the arm has to combine them. `share` (k, n)
    means that it reads the k-th of n parts of a site's data. It learns from those of its `teachers` that are in
    `checkpoints`, and starts at `now_s`.
    """

    def __init__(
        self,
        name: str,
        spec: GroupSpec,
        tell: Tell,
        step_times: StepTimes,
        *,
        num_workers: int = 1,
        share: tuple[int, int] = (0, 1),
        teachers: Sequence[str] = (),
        now_s: float = 0.0,
    ) -> None:
        super().__init__(name, now_s)
        self.metrics: dict[str, float] = {}
        """Metrics that the arm adds to each evaluation."""
        self.traffic_of: Sequence[ArmLearner] = (self,)
        """The learners whose total traffic is reported in its log."""
        self.checkpoints: dict[str, Reference] = {}
        """What its teachers' frames have decoded to."""
        self._tell, self._step_times, self._spec, self._teachers = tell, step_times, spec, teachers
        self._told: TrafficMeasured | None = None
        self._codistiller: Codistiller
        self._device = choose_device(spec.group, num_local_ranks=1, local_rank=0)
        self.training = Training(
            spec,
            self._device,
            None,
            join=self._join,
            clock=lambda: self.now_s,
            num_workers=num_workers,
            share=share,
        )
        self._random_states = random_states(self._device)

    @property
    def model(self) -> nn.Module:
        """The model that is trained."""
        return self.training.model

    @property
    def num_steps(self) -> int:
        """Completed updates."""
        return self.training.num_steps

    def compute_gradient(self) -> Tensor:
        """Leave the gradient of the next batch in the model, and return its loss, a scalar. Takes the time of a step."""
        restore_random_states(self._random_states, self._device)
        num_teachers = self._codistiller.num_running_teachers
        loss = self.training.compute_gradient()
        self._random_states = random_states(self._device)
        self.now_s += self._step_times(self.name, num_teachers=num_teachers)
        return loss

    def step(self) -> None:
        """Make a whole step without other learners, including what follows it."""
        self.compute_gradient()
        self.training.update()
        self.training.conclude_step()

    def report(self, event: Event) -> None:
        """Report an event; before an evaluation and at the end, also the traffic so far."""
        if isinstance(event, Evaluated | TrainingEnded):
            traffic = total_traffic(self.traffic_of)
            if traffic is not None and traffic != self._told:
                self._told = traffic
                self._tell(self.now_s, traffic)
        if isinstance(event, Evaluated):
            event = dataclasses.replace(event, metrics=event.metrics | self.metrics)
        elif isinstance(event, StepMeasured | TrainingEnded):
            event = dataclasses.replace(event, exchange_s=0.0)  # measured in real time
        self._tell(self.now_s, event)

    def _join(self, model: nn.Module, **options: Any) -> Codistiller:
        self._codistiller = make_codistiller(
            model,
            self._spec.codistillation,
            exchange=_GivenCheckpoints(self.checkpoints, self.report),
            teachers=(dict.fromkeys(self._teachers, 1.0),),
            num_students=0,
            clock=lambda: self.now_s,
            **options,
        )
        return self._codistiller


@dataclasses.dataclass
class _GivenCheckpoints:
    """The `Exchange` of a learner, which teaches nobody."""

    checkpoints: Mapping[str, Reference]
    on_event: Callable[[Event], None]

    def inbox(self) -> ExchangeInbox:
        return ExchangeInbox(
            {name: CheckpointOffer(name, 0, held.step, "", ()) for name, held in self.checkpoints.items()}
        )

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        future: Future[Reference] = Future()
        future.set_result(self.checkpoints[offer.teacher])
        return future

    def report(self, event: Event) -> None:
        self.on_event(event)

    def _do_nothing(self, *_: object, **__: object) -> None:
        pass

    publish = forget = close = _do_nothing


def count_steps(event: Event, change: Callable[[int], int]) -> Event:
    """`event` with `change` applied to each of its steps, for arms that count them differently from the training loop."""
    fields: dict[str, Any] = {
        name: change(value) for name in _STEPS if (value := getattr(event, name, None)) is not None
    }
    return dataclasses.replace(event, **fields)
