"""Histories of scripts with habits that endanger a result, in all three ways of training, with real files.

Each site's model has a mark for each site, which only that site's updates raise.
"""

from __future__ import annotations

import copy
import random
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from histories.injecting import without_needless_work
from torch import nn

from p2pcodistill import load_weights
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.runfolder import INTERRUPTED_MODEL_FILE, KEPT_MODEL_FILE
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import GroupError, SecondTrainingError, UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.results.events import ResultSpec
from p2pcodistill.results.writing import earlier_results
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

INTERVAL_STEPS = 5
_PATIENCE_S = 400.0
_INPUTS, _TARGETS = torch.eye(4), torch.arange(4)


class Habit(NamedTuple):
    """What the script or the user of a `site` does, if at all then `at` this step.

    `finally`: it calls `finish` in one. `crash`, `interrupt`: an exception ends its loop once. `empty`: its first launch has
    no batch. `best`, `overwrite`: it goes back to the weights of that step before `finish`, by `load_state_dict` or in
    place. `again`: it fails after `finish`, and gets the same command. `afresh`: likewise, without its checkpoint.
    `longer`: it then gets a command with more steps."""

    site: str
    kind: str
    at: int = 0


class History(NamedTuple):
    """The `way` is `teachers`, `average` or `global`. All sites save a training checkpoint every `save_steps`."""

    way: str
    names: tuple[str, ...]
    num_steps: int
    save_steps: int
    faults: tuple[Habit, ...]

    def habit(self, site: str, *kinds: str) -> Habit | None:
        return next((each for each in self.faults if each.site == site and each.kind in kinds), None)


def draw(seed: int) -> History:
    rng = random.Random(f"habits {seed}")
    names, num_steps = ("a", "b", "c")[: rng.choice([2, 2, 3])], rng.randint(22, 40)
    choices = (
        ("finally",),
        ("crash", "interrupt", "empty"),
        ("best", "overwrite"),
        ("again", "afresh"),
        ("longer",),
    )
    habits = tuple(
        Habit(name, rng.choice(kinds), rng.randint(2, num_steps - 2 * INTERVAL_STEPS))
        for name in names
        for kinds, chance in zip(choices, (0.7, 0.5, 0.5, 0.7, 0.2), strict=True)
        if rng.random() < chance
    )
    return History(
        rng.choice(["teachers", "average", "global"]), names, num_steps, rng.randint(3, 15), habits
    )


@dataclass
class Launch:
    """The `command` is `first` until the site has finished. `before` and `after` are the bytes of its result."""

    site: str
    command: str
    before: bytes | None
    after: bytes | None = None
    error: BaseException | None = None
    is_finished: bool = False
    marks: list[float] | None = None
    """Those in the script's model, once it has finished."""
    has_result_in_model: bool = False


def _make_model(num_sites: int) -> nn.Module:
    model = nn.Linear(4, 4, bias=False)
    model.weight.data = torch.linspace(-0.5, 0.5, 16).view(4, 4)
    model.marks = nn.Parameter(torch.zeros(num_sites))
    return model


