"""Plays a history with the production code in virtual time, and then does what the sites advise.

The model is a tally. Each update of any site adds one to a weight of its own, in each fragment, and every site's share
of its outer step is set to one. So a model shows exactly which updates are in it, and how often.
"""

from __future__ import annotations

import copy
import itertools
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from histories.drawing import Fault, History
from histories.injecting import Injector, without_needless_work

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.global_model.status import GlobalModelState, event_in_words, shortfalls_of
from p2pcodistill.federated.global_model.stepping import Stepper
from p2pcodistill.simulation import copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.virtual.disk import empty_store
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

INTERVAL_STEPS = 3
STEP_S = 2.0
ROUND_S = INTERVAL_STEPS * STEP_S
WAIT_S = 15.0
"""So short that waits run out, also for a backlog that is still coming. From the second advice on, the default holds."""
MAX_UPDATES = 1024
_ONE = 2.0**-6
_PATIENCE_S = 120.0
_BACKUP_AGE = 4


class Update(NamedTuple):
    site: str
    progress: float


class OuterStep(NamedTuple):
    """The `weights` that it has added, and the tally of the site's model at its last update."""

    site: str
    weights: np.ndarray
    seen: np.ndarray


class End(NamedTuple):
    """`fault` is empty if the node would end with status 0."""

    fault: str
    finished: GlobalModelFinished | None = None
    tally: np.ndarray | None = None
    remarks: str = ""


@dataclass
class Record:
    """What has happened since the last rollback."""

    steps: list[OuterStep] = field(default_factory=list)
    confirmed: list[np.ndarray] = field(default_factory=list)
    said: list[tuple[str, str]] = field(default_factory=list)
    said_at: list[float] = field(default_factory=list)
    """In rounds."""


class _Script:
    """One launch at a site. It saves a training checkpoint every third interval, and when it is stopped."""

    def __init__(self, play: Play, name: str, join: Any) -> None:
        self._play, self._name = play, name
        history = play.history
        model = torch.nn.ParameterList(torch.ones(MAX_UPDATES) for _ in range(history.num_fragments))
        self._site = join(model, weight=1, num_steps=history.num_rounds * INTERVAL_STEPS)
        if name in play.saved:
            self._site.load_state_dict(copy.deepcopy(play.saved[name]))
        self._parts = [each.detach().numpy() for each in model]

    def tally(self) -> np.ndarray:
        return (np.concatenate(self._parts) - 1) / _ONE

    def update(self) -> bool:
        play, site = self._play, self._site
        site.skip_published_steps()
        if site.progress < 1 and not site.stop_requested:
            play.seen[self._name] = self.tally()
            for part in self._parts:
                part[len(play.updates)] += _ONE
            play.updates.append(Update(self._name, site.progress))
            play.active_s = play.clock.now_s
            site.step(num_tokens=play.tokens[self._name])
            if site.num_steps % (3 * INTERVAL_STEPS + 1) == 0 or site.stop_requested:
                play.saved[self._name] = copy.deepcopy(site.state_dict())
        if site.progress >= 1 and not site.stop_requested:
            site.finish()
        return site.progress < 1 and not site.stop_requested


