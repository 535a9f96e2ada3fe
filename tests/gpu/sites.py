"""Two sites in one process, with the real threads that encode and decode frames, but without nodes."""

from __future__ import annotations

import functools
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
from gpu import hardware
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly import joining as assembled
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.group import exchange, joining
from p2pcodistill.core.group.link import LaunchLink
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    Finishing,
    FinishRecorded,
    FrameOffered,
    FrameReady,
    FrameTaken,
    RankMessage,
    TeachersFinished,
    VersionKnown,
    Welcome,
)
from p2pcodistill.core.group.machine import submit
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import StepsCounted, TimeSpent

NAMES = ("berlin", "tokyo")
INTERVAL_STEPS = 12
"""Long enough for all that follows an exchange, and for some steps without any of it."""
_MAX_POLLS = 20


class _Link(LaunchLink):
    """Stands in for the link to a node: each frame is taken at once, and offered to the other site."""

    def __init__(self, _address: str, _token: str, obey: Any) -> None:
        self._wire: Wire = obey.__self__

    def connect(self, _timeout_s: float) -> Welcome:
        return Welcome(tuple(other.offer for other in self._wire.audience if other.offer), ())

    def send(self, message: RankMessage) -> None:
        wire = self._wire
        if isinstance(message, EventHappened):
            wire.events.append(from_record(message.record))
        if isinstance(message, Finishing):
            wire.obey(FinishRecorded())
        if not isinstance(message, FrameReady):
            return
        path, version = Path(message.path), (wire.incarnation, message.step)
        stored = path.rename(path.with_name(f"{wire.incarnation}-{path.name}"))
        before = wire.offer.frames if wire.offer and message.base_step is not None else ()
        wire.offer = CheckpointOffer(
            wire.spec.site, *version, str(path.parent), (*before, ChainFile(*version, stored.name))
        )
        wire.obey(FrameTaken(message.step, message.base_step, accepted=True))
        for other in wire.audience:
            other.obey(VersionKnown(wire.spec.site, *version, 0.0))
            other.obey(FrameOffered(wire.offer))

    def close(self, _timeout_s: float) -> None:
        pass


class Wire(exchange.GroupExchange):
    """The real exchange of a site, which tells the test what passes through it."""

    def __init__(self, wires: dict[str, Wire], spec: GroupSpec, **options: Any) -> None:
        before, wires[spec.site], self._wires = wires.get(spec.site), self, wires
        self.offer: CheckpointOffer | None = None if before is None else before.offer
        self.incarnation: int = 1 if before is None else before.incarnation + 1
        self.events: list[Event] = []
        self.num_uses = 0
        """How often the training thread has published, asked for a checkpoint, or reported."""
        super().__init__(spec, **options)

    @property
    def audience(self) -> list[Wire]:
        """Those with whom it shares frames. Members of a global model are also offered their own."""
        return [
            wire for wire in self._wires.values() if wire is not self or self.spec.global_model is not None
        ]

    def publish(self, snapshot: Any) -> int | None:
        self.num_uses += 1
        return super().publish(snapshot)

    def prepare(self, offer: CheckpointOffer) -> Future[Any]:
        self.num_uses += 1
        return super().prepare(offer)

    def report(self, event: Event) -> None:
        self.num_uses += not isinstance(event, StepsCounted | TimeSpent)  # which go by the clock
        super().report(event)

    def settle(self) -> None:
        """Wait until the threads have nothing left to do, so that no test depends on how fast they are."""
        for thread in 2 * [
            self._sender._thread,
            self._receiver._thread,
        ]:  # the answer to a frame comes after it
            if not thread.is_closed:
                submit(thread, lambda: None).result(GENEROUS_S)

    def tell_finished(self) -> None:
        self.settle()
        for other in self._wires.values():
            if other is not self:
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
        monkeypatch.setattr(joining, "GroupExchange", functools.partial(Wire, self.wires))
        monkeypatch.setattr(exchange, "RankLink", _Link)
        # One thread makes the steps of both, so none may sleep until the other comes.
        monkeypatch.setattr(assembled, "Codistiller", functools.partial(assembled.Codistiller, sleep=None))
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
        self._monkeypatch.setattr(joining, "read_launch", lambda _: spec)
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

    def wait(self, is_held: Callable[[str], bool], poll: Callable[[str], object]) -> None:
        """Let the sites that wait for each other look, until none does."""
        for _ in range(_MAX_POLLS):
            held = [name for name in NAMES if is_held(name)]
            if not held:
                return
            for name in held:
                poll(name)
                self.wires[name].settle()
        raise AssertionError(f"{held} still wait")

    def close(self) -> None:
        for wire in self.wires.values():
            wire.close()
