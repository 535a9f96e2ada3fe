"""Trains all copies of a model in one process, as in a paper's experiment, with the delays that real links would cause.

    class Student:
        def __init__(self, name, join):
            self.model = make_model()
            self.codistiller = join(self.model)

        def update(self):
            loss = criterion(logits, targets) + self.codistiller.loss(logits, inputs)
            ...
            self.codistiller.step()
            return self.codistiller.num_steps < 1000

    copies = Copies(build_topology("ring", ["a", "b", "c", "d"]), Student, step_time_s=0.2)
    copies.run()

Each copy trains on its own data, and updates run one after the other in the order of virtual time. The copies communicate as
real sites do: the production protocol carries real frames over links with a given bandwidth and delay. So teachers are as
stale as links and step time make them. Updates take the specified time, and everything else in training takes none.

The same arguments give the same events, bit for bit, on the same machine with the same versions and number of threads.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import nn

from p2pcodistill.assembly.config import FormerMembers
from p2pcodistill.assembly.joining import Join, make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.group.link_messages import NodeOrder, StopRequested
from p2pcodistill.core.topology.flooded import FloodedTopology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.errors import BeginAgainError, GroupError, UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums.asking import connect_sums
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.federated.sums.summing import SumSetup
from p2pcodistill.simulation.faults import absentees, impostor_of
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.clock import VirtualClock
from p2pcodistill.simulation.virtual.node import VirtualNode
from p2pcodistill.simulation.virtual.run import STUCK_S, Shapes, VirtualRun
from p2pcodistill.simulation.virtual.surroundings import OnEvent, VirtualSettings
from p2pcodistill.simulation.virtual.wiring import VirtualExchange
from p2pcodistill.training.trainer.rng import random_states, restore_random_states

_CPU = torch.device("cpu")


class Student(Protocol):
    """One copy: a model with its data and optimizer, created for each launch of its site."""

    def update(self) -> bool:
        """Make one update, which ends with a call of `Codistiller.step`. Returns False after the last one."""


def _is_preparing(student: object) -> bool:
    """Whether it still computes a global model's start from sums. Until then, it is called although its site is held."""
    return getattr(student, "is_preparing", False)


MakeStudent = Callable[[str, Join], Student]
"""(site, join) -> the student of that site. It has to call `join(model)` once, which returns its codistiller.

To survive faults, a student has to save its own state and restore it when it is created again. The site may also be an
`impostor_of` another, with its own disk."""


