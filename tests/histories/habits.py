"""Histories of scripts with habits that endanger a result, in all three ways of training, with real files.

Each site's model has a mark for each site, which only that site's updates raise.
"""

from __future__ import annotations

import copy
import itertools
import random
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import torch
from histories.injecting import without_needless_work
from torch import nn

from p2pcodistill import load_weights
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.runfolder import INTERRUPTED_MODEL_FILE, KEPT_MODEL_FILE
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import GroupError, SecondTrainingError, UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.results.events import ResultSpec
from p2pcodistill.results.writing import earlier_results
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

INTERVAL_STEPS = 5
_PATIENCE_S = 400.0
_UNIT = 2**-7
"""What an update adds to its site's mark."""
_WRITES = ("best", "overwrite", "reload", "reload-marks")
_INPUTS, _TARGETS = torch.eye(4), torch.arange(4)


class Habit(NamedTuple):
    """What the script or the user of a `site` does, if at all then `at` this step.

    `finally`: it calls `finish` in one. `crash`, `interrupt`: an exception ends its loop once. `empty`: its first launch has
    no batch. `best`, `overwrite`: it goes back to the weights of that step before `finish`, by `load_state_dict` or in
    place. `again`: it fails after `finish`, and gets the same command. `afresh`: likewise, without its checkpoint.
    `longer`: it then gets a command with more steps. `reload`, `reload-marks`: in that step, it goes back to step 8, by
    `load_state_dict` or in place for one tensor, and trains on. `skips`: three steps from then on have no update. `clamps`:
    it clamps and prunes after each update. `lookahead`: its first launch uses that."""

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
    way, save_steps = rng.choice(["teachers", "average", "global"]), rng.randint(3, 15)
    choices = ("reload", "reload-marks"), ("skips",), ("clamps",), ("lookahead",)
    habits += tuple(
        Habit(name, rng.choice(kinds), rng.randint(2 * INTERVAL_STEPS, num_steps - INTERVAL_STEPS))
        for name in names
        for kinds, chance in zip(choices, (0.4, 0.3, 0.3, 0.1), strict=True)
        if rng.random() < chance
    )
    return History(way, names, num_steps, save_steps, habits)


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
    own_mark: float | None = None
    """After its last update."""
    updated: list[int] = field(default_factory=list)
    published: list[int] = field(default_factory=list)
    """The steps of its updates, and of its frames."""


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
        is_first = sum(each.site == name for each in play.launches) == 1
        self._slow = (
            self._model.weight.detach().clone() if is_first and history.habit(name, "lookahead") else None
        )
        self._earlier: dict[str, torch.Tensor] | None = None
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

    def _update(self, step: int) -> None:
        model, history, name = self._model, self._play.history, self._launch.site
        self.site.loss(model(_INPUTS), _INPUTS, _TARGETS)
        if (skips := history.habit(name, "skips")) and 0 <= step - skips.at < 3:
            return
        model.weight.data += 0.05 * torch.eye(4) + 0.02 * torch.randn(4, 4, generator=self._generator)
        model.marks.data[self._number] += _UNIT
        self._launch.updated.append(step)
        if history.habit(name, "clamps"):
            model.weight.data.clamp_(-0.4, 0.9)[0, 1:] = 0

    def _write(self, step: int) -> None:
        model, reload = self._model, self._play.history.habit(self._launch.site, "reload", "reload-marks")
        if self._slow is not None and step % 4 == 0:
            model.weight.data.copy_(self._slow.lerp_(model.weight.data, 0.5))
        if step == INTERVAL_STEPS + 3:
            self._earlier = copy.deepcopy(model.state_dict())
        if reload and step == reload.at and self._earlier is not None:
            if reload.kind == "reload":
                model.load_state_dict(self._earlier)
            else:
                model.marks.data.copy_(self._earlier["marks"])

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
            self._update(site.num_steps + 1)
            site.step()
            self._launch.own_mark = float(model.marks.detach()[self._number]) / _UNIT
            self._write(site.num_steps)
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
            on_event=self._note_event,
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

    def _note_event(self, _time_s: float, name: str, event: object) -> None:
        if isinstance(event, FramePublished):
            next(each for each in reversed(self.launches) if each.site == name).published.append(event.step)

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
            launch.marks = (model.marks / _UNIT).tolist()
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
        is_refused = first.error is not None and "Lookahead" in str(first.error)
        may_miss = play.history.way == "teachers" or len(first.updated) < 5
        if habit.kind == "lookahead" and not (is_refused or may_miss):
            found["lookahead"] = f"{habit.site} has trained with Lookahead"
    return found | _too_few_updates(play) | _taken_back(play)


def _too_few_updates(play: Play) -> dict[str, str]:
    """Between the frames of each site's first launch. Steps that are skipped at the very end cannot be planned for."""
    history = play.history
    for name in history.names:
        first = next(each for each in play.launches if each.site == name)
        steps = sorted({0, *(each for each in first.published if each <= history.num_steps)})
        for before, step in itertools.pairwise(steps):
            count = sum(before < each <= step for each in first.updated)
            if 0 < count < 4 and not (step == history.num_steps and history.habit(name, "skips")):
                return {"few updates": f"the frame of {name} at step {step} has {count} updates"}
    return {}


def _taken_back(play: Play) -> dict[str, str]:
    """Against the same history without earlier weights, only a site that reloads them and trains on loses any of its work:
    in a global model one interval, which an exchange that is put off may have made longer."""
    history = play.history
    plain = tuple(each for each in history.faults if each.kind not in _WRITES)
    if history.way == "teachers" or plain == history.faults or play.unfinished:
        return {}
    twin = Play(history._replace(faults=plain))
    for number, name in enumerate(history.names):
        ends = [
            next(each for each in one.launches if each.site == name and each.marks) for one in (play, twin)
        ]
        reloads = bool(history.habit(name, "reload", "reload-marks"))
        if history.way == "global":
            mark, plain_mark = (each.marks[number] for each in ends)
            least = 0.98 * plain_mark - reloads * 2 * INTERVAL_STEPS / len(history.names)
        else:  # it may have given up less of its work to its neighbours, or more
            mark, plain_mark = (each.own_mark or 0.0 for each in ends)
            least = 0.0 if reloads else 0.9 * plain_mark
        if mark < least:
            return {"taken back": f"the mark of {name} is {mark:.1f} in place of {plain_mark:.1f}"}
    return {}


def notes(play: Play) -> set[str]:
    """What is worth counting."""
    ends = {f"{each.command}: {'finished' if each.is_finished else 'refused'}" for each in play.launches}
    return {play.history.way, *(each for each in ends if not each.startswith("first"))}
