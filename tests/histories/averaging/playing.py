"""Plays the README's script with `--average --wait` in virtual time. A site that is told to take a new `--run` does so.

The model has a mark for each training, which only that training's updates raise. So a model shows whose weights are in it.
In a history with aborts, each launch has a mark, too.
"""

from __future__ import annotations

import copy
import functools
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from histories.averaging.drawing import ROUND_S, Abort, Again, History
from histories.injecting import Injector, without_needless_work

from p2pcodistill.core.checkpoint.position import ProgressReport
from p2pcodistill.core.codistill.saved_init import MIN_WEIGHTS
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import SecondTrainingError, UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.rejoining import PATIENCE_S
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

POLL_S = 0.5
"""How often a site that is held looks for what it waits for."""
OLD_FINAL_WAIT_S = 10.0
_MAX_LAUNCHES = 48
_FRAME_BYTES = 1000
"""With the messages that go with it."""
_INPUTS, _TARGETS = torch.eye(3), torch.arange(3)
_TAKING = ("weights-averaged", "weights-adopted")
_LINKING = ("peer-connected", "peer-disconnected")
_NEWS = ("version-announced", "teacher-swapped")
_TOLD = (
    "teacher-refused",
    *_TAKING,
    *_LINKING,
    *_NEWS,
    "teachers-awaited",
    "wait-ended",
    "final-mean-tried",
    "worker-warned",
    "earlier-training-found",
    "attempt-begun",
    "frame-published",
)


class Hold(NamedTuple):
    """A time in which a script could not go on, from `begin_s` to `end_s`."""

    begin_s: float
    end_s: float


@dataclass(eq=False)
class Launch:
    """What a script has seen of its site, and the `events` that the site has reported meanwhile, each with its time."""

    site: str
    training: int
    begin_s: float
    number: int
    """Its place among the launches of all sites."""
    attempt: int
    """The number of the launch that began at step 0."""
    incarnation: int
    program: str
    found: Any = None
    """What the site has last said of earlier training."""
    contained: list[int] = field(default_factory=list)
    """The numbers of the launches whose updates are in its weights."""
    seen_s: float = 0.0
    """When it has last run."""
    updates: list[tuple[float, int]] = field(default_factory=list)
    """The time of each, and the steps that the site had then."""
    holds: list[Hold] = field(default_factory=list)
    is_held: bool = False
    events: list[tuple[float, Any]] = field(default_factory=list)
    counted: list[tuple[str, int, int]] = field(default_factory=list)
    """The checkpoints that have moved its weights, also before it resumed: teacher, incarnation and step."""
    paces: list[tuple[float, str, float]] = field(default_factory=list)
    """When its node knew which progress of a teacher."""
    num_untold_moves: int = 0
    first_mark: float = 0.0
    """The most that its weights have ever had of the first training."""
    finish_s: list[float] = field(default_factory=list)
    """When it has called `finish`, if it has."""
    end_s: float | None = None
    is_stopped: bool = False
    error: UserError | None = None


def _make_model(seed: int, num_marks: int) -> torch.nn.Linear:
    model = torch.nn.Linear(3, 3, bias=False)
    model.weight.detach().numpy()[:] = np.random.default_rng(seed).normal(size=(3, 3))
    model.marks = torch.nn.Parameter(torch.zeros(num_marks))
    return model


@functools.cache
def _body(seed: int) -> torch.Tensor:
    """Exact in fp16. Seeds differ in a single number, which no sample of the start shows."""
    body = torch.randn(MIN_WEIGHTS, generator=torch.Generator().manual_seed(0)).half().float()
    body[20_001] = seed
    return body