class Copies:
    """The students of all members of `topology`, in virtual time. Create it, `run` it once, then look at its students.

    With `global_model`, students train one. Nothing waits in virtual time: while its site is held, a student is not called.
    Its last update calls `Codistiller.finish`, and its model is the global one when `run` returns. With `sums`, a
    student may advance a generator of `Codistiller.sums` in each update. One that does so to compute the global model's
    start has a property `is_preparing`.

    Each student has its own random states of Python, torch and its model's device, derived from `settings.seed` and its
    site's name.

    Args:
        topology: The members, and who teaches whom.
        make_student: Called with a site and its `join` at each launch of that site; see `MakeStudent`.
        codistillation: The table `[codistillation]` of all sites.
        frames: Their table `[frames]`.
        global_model: Their table `[global_model]`, if they train one.
        sums: Their table `[sums]`, if they take masked sums.
        step_time_s: How long a step takes: one value for all sites, one for each, or a function that is called with the
            site before each step.
        teacher_time_ratio: The fraction by which each running teacher makes a step longer.
        name: That of the run.
        settings: The seed, and what all simulated nodes and links have in common.
        shapes: The links that are not perfect (see `simulation.processes.links`); by default those of the topology's file.
        faults: What goes wrong, and when.
        on_event: Gets all events of the sites, as (virtual seconds, site, event).
        on_fault: Gets each fault when it happens, as (virtual seconds, fault).
        forget: Has to delete what a site's student has saved. It is called when a new machine takes the site's place.
        drop_checkpoints: Likewise, when a site has to begin again; by default `forget`.
        on_failure: With it, a site whose student raises a UserError goes down, and the others go on.
    """

    def __init__(
        self,
        topology: Topology,
        make_student: MakeStudent,
        *,
        codistillation: CodistillationConfig | None = None,
        frames: FramesConfig | None = None,
        global_model: GlobalModelConfig | None = None,
        sums: SumsConfig | None = None,
        step_time_s: float | Mapping[str, float] | Callable[[str], float] = 0.1,
        teacher_time_ratio: float = 0.0,
        name: str = "run",
        settings: VirtualSettings | None = None,
        shapes: Shapes | None = None,
        faults: Sequence[FaultConfig] = (),
        on_event: OnEvent = lambda _time_s, _site, _event: None,
        on_fault: Callable[[float, FaultConfig], None] = lambda _time_s, _fault: None,
        forget: Callable[[str], None] = lambda _site: None,
        drop_checkpoints: Callable[[str], None] | None = None,
        on_failure: Callable[[str, UserError], None] | None = None,
    ) -> None:
        if global_model is not None:
            topology = FloodedTopology(topology)
        self.network = VirtualRun(
            topology,
            name=name,
            settings=settings,
            shapes=shapes,
            faults=faults,
            on_event=on_event,
            on_fault=on_fault,
        )
        absent = absentees(faults)
        self._expected = [member for member in topology.members if member not in absent]

        def ranks_of(site: VirtualNode, student: str) -> _TrainingRanks:
            site.ranks = _TrainingRanks(
                site,
                student,
                topology,
                make_student,
                _Hooks(forget, drop_checkpoints or forget, on_failure),
                _Tables(
                    codistillation or CodistillationConfig(), frames or FramesConfig(), global_model, sums
                ),
                _step_times(step_time_s, site.name),
                teacher_time_ratio,
                self.network.clock,
                seed=_seed_of(self.network.settings.seed, student),
            )
            site.sum_rules = site.ranks.sum_rules
            site.global_model = site.ranks.global_model
            return site.ranks

        self._progress: list[tuple[int, int]] = []
        self._progress_s = 0.0
        self._max_wait_s = 0.0 if global_model is None else global_model.wait_s
        self._ranks = {member: ranks_of(site, member) for member, site in self.network.sites.items()}
        for member, site in self.network.impostors.items():
            ranks_of(site, impostor_of(member))

    @property
    def now_s(self) -> float:
        """Virtual seconds since the start."""
        return self.network.clock.now_s

    @property
    def students(self) -> dict[str, Student]:
        """The students of the last launch by site, without sites that were never launched."""
        return {member: ranks.student for member, ranks in self._ranks.items() if ranks.student is not None}

    def run(self, until_s: float = float("inf")) -> None:
        """Train until every student that no fault removes has finished. Whatever a student raises is passed on.

        Args:
            until_s: Return at this virtual time at the latest.

        Raises:
            GroupError: A fault never happened, or training got stuck.
        """
        own = random_states(_CPU)
        try:
            self.network.run(until_s, is_over=self._is_over)
        finally:
            restore_random_states(own, _CPU)

    def revoke(self, member: str, *, keeps_contribution: bool = False) -> None:
        """Shut `member` out of a global model: the others' nodes restart. Call `run` again if it has returned.

        Args:
            member: The name of a site.
            keeps_contribution: Whether what it has added stays in the model. Otherwise, the others train again without it.
        """
        self.network.sites[member].kill()
        self.network.remove(member)
        self._expected = [name for name in self._expected if name != member]
        for site in self.network.sites.values():
            site.shut_out[member] = keeps_contribution
            if site.is_up:
                site.leave()
                site.start()

    def go_on(self) -> None:
        """Begin the next stage of a global model: all nodes restart, without their training checkpoints. Then call `run`."""
        for name, site in self.network.sites.items():
            site.kill()
            self._ranks[name].enter_next_stage()

    def _is_over(self) -> bool:
        progress = [(ranks.num_launches, ranks.num_steps) for ranks in self._ranks.values()]
        if progress != self._progress or self.network.has_pending_faults:
            self._progress, self._progress_s = progress, self.now_s
        unfinished = [member for member in self._expected if not self._ranks[member].has_finished]
        if unfinished and self.now_s - self._progress_s > STUCK_S + self._max_wait_s:
            raise GroupError(
                f"{', '.join(unfinished)} will never finish, as nobody has made a step for an hour: do they wait for a "
                'checkpoint of a site that has none? See the faults with start = "teacher"'
            )
        return not unfinished


