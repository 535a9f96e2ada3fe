"""Trains the sites of an arm with the reference loop in virtual time, with the nodes' own gossip between them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.node.attempts import AttemptCounter
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.simulation.copies import Copies, Student
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.machines import replace_machine
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.job_network import JobNetwork
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.simulation.virtual.specs import spec_of_node
from p2pcodistill.simulation.virtual.stale_gradients import StaleGradients
from p2pcodistill.simulation.virtual.step_time import StepTimes
from p2pcodistill.training.config.sums import is_exact
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.phases import AwaitingTeacher


class ReferenceStudent:
    """The reference loop as a `copies.Student`. Its gradients can be `staleness_steps` old."""

    def __init__(
        self, spec: GroupSpec, join: Join, *, clock: Callable[[], float], staleness_steps: int = 0
    ) -> None:
        device = choose_device(spec.group, num_local_ranks=1, local_rank=0)
        self._training = Training(spec, device, None, join=join, clock=clock)
        self._stale = StaleGradients(self._training, staleness_steps) if staleness_steps else None
        self._training.begin()
        self._has_steps = spec.training.num_steps > 0

    @property
    def is_preparing(self) -> bool:
        """See `copies.Copies`. Without steps, the site never begins with the global model."""
        return self._training.is_summing or not self._has_steps

    def update(self) -> bool:
        """See `copies.Student`."""
        if self._training.is_under_way:
            if (
                self._stale is None
                or isinstance(self._training.phase, AwaitingTeacher)
                or self._training.is_summing
            ):
                self._training.advance()
            else:
                self._stale.advance()
        if self._training.is_under_way:
            return True
        self._training.end()
        return False


class TrainingJob:
    """The sites of `job`, under the scenario as it is for their arm. `places` has the files of each site."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        places: Mapping[str, NodeFiles],
        logs: VirtualLogs,
    ) -> None:
        self._places = places
        self._staleness_steps = staleness_steps = job.arm.gradient_staleness_steps or 0
        step_times = StepTimes(scenario.virtual, seed=job.seed, num_workers=job.arm.num_workers or 1)
        self._members = [site.name for site in job.sites]
        topology = build_topology(scenario.topology, self._members)
        self._network = network = JobNetwork(job, scenario, folder, topology, places, logs)
        self._copies = Copies(
            topology,
            self._make_student,
            codistillation=scenario.codistillation,
            frames=scenario.frames,
            global_model=scenario.global_model,
            sums=scenario.sums,
            # As many asynchronous workers as gradients are on their way make as many updates in the time of a step.
            step_time_s=lambda site: step_times(site) / (1 + staleness_steps),
            teacher_time_ratio=scenario.virtual.teacher_time_ratio,
            name=job.run,
            settings=network.settings,
            shapes=network.shapes,
            faults=scenario.faults,
            on_event=self._note_event,
            on_fault=lambda time_s, fault: network.note_fault(self._copies.network, time_s, fault),
            forget=lambda name: replace_machine(places[name]),
            drop_checkpoints=lambda name: AttemptCounter(
                RunPaths(spec_of_node(places[name]).training_folder.parent)
            ).begin_again(),
        )

    def run(self) -> None:
        """Train to the end. Raises GroupError if a fault never happened or training gets stuck."""
        self._copies.run()
        self._network.note_links(self._copies.network)

    def _make_student(self, name: str, join: Join) -> Student:
        clock = self._copies.network.clock
        spec = spec_of_node(self._places[name])
        if is_exact(spec.task, spec.sums) and (spec.global_model is not None or len(self._members) == 1):
            from p2pcodistill.simulation.virtual.exact_student import (
                ExactStudent,  # late: few runs need SciPy
            )

            return ExactStudent(spec, join, self._members, lambda: clock.now_s)
        return ReferenceStudent(spec, join, clock=lambda: clock.now_s, staleness_steps=self._staleness_steps)

    def _note_event(self, time_s: float, site: str, event: Event) -> None:
        if not isinstance(
            event, ModelsCompared
        ):  # on rows of all sites, which do not tell what is best at one
            self._network.note_event(time_s, site, event)