class _Script:
    def __init__(self, play: Play, launch: Launch, join: Any) -> None:
        self._play, self._launch, history, name = play, launch, play.history, launch.site
        self._number, self._model = history.names.index(name), _make_model(len(history.names))
        self._generator = torch.Generator().manual_seed(len(play.launches))
        self._num_steps = history.num_steps + 2 * INTERVAL_STEPS * (launch.command == "longer")
        result = ResultSpec(run_folder=play.folder / name, run="run", site=name)
        self.site = join(
            self._model, validate=self._validate, weight=1, num_steps=self._num_steps, result=result
        )
        self._close, self.site.close = self.site.close, self._note_close
        if name in play.saved:
            weights, state = copy.deepcopy(play.saved[name])
            self._model.load_state_dict(weights)
            self.site.load_state_dict(state)

    def _validate(self, model: nn.Module) -> torch.Tensor:
        return nn.functional.cross_entropy(model(_INPUTS), _TARGETS)

    def _note_close(self) -> None:
        self._close()
        self._play.note_end(self._launch, self.site, self._model)

    def update(self) -> bool:
        try:
            try:
                if self._train():
                    return True
            except BaseException:
                if self._play.history.habit(self._launch.site, "finally"):
                    self.site.finish()
                    while self.site.is_held and self._play.may_poll():
                        self.site.poll()
                raise
            self.site.finish()
        except (MemoryError, KeyboardInterrupt, UserError) as error:
            self._launch.error = error
            self._play.note_end(self._launch, self.site, self._model)
            raise GroupError("the script has failed") from error
        return False

    def _train(self) -> bool:
        """Make an update, and return whether the loop goes on."""
        play, site, name, model = self._play, self.site, self._launch.site, self._model
        mishap, best = play.mishaps.get(name), play.history.habit(name, "best", "overwrite")
        if mishap and (mishap.kind == "empty" or mishap.at == site.num_steps):
            del play.mishaps[name]
            if mishap.kind == "empty":
                return False
            raise MemoryError if mishap.kind == "crash" else KeyboardInterrupt
        if site.num_steps < self._num_steps:
            site.loss(model(_INPUTS), _INPUTS, _TARGETS)
            model.weight.data += 0.05 * torch.eye(4) + 0.02 * torch.randn(4, 4, generator=self._generator)
            model.marks.data[self._number] += 1
            site.step()
            if best and site.num_steps == best.at:
                play.best[name] = copy.deepcopy(model.state_dict())
            if site.num_steps % play.history.save_steps == 0:
                play.saved[name] = copy.deepcopy((model.state_dict(), site.state_dict()))
        if site.num_steps < self._num_steps or site.is_held:
            return True
        if best and best.kind == "best":
            model.load_state_dict(play.best[name])
        elif best:
            for key, weight in model.named_parameters():
                weight.data.copy_(play.best[name][key])
        return False


class Play:
    """Creating it plays the `history`. If it `tells`, it prints what happens."""

    def __init__(self, history: History, *, tells: bool = False) -> None:
        self.history, self._tells, names = history, tells, history.names
        self.launches: list[Launch] = []
        self.saved: dict[str, Any] = {}
        self.best: dict[str, Any] = {}
        self.mishaps = {
            name: each for name in names if (each := history.habit(name, "crash", "interrupt", "empty"))
        }
        self.lost: list[str] = []
        """The sites at which a result has gone."""
        self.interrupted: set[str] = set()
        """Those that have saved weights under the name for that."""
        self._commands = dict.fromkeys(names, "first")
        self._seen: dict[str, set[bytes]] = {name: set() for name in names}
        self._busy, self._num_polls = {*names}, 0
        keys: dict[str, Any] = (
            {"averaging_share": "auto"} if history.way == "average" else {"burn_in_steps": 0}
        )
        self._copies = Copies(
            build_topology("full", names),
            self._launch,
            codistillation=CodistillationConfig(
                exchange_interval_steps=INTERVAL_STEPS, **({} if history.way == "global" else keys)
            ),
            global_model=GlobalModelConfig(wait_s=60.0) if history.way == "global" else None,
            settings=VirtualSettings(traffic_interval_s=None),
            on_failure=self._fail,
        )
        self._clock, self._nodes = self._copies.network.clock, self._copies.network.sites
        with tempfile.TemporaryDirectory() as folder, without_needless_work():
            self.folder = Path(folder)
            self._play()

    def _play(self) -> None:
        for name, node in self._nodes.items():
            (self.folder / name).mkdir()
            node.start()
        self._run()
        for kinds in (("again", "afresh"), ("longer",)):
            for name, node in self._nodes.items():
                if not self._busy and (habit := self.history.habit(name, *kinds)):
                    node.kill()
                    node.store.record.save_finish(
                        (name, *node.teachers)
                    )  # as a real node finds it in its log
                    saved, self._commands[name], self._busy = dict(self.saved), habit.kind, {name}
                    if habit.kind == "afresh":
                        self.saved.pop(name, None)
                    node.start()
                    self._run()
                    self.saved = saved

    def _run(self) -> None:
        end_s = self._clock.now_s + _PATIENCE_S
        while self._busy and self._clock.now_s < end_s:
            self._clock.run(self._clock.now_s + 1)

    @property
    def unfinished(self) -> list[str]:
        """The sites whose last command never ends."""
        return sorted(self._busy)

    def may_poll(self) -> bool:
        """A `finish` that waits in a `finally` gets no virtual time, so it has to give up."""
        self._num_polls += 1
        return self._num_polls % 10 > 0

    def _result(self, name: str) -> bytes | None:
        file = self.folder / name / KEPT_MODEL_FILE
        return file.read_bytes() if file.exists() else None

    def _launch(self, name: str, join: Any) -> _Script:
        self.launches.append(launch := Launch(name, self._commands[name], self._result(name)))
        return _Script(self, launch, join)

    def note_end(self, launch: Launch, site: Any, model: nn.Module) -> None:
        """The script has closed its codistiller, or has failed."""
        name, folder = launch.site, self.folder / launch.site
        launch.after, launch.is_finished = self._result(name), site.ending.is_finished
        if self._tells:
            print(
                f"{self._clock.now_s:6.1f} s {name} {launch.command}: {launch.error!r} {model.marks.tolist()}"
            )
        if launch.is_finished and launch.after:
            loaded = load_weights(_make_model(len(self.history.names)), folder)
            launch.marks = model.marks.tolist()
            launch.has_result_in_model = all(
                each.equal(model.get_parameter(key)) for key, each in loaded.named_parameters()
            )
            self._busy.discard(name)
        there = {launch.after, *(each.read_bytes() for each in earlier_results(folder))}
        self.lost += [name] * bool(self._seen[name] - there)
        self._seen[name] |= there - {None}
        self.interrupted |= {name} if (folder / INTERRUPTED_MODEL_FILE).exists() else set()

    def _fail(self, name: str, error: UserError) -> None:
        launch = next(each for each in reversed(self.launches) if each.site == name)
        launch.error = launch.error or error
        if self._tells:
            print(f"{self._clock.now_s:6.1f} s {name} fails: {error}")
        if launch.command == "first":
            self._clock.call_later(1.0, self._nodes[name].start)
        else:
            launch.after = self._result(name)
            self._busy.discard(name)