def _step_times(
    step_time_s: float | Mapping[str, float] | Callable[[str], float], site: str
) -> Callable[[], float]:
    if isinstance(step_time_s, int | float):
        return lambda: step_time_s
    if isinstance(step_time_s, Mapping):
        return lambda: step_time_s[site]
    return lambda: step_time_s(site)


def _seed_of(seed: int, site: str) -> int:
    return int.from_bytes(hashlib.sha256(f"p2pcodistill-copies/{seed}/{site}".encode()).digest()[:4], "big")


def _device_of(model: nn.Module) -> torch.device:
    return next((parameter.device for parameter in model.parameters()), _CPU)


class _Tables(NamedTuple):
    codistillation: CodistillationConfig
    frames: FramesConfig
    global_model: GlobalModelConfig | None
    sums: SumsConfig | None


class _Hooks(NamedTuple):
    forget: Callable[[str], None]
    drop_checkpoints: Callable[[str], None]
    on_failure: Callable[[str, UserError], None] | None


class _TrainingRanks:
    """The `VirtualRanks` of a site with a student that really trains."""

    def __init__(
        self,
        site: VirtualNode,
        student: str,
        topology: Topology,
        make_student: MakeStudent,
        hooks: _Hooks,
        tables: _Tables,
        step_time_s: Callable[[], float],
        teacher_time_ratio: float,
        clock: VirtualClock,
        *,
        seed: int,
    ) -> None:
        self._site, self._name, self._topology = site, student, topology
        self._make_student, self._hooks = make_student, hooks
        self._codistillation, self._frames, self._global_model, self._sums = tables
        self._step_time_s, self._teacher_time_ratio = step_time_s, teacher_time_ratio
        self._clock, self._seed = clock, seed
        self._factor = 1.0
        self.num_launches = 0
        """How often it was launched or killed."""
        self._exchange: VirtualExchange | None = None
        self._codistiller: Codistiller | None = None
        self._device = _CPU
        self._random_states: dict[str, Any] = {}
        self._on_stopped: Callable[[], None] | None = None
        self._last_reason: tuple[int, str] | None = None
        self.student: Student | None = None
        self.has_finished = self._has_updated_last = False

    @property
    def num_steps(self) -> int:
        """See `virtual.ranks.VirtualRanks`."""
        return self._codistiller.num_steps if self._codistiller is not None else 0

    def launch(self, offers: Sequence[CheckpointOffer]) -> None:
        """See `virtual.ranks.VirtualRanks`."""
        self.num_launches += 1
        self._on_stopped = None
        self.has_finished = self._has_updated_last = False
        self._exchange = VirtualExchange(self._site, self._frames, offers)
        torch.manual_seed(self._seed)
        random.seed(self._seed)
        np.random.seed(self._seed)
        self.student = self._make_student(self._name, self._join)
        self._random_states = random_states(self._device)
        self._wait()

    def enter_next_stage(self) -> None:
        """While the site is down."""
        assert self._global_model is not None, "only a global model has stages"
        self._global_model = self._global_model.model_copy(update={"stage": self._global_model.stage + 1})
        self._hooks.drop_checkpoints(self._name)

    def global_model(self) -> GlobalModelConfig | None:
        """The table of the site's next start."""
        return self._global_model

    def sum_rules(self) -> Rules | None:
        """Those of the site's next start."""
        if self._sums is None:
            return None
        return Rules.of(self._sums, self._global_model, self._topology.members, self._former.revoked)

    @property
    def _former(self) -> FormerMembers:
        revoked = tuple(name for name, is_retired in self._site.shut_out.items() if not is_retired)
        retired = tuple(name for name in self._site.shut_out if name not in revoked)
        return FormerMembers(revoked=revoked, retired=retired, withdrawals=revoked)

    def kill(self) -> None:
        """See `virtual.ranks.VirtualRanks`."""
        self.num_launches += 1

    def leave(self, done: Callable[[], None]) -> None:
        """See `virtual.ranks.VirtualRanks`. The student finds out through `Codistiller.stop_requested`."""
        if self._exchange is None or self.has_finished:
            done()
        else:
            self._exchange.obey(StopRequested())
            self._on_stopped = done

    def obey(self, order: NodeOrder) -> None:
        """See `virtual.ranks.VirtualRanks`."""
        if self._exchange is not None:
            self._exchange.obey(order)

    def forget(self) -> None:
        """See `virtual.ranks.VirtualRanks`."""
        self._hooks.forget(self._name)

    def slow_down(self, factor: float) -> None:
        """See `virtual.ranks.VirtualRanks`. Takes effect after the current step."""
        self._factor = factor

    def corrupt(self) -> None:
        """See `virtual.ranks.VirtualRanks`."""
        if self._exchange is not None:
            self._exchange.ruin = torch.Generator().manual_seed(self._seed)

    def _join(self, model: nn.Module, **options: Any) -> Codistiller:
        name = self._site.name
        self._device = _device_of(model)
        link = None if self._exchange is None else connect_sums(self._exchange)
        self._codistiller = make_codistiller(
            model,
            self._codistillation,
            exchange=self._exchange,
            teachers=self._topology.schedule_of(name),
            num_students=len(self._topology.students_of(name)),
            clock=lambda: self._clock.now_s,
            site=name,
            global_model=self._global_model,
            former=self._former,
            sleep=None,
            sums=None if self._sums is None else SumSetup(self._sums, link, num_rows=options.get("weight")),
            **options,
        )
        return self._codistiller

    def _wait(self) -> None:
        num_teachers = self._codistiller.num_running_teachers if self._codistiller is not None else 0
        teachers_ratio = self._teacher_time_ratio * num_teachers * self._codistillation.teacher_batch_share
        duration_s = self._step_time_s() * (1 + teachers_ratio)
        self._clock.call_later(duration_s * self._factor, self._update, self.num_launches)

    def _update(self, launch: int) -> None:
        if launch != self.num_launches or self.student is None:
            return
        try:
            self._advance(self.student)
        except BeginAgainError as error:
            reason = self._site.num_starts, str(error)  # a real node forgets it when it ends
            if reason == self._last_reason:
                raise
            self._last_reason = reason
            self._hooks.drop_checkpoints(self._name)
            (self._on_stopped or self._site.launch)()
        except UserError as error:
            if self._hooks.on_failure is None:
                raise
            self._hooks.on_failure(self._name, error)
            self._site.kill()
            self.has_finished = True

    def _advance(self, student: Student) -> None:
        restore_random_states(self._random_states, self._device)
        codistiller = self._codistiller
        is_preparing = _is_preparing(student) and not self._has_updated_last
        if codistiller is not None and not is_preparing:
            codistiller.poll()
        if is_preparing or not (self._has_updated_last or (codistiller is not None and codistiller.is_held)):
            self._has_updated_last = not student.update()
        self._random_states = random_states(self._device)
        if codistiller is not None and not codistiller.is_held:
            self._last_reason = None
        is_held = codistiller is not None and codistiller.is_held and not _is_preparing(self.student)
        if not self._has_updated_last or is_held:
            self._wait()
            return
        if codistiller is not None:
            codistiller.close()
        on_stopped, self._on_stopped = self._on_stopped, None
        if on_stopped is not None:
            on_stopped()
            return
        self.has_finished = True
        self._site.finish()
