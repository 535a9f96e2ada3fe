"""Two sites in one process, with the real threads that encode and decode frames, but without nodes."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from gpu import hardware
from patience import GENEROUS_S

from p2pcodistill.checkpoint.offer import ChainFile, Offer
from p2pcodistill.config.site import GroupSpec
from p2pcodistill.config.strict import parse_model
from p2pcodistill.group import joining
from p2pcodistill.group.exchange import RankExchange
from p2pcodistill.group.link_messages import (
    EventHappened,
    FrameOffered,
    FrameReady,
    FrameTaken,
    TeachersFinished,
    VersionKnown,
    Welcome,
)
from p2pcodistill.group.machine import THIS_MACHINE, Thread, submit
from p2pcodistill.group.receiving import FrameReceiver
from p2pcodistill.group.sending import FrameSender
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.records import from_record

NAMES = ("berlin", "tokyo")
INTERVAL_STEPS = 12
"""Long enough for all that follows an exchange, and for some steps without any of it."""


class Wire(RankExchange):
    """Stands in for `GroupExchange`: each frame is taken at once, and offered to the other site."""

    def __init__(self, sites: Sites, spec: GroupSpec, *, is_lead: bool, **receiving: Any) -> None:
        self.spec, self._sites = spec, sites
        self.events: list[Event] = []
        self.num_uses = 0
        """How often the training thread has published, asked for a checkpoint, or reported."""
        self.offer: Offer | None = None
        self._threads: list[Thread] = []
        # Each look at this clock takes a second, so no frame is held back by the limit on their rate.
        machine = replace(THIS_MACHINE, clock=itertools.count().__next__, start_thread=self._start_thread)
        super().__init__(
            FrameSender(spec.outbox_folder, spec.frames, self._pass_on, machine),
            FrameReceiver(spec.outbox_folder, send=None, machine=machine, **receiving),
            THIS_MACHINE.clock,
        )
        self.greet(Welcome(tuple(other.offer for other in self._others if other.offer), ()))
        sites.wires[spec.site] = self

    @property
    def _others(self) -> list[Wire]:
        return [wire for name, wire in self._sites.wires.items() if name != self.spec.site]

    def _start_thread(self, name: str) -> Thread:
        self._threads.append(THIS_MACHINE.start_thread(name))
        return self._threads[-1]

    def _pass_on(self, message: FrameReady | EventHappened) -> None:
        if isinstance(message, EventHappened):
            self.events.append(from_record(message.record))
            return
        before = self.offer.frames if self.offer and message.base_step is not None else ()
        chain = (*before, ChainFile(1, message.step, Path(message.path).name))
        self.offer = Offer(self.spec.site, 1, message.step, str(self.spec.outbox_folder), chain)
        self.obey(FrameTaken(message.step, message.base_step, accepted=True))
        for other in self._others:
            other.obey(VersionKnown(self.spec.site, 1, message.step, 0.0))
            other.obey(FrameOffered(self.offer))

    def publish(self, snapshot: Any) -> None:
        self.num_uses += 1
        super().publish(snapshot)

    def prepare(self, offer: Offer) -> Future[Any]:
        self.num_uses += 1
        return super().prepare(offer)

    def report(self, event: Event) -> None:
        self.num_uses += 1
        super().report(event)

    def settle(self) -> None:
        """Wait until the threads have nothing left to do, so that no test depends on how fast they are."""
        for thread in 2 * self._threads:  # the answer to a frame comes after it
            if not thread.is_closed:
                submit(thread, lambda: None).result(GENEROUS_S)

    def tell_finished(self) -> None:
        self.settle()
        for other in self._others:
            other.obey(TeachersFinished((self.spec.site,)))

    def names_of_events(self) -> set[str]:
        return {type(event).__name__ for event in self.events}


class Sites:
    """Berlin and tokyo, who teach each other on the pretended `gpu`."""

    def __init__(self, gpu: hardware.Machine, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._gpu, self._folder, self._monkeypatch = gpu, folder, monkeypatch
        self.wires: dict[str, Wire] = {}
        self.num_plain_steps = 0
        """Steps in which a site had nothing to do with the exchange."""
        self.waits_in_plain_steps: set[str] = set()
        monkeypatch.setattr(joining, "GroupExchange", functools.partial(Wire, self))
        monkeypatch.setattr(joining, "prepare_launch", lambda _: None)
        monkeypatch.setattr(joining, "_join_once", lambda _: None)

    def launch(self, name: str, **tables: Any) -> GroupSpec:
        """Let the next `join` be that of this site, with these tables of a site's file."""
        folder = self._folder / name
        (folder / "outbox").mkdir(parents=True, exist_ok=True)
        intervals = {
            "burn_in_steps": 2,
            "exchange_interval_steps": INTERVAL_STEPS,
            "agreement_interval_steps": 2,
        }
        table = {
            "site": name,
            "link_address": "",
            "link_token": "",
            "outbox_folder": str(folder / "outbox"),
            "training_folder": str(folder / "training"),
            "model_path": str(folder / "model.safetensors"),
            "error_path": str(folder / "error.txt"),
            "teachers": [{other: 1.0 for other in NAMES if other != name}],
            "num_students": 1,
            **{key: {} for key in ("group", "task", "training", "frames")},
            **tables,
            "codistillation": intervals | tables.get("codistillation", {}),
        }
        spec = parse_model(GroupSpec, table, source=name)
        self._monkeypatch.setattr(joining, "read_group_spec", lambda: spec)
        return spec

    def step(self, name: str, make_step: Callable[[], object], *, is_counted: bool = True) -> None:
        """Let a site make a step, and note its waits unless it had to do with the exchange."""
        wire = self.wires[name]
        num_uses = wire.num_uses
        self._gpu.waits.clear()
        make_step()
        if is_counted and wire.num_uses == num_uses:
            self.num_plain_steps += 1
            self.waits_in_plain_steps.update(self._gpu.waits)
        wire.settle()

    def close(self) -> None:
        for wire in self.wires.values():
            wire.close()