class _Script:
    """It makes noisy steps towards an optimum of its own, so a mean is sometimes better and sometimes worse."""

    def __init__(self, play: Play, launch: Launch, join: Any) -> None:
        self._play, self._launch = play, launch
        number = play.history.names.index(launch.site)
        self._plan = play.history.site(launch.site)
        self._rng = np.random.default_rng(number)
        self._optimum = (2 * np.eye(3) + 0.2 * self._rng.normal(size=(3, 3))).astype(np.float32)
        self._model = _make_model(
            number * play.history.has_own_seeds, 2 + _MAX_LAUNCHES * bool(play.history.aborts)
        )
        self._weight, self._marks = (each.detach().numpy() for each in self._model.parameters())
        if play.history.bodies:
            self._model.body = torch.nn.Parameter(
                _body(play.history.bodies[number]).clone(), requires_grad=False
            )
        is_old = launch.site == play.history.old
        self._site = join(
            self._model, validate=self._validate, weight=1, num_steps=None if is_old else self._plan.num_steps
        )
        self._is_watched = False
        self._site.poll = functools.partial(self._watch, self._site.poll)
        self._site.close = functools.partial(self._close, self._site.close)
        if launch.site in play.saved:
            weights, state, launch.counted, launch.attempt = copy.deepcopy(play.saved[launch.site])
            self._model.load_state_dict(weights)
            self._site.load_state_dict(state)

    def _validate(self, model: torch.nn.Module) -> torch.Tensor:
        return 0.1 + F.mse_loss(model(_INPUTS), torch.from_numpy(self._optimum))

    def _close(self, close: Callable[[], None]) -> None:
        close()
        self._launch.is_stopped = self._site.stop_requested
        if not self._site.stop_requested:
            self._play.end(self._launch)

    def update(self) -> bool:
        site, launch = self._site, self._launch
        if site.num_steps < self._plan.num_steps and not site.stop_requested:
            site.loss(self._model(_INPUTS), _INPUTS, _TARGETS)
            self._weight += 0.2 * (self._optimum - self._weight) + 0.1 * self._rng.normal(size=(3, 3))
            self._marks[launch.training] += 1
            self._marks[2:][launch.number : launch.number + 1] += 1
            launch.updates.append((self._play.clock.now_s, site.num_steps + 1))
            self._watch(site.step)
            if (every := self._plan.save_steps) and (site.num_steps % every == 0 or site.stop_requested):
                state = self._model.state_dict(), site.state_dict(), launch.counted, launch.attempt
                self._play.saved[launch.site] = copy.deepcopy(state)
            return not site.stop_requested
        if not site.stop_requested:
            launch.finish_s.append(self._play.clock.now_s)
            self._watch(site.finish)
        return False

    def _watch(self, call: Callable[[], None]) -> None:
        """Note what a `call` of the codistiller does to the script, whatever the site says of it."""
        if self._is_watched:
            return call()
        launch, now_s = self._launch, self._play.clock.now_s
        before, num_events = self._weight.copy(), len(launch.events)
        for name, data in self._site._exchange.links().paces.items():
            if pace := ProgressReport.decode(data):
                launch.paces.append((now_s, name, pace.progress))
        self._is_watched = True
        try:
            call()
        finally:
            self._is_watched = False
            launch.first_mark = max(launch.first_mark, abs(float(self._marks[0])))
            launch.contained, launch.seen_s = self._marks[2:].nonzero()[0].tolist(), now_s
        told = {event.name for _, event in launch.events[num_events:]}
        if not (told & {*_TAKING, "final-mean-tried"} or np.array_equal(before, self._weight)):
            launch.num_untold_moves += 1
        if launch.is_held:
            launch.holds[-1] = launch.holds[-1]._replace(end_s=now_s)
        elif self._site.is_held:
            launch.holds.append(Hold(now_s, now_s))
        launch.is_held = self._site.is_held
        return None