def broken(play: Play) -> dict[str, str]:
    """The three rules: a result is written once, only a run at its end finishes, and only training is published."""
    found = {"ends": f"{play.unfinished} never end"} if play.unfinished else {}
    if play.lost:
        found["lost"] = f"a result of {play.lost[0]} is gone"
    for launch in play.launches:
        who = f"{launch.site}, with the command {launch.command!r},"
        if launch.error is not None and (launch.is_finished or launch.after != launch.before):
            found["failed"] = f"{who} finishes in spite of {launch.error!r}"
        if launch.is_finished and not launch.has_result_in_model:
            found["model"] = f"{who} ends with another model than its result"
        if launch.command in ("again", "afresh") and launch.after != launch.before:
            found["again"] = f"{who} makes another result"
        if launch.command != "first" and not (
            launch.is_finished or isinstance(launch.error, SecondTrainingError)
        ):
            found["refused"] = f"{who} ends with {launch.error!r}"
        if launch.command == "longer" and launch.is_finished and launch.after == launch.before:
            is_best = play.history.way != "global" and play.history.habit(launch.site, "best", "overwrite")
            found |= {} if is_best else {"longer": f"{who} makes no other result"}
    for habit in play.history.faults:
        first = next(each for each in play.launches if each.site == habit.site)
        if habit.kind == "empty" and first.error is None:
            found["empty"] = f"{habit.site} finishes without a step"
        is_handled = play.history.habit(habit.site, "finally")
        if habit.kind == "interrupt" and is_handled and habit.site not in play.interrupted:
            found["interrupt"] = f"{habit.site} has not saved its weights"
    return found | _taken_back(play)


def _taken_back(play: Play) -> dict[str, str]:
    """Against the same history without best epochs, only a site that overwrites its weights loses its last interval."""
    history = play.history
    plain = tuple(each for each in history.faults if each.kind not in ("best", "overwrite"))
    if history.way != "global" or plain == history.faults or play.unfinished:
        return {}
    twin = Play(history._replace(faults=plain))
    ours, theirs = (next(each.marks for each in one.launches if each.marks) for one in (play, twin))
    for name, mark, plain_mark in zip(history.names, ours, theirs, strict=True):
        if mark < 0.98 * plain_mark - INTERVAL_STEPS * bool(history.habit(name, "overwrite")):
            return {"taken back": f"the mark of {name} is {mark:.1f} in place of {plain_mark:.1f}"}
    return {}


def notes(play: Play) -> set[str]:
    """What is worth counting."""
    ends = {f"{each.command}: {'finished' if each.is_finished else 'refused'}" for each in play.launches}
    return {play.history.way, *(each for each in ends if not each.startswith("first"))}