class Play:
    """Creating it plays the `history`. If it `tells`, it prints what happens."""

    def __init__(self, history: History, *, tells: bool = False) -> None:
        self.history = history
        self._tells = tells
        names = history.names
        self.tokens = {name: tokens for name, (tokens, _) in zip(names, history.sites, strict=True)}
        fastest = min(time for _, time in history.sites)
        step_s = {name: STEP_S * time / fastest for name, (_, time) in zip(names, history.sites, strict=True)}
        self.budget = round(
            history.num_rounds * ROUND_S * sum(self.tokens[name] / step_s[name] for name in names)
        )
        self.leavers = {fault.sites for fault in history.faults if fault.kind == "leave"}
        self.stayers = [name for name in names if name not in self.leavers]
        self.updates: list[Update] = []
        self.seen: dict[str, np.ndarray] = {}
        self.saved: dict[str, Any] = {}
        self.ends: dict[str, End] = {}
        self.record = Record()
        self.followed: list[str] = []
        """The advice that it took to end well."""
        self.active_s = 0.0
        self._patience_s = _PATIENCE_S
        self._num_rollbacks = 0
        self._scripts: dict[str, _Script] = {}
        self._copies = copies.Copies(
            build_topology("ring" if history.is_ring else "full", names),
            self._launch,
            codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
            frames=FramesConfig(delta="lossless"),
            global_model=GlobalModelConfig(
                outer_optimizer="orthogonal",
                density=None if history.steps == "dense" else 0.1,
                serves_checkpoints=history.steps == "sparse",
                num_tokens=self.budget if history.has_budget else None,
                guards_spikes=False,
                wait_s=WAIT_S,
            ),
            step_time_s=step_s,
            settings=VirtualSettings(traffic_interval_s=None),
            shapes=dict.fromkeys(
                itertools.combinations(names, 2), (LinkShape(latency_ms=history.latency_ms),) * 2
            ),
            on_event=self._hear,
            forget=lambda name: self.saved.pop(name, None),
            on_failure=lambda name, error: self._end(name, End(str(error))),
        )
        self.clock = self._copies.network.clock
        self._nodes = self._copies.network.sites
        self._faults = Injector(
            self._copies.network,
            ROUND_S,
            lambda text: self._say("", text),
            lambda name: self._nodes[name].start(),
        )
        step = Stepper.step

        def recorded(stepper: Stepper, own: Any, gradient: Any, *rest: Any) -> Any:
            added = np.flatnonzero(gradient.values_N.numpy() > _ONE / 2)
            if len(added := added[np.isin(added // MAX_UPDATES, [*gradient.turns])]):
                site = self.updates[added[-1] % MAX_UPDATES].site
                self.record.steps.append(OuterStep(site, added, self.seen[site]))
            return step(stepper, own, gradient, *rest)

        with (
            in_fragments(MAX_UPDATES),
            mock.patch.multiple(Stepper, step=recorded, _share=lambda *_: (1.0, 1.0)),
            without_needless_work(),
        ):
            self._play()

    @property
    def has_agreed(self) -> bool:
        ends = [self.ends.get(name, End("it never ends")) for name in self.stayers]
        return not any(end.fault for end in ends) and len({end.finished.digest for end in ends}) == 1

    def _play(self) -> None:
        for fault in self.history.faults:
            self._faults.plan(fault, self._plan_loss)
        self._faults.start_all()
        self.clock.run(ROUND_S * max((fault.at + fault.length for fault in self.history.faults), default=0))
        self._settle()
        while not self.has_agreed and (advice := self._advice()) and advice not in self.followed[1:]:
            self._say("", f"all follow the advice: {advice}")
            self.followed.append(advice)
            for node in self._nodes.values():
                node.kill()
            if len(self.followed) > 1:
                self._patience_s = _PATIENCE_S + 2 * GlobalModelConfig().wait_s
                self._configure(wait_s=GlobalModelConfig().wait_s)
            if advice == "retire":
                self._copies.revoke(*self.leavers, keeps_contribution=True)
            elif advice == "roll back":
                self._roll_back()
            elif advice == "train on":
                self._copies.go_on()
            for name in self.stayers:
                self._nodes[name].start()
            self._settle()

    def _advice(self) -> str | None:
        """Only a lost folder, or a member that has left for good, may cost more than running the command again."""
        waiting = [text for name, text in self.record.said if name in self.stayers and name not in self.ends]
        said = " ".join([*waiting, *(end.fault for end in self.ends.values())])
        has_lost = self.leavers or any(fault.kind in ("wipe", "restore") for fault in self.history.faults)
        if self.leavers and "`retired`" in said and "retire" not in self.followed:
            return "retire"
        if self.followed and has_lost and "--from" in said and "roll back" not in self.followed:
            return "roll back"
        if self.followed and not self.history.has_budget and "by training on" in said:
            return "train on"
        said += " ".join(end.remarks for end in self.ends.values())
        return "run again" if "command again" in said else None

    def _settle(self) -> None:
        self.active_s = self.clock.now_s
        self.clock.run(self.active_s + STEP_S)
        while self.stayers - self.ends.keys() and self.clock.now_s < self.active_s + self._patience_s:
            self.clock.run(self.clock.now_s + STEP_S)

    # --- what the sites do and say -------------------------------------------------------------------------------------

    def _launch(self, name: str, join: Any) -> _Script:
        self.ends.pop(name, None)
        self._scripts[name] = _Script(self, name, join)
        return self._scripts[name]

    def _hear(self, _time_s: float, name: str, event: Any) -> None:
        if isinstance(event, GlobalModelFinished):
            found = shortfalls_of(GlobalModelState(GlobalModelJoined([], 1.0, False), finished=event), name)
            tally = self._scripts[name].tally()
            fault = "; ".join(text for text, is_fault in found if is_fault)
            self._end(
                name, End(fault, event, tally, "; ".join(text for text, is_fault in found if not is_fault))
            )
            if not event.lacks_majority:
                self.record.confirmed.append(tally)
        elif event.name in ("worker-warned", "teacher-refused", "refused"):
            self._say(name, event.why)
        elif self._tells and event.name in ("budget-spent", "sum-fetched", "contribution-sought"):
            self._say(name, str(event))
        elif event.name.startswith("members-") and (text := event_in_words(event, name)):
            self._say(name, text)

    def _end(self, name: str, end: End) -> None:
        self.ends[name] = end
        self.active_s = self.clock.now_s
        self._say(
            name, f"ends with {end.finished and (end.finished.digest, end.finished.weights)} {end.fault}"
        )

    def _say(self, name: str, text: str) -> None:
        self.record.said.append((name, text))
        self.record.said_at.append(self.clock.now_s / ROUND_S)
        if self._tells:
            print(f"{self.clock.now_s / ROUND_S:6.1f} {name:1} {text}")

    # --- faults --------------------------------------------------------------------------------------------------------

    def _plan_loss(self, fault: Fault) -> None:
        kind, sites, at, _ = fault
        if kind == "wipe":
            self._faults.at(at, self._nodes[sites].forget)
        elif kind == "restore":
            self._faults.at(at - _BACKUP_AGE, self._back_up, sites, at)
        elif kind == "rollback":
            self._faults.at(at, self._roll_back)

    def _back_up(self, name: str, restored_at: float) -> None:
        node, store = self._nodes[name], empty_store(name)
        saved = {each: state for each, state in self.saved.items() if each == name}
        if node.store.incarnation:
            store.record.save_incarnation(node.store.incarnation)
        for pinned in node.store.record.pinned_schemas.items():
            store.record.pin_schema(*pinned)
        for frame in itertools.chain(*map(node.store.frames, sorted(node.store.origins))):
            if frame.is_local or frame.signed.manifest.origin == name:
                store.adopt(frame.signed, b"".join(frame.chunks))
            else:  # as it was fetched, or it would not be passed on
                store.begin(frame.signed)
                for index, chunk in enumerate(frame.chunks):
                    store.put_chunk(frame.signed.frame_id, index, chunk)
                store.complete(frame.signed.frame_id)

        def restore() -> None:
            node.forget()
            node.store = store
            self.saved |= saved

        self._faults.at(restored_at, restore)

    def _roll_back(self) -> None:
        """To the initial weights, while all nodes are down."""
        self.record = Record()
        self._num_rollbacks += 1
        self._configure(rollback=self._num_rollbacks)

    def _configure(self, **keys: Any) -> None:
        for ranks in self._copies._ranks.values():
            ranks._global_model = ranks._global_model.model_copy(update=keys)