class Play:
    """Creating it plays the `history`. If it `tells`, it prints what happens."""

    told: tuple[str, ...] = _TOLD
    """The events that launches keep."""
    ending_s = 0.0
    """How long the sites may take for what follows their final means."""

    def __init__(self, history: History, *, tells: bool = False) -> None:
        self.history = history
        self._tells = tells
        names = history.names
        self.topology = build_topology(history.graph, names)
        self.launches: list[Launch] = []
        self.saved: dict[str, Any] = {}
        self.errors: list[tuple[str, int, UserError]] = []
        """Each with its site and training."""
        self.off_s: list[float] = []
        """When the nodes of finished sites have gone off."""
        self.again_s: list[float] = []
        """When sites have got the command again."""
        self.strangers: set[str] = set()
        """The sites with a new folder of which a teacher knows nothing, so that they pass for latecomers."""
        self.leavers = {fault.sites for fault in history.faults if fault.kind == "leave"}
        self.unfinished = {*names} - self.leavers
        self._trainings = dict.fromkeys(names, 0)
        self._again = [each for each in history.again if each.site not in self.leavers]
        self._afresh: set[str] = set()
        self._latest: dict[str, Launch] = {}
        self._due_s = ROUND_S * max((fault.at + fault.length for fault in history.all_faults), default=0)
        keys: dict[str, Any] = {"averaging_share": "auto"} if history.averages else {"burn_in_steps": 0}
        if history.has_global_model:
            keys = {"min_exchanges": 4}
        if history.interval_steps is not None:
            keys["exchange_interval_steps"] = history.interval_steps
        self._copies = Copies(
            self.topology,
            self._launch,
            codistillation=CodistillationConfig(
                **keys, wait_s=0.0 if history.has_global_model else history.wait_s
            ),
            global_model=GlobalModelConfig(wait_s=history.wait_s) if history.has_global_model else None,
            step_time_s=self._step_s,
            settings=VirtualSettings(traffic_interval_s=None),
            shapes={(a, b): (self._shape(a), self._shape(b)) for a, b in itertools.combinations(names, 2)},
            on_event=self._hear,
            forget=lambda name: self.saved.pop(name, None),
            on_failure=self._fail,
        )
        if history.old:
            keys = {"exchange_interval_steps": 5, "final_average_wait_s": OLD_FINAL_WAIT_S} | keys
            self._copies._ranks[history.old]._codistillation = CodistillationConfig(**keys)
        self.clock = self._copies.network.clock
        self._nodes = self._copies.network.sites
        with without_needless_work():
            self._play()

    def _shape(self, sender: str) -> LinkShape:
        history = self.history
        mbit = 8e-6 * _FRAME_BYTES / history.frame_s if sender in history.thin else None
        return LinkShape(mbit, history.latency_ms)

    def _play(self) -> None:
        faults = Injector(self._copies.network, ROUND_S, lambda text: self._say("", text), self._restart)
        for abort in self.history.aborts:
            faults.at(abort.at + abort.length, self._correct, abort)
        for fault in self.history.all_faults:
            faults.plan(fault)
        faults.start_all()
        patience_s = (
            len(self._nodes) * self.history.wait_s
            + OLD_FINAL_WAIT_S
            + PATIENCE_S * self.history.has_global_model
            + self.ending_s
        )
        while self.unfinished or self._is_command_due:
            updated_s = (launch.updates[-1][0] for launch in self._latest.values() if launch.updates)
            if self.clock.now_s > max([self._due_s, *updated_s]) + patience_s:
                return
            self.clock.run(self.clock.now_s + ROUND_S)

    # --- what the sites do and say -------------------------------------------------------------------------------------

    def _launch(self, name: str, join: Any) -> _Script:
        node, number, last = self._nodes[name], len(self.launches), self._latest.get(name)
        self._latest[name] = launch = Launch(
            name,
            self._trainings[name],
            self.clock.now_s,
            number,
            number,
            node.store.incarnation,
            node.program,
        )
        launch.found = last and last.found
        if name in self._afresh:
            self._afresh.remove(name)
            self.saved.pop(name, None)
        self.launches.append(launch)
        self._say(name, f"begins training {launch.training}")
        return _Script(self, launch, join)

    def _step_s(self, name: str) -> float:
        return POLL_S if self._latest[name].is_held else self.history.site(name).step_s

    def _hear(self, time_s: float, name: str, event: Any) -> None:
        if event.name not in self.told:
            return
        launch = self._latest[name]
        launch.events.append((time_s, event))
        self._say(name, event)
        if event.name == "earlier-training-found":
            launch.found = event
        if event.name in _TAKING and not launch.finish_s:  # the final model is chosen, not added to
            launch.counted.append((event.teacher, event.incarnation, event.teacher_step))

    def end(self, launch: Launch) -> None:
        """The script has finished."""
        self._say(launch.site, "ends")
        launch.end_s = self.clock.now_s
        self.unfinished.discard(launch.site)
        self.clock.call_later(self.history.linger_s, self._go_off, launch)
        self._plan_commands(launch.site)

    def _fail(self, name: str, error: UserError) -> None:
        self._say(name, error)
        self.errors.append((name, self._trainings[name], error))
        self._latest[name].error = error
        if (
            isinstance(error, SecondTrainingError)
            and self._trainings[name]
            and self._nodes[name]._role.run == "run"
        ):
            self.clock.call_later(ROUND_S, self._take_new_run, name)

    def _say(self, name: str, what: object) -> None:
        if self._tells:
            print(f"{self.clock.now_s:6.1f} s {name:1} {what}")

    # --- what their users do -------------------------------------------------------------------------------------------

    def _correct(self, abort: Abort) -> None:
        self._nodes[abort.site].program += "'" * abort.changes
        self._afresh |= set() if abort.resumes else {abort.site}

    def _restart(self, name: str) -> None:
        if name not in self._latest or self._latest[name].end_s is None:
            self._nodes[name].start()
        else:
            self.off_s.append(self.clock.now_s)

    def _go_off(self, launch: Launch) -> None:
        if self._latest[launch.site] is launch:
            self._nodes[launch.site].leave()
            self.off_s.append(self.clock.now_s)

    @property
    def _is_command_due(self) -> bool:
        return any(
            self._trainings[each.site] == 0 for each in self.history.again if each.site not in self.leavers
        )

    def _plan_commands(self, finished: str) -> None:
        is_over = all(self._trainings[name] for name in self.unfinished)
        for again in [each for each in self._again if is_over or (each.is_early and each.site == finished)]:
            self._again.remove(again)
            self._due_s = max(self._due_s, self.clock.now_s + again.delay * ROUND_S)
            self.clock.call_later(again.delay * ROUND_S, self._type_again, again)

    def _type_again(self, again: Again) -> None:
        node = self._nodes[again.site]
        node.kill()
        if again.has_new_folder:
            node.forget()
            if not all(self._knows(teacher, again.site) for teacher in node.teachers):
                self.strangers.add(again.site)
        self.saved.pop(again.site, None)
        self._trainings[again.site] = 1
        self.unfinished.add(again.site)
        self.again_s.append(self.clock.now_s)
        node.start()

    def _knows(self, teacher: str, name: str) -> bool:
        """Whether the `teacher` has nothing to pass on, holds this site's checkpoints, or was linked to it at its end."""
        store, end_s = self._nodes[teacher].store, self._latest[name].end_s
        if not self._nodes[teacher].is_up or store.frames(name) or not store.frames(teacher):
            return True
        links = [
            (at_s, event.name == "peer-connected")
            for at_s, event in self._latest[teacher].events
            if event.name in _LINKING and event.peer == name
        ]
        return any(
            is_open and until_s > end_s
            for (_, is_open), (until_s, _) in itertools.pairwise([*links, (math.inf, False)])
        )

    def _take_new_run(self, name: str) -> None:
        node = self._nodes[name]
        node.kill()
        node.forget()
        self.strangers.discard(name)
        node._role = replace(node._role, run="run-2")
        self._due_s = max(self._due_s, self.clock.now_s)
        node.start()
