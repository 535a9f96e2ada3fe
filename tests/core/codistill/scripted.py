"""A small student, and an exchange whose answers are all set by the test."""

from __future__ import annotations

import io
from concurrent.futures import Future
from dataclasses import dataclass, field

import torch
from torch import nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.exchange import ExchangeInbox
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event

EACH_STEP = CodistillationConfig(
    burn_in_steps=0, exchange_interval_steps=1, agreement_interval_steps=1, loss="kl"
)


def linear(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Linear(3, 4)


@torch.no_grad()
def descend(model: nn.Module, rate: float) -> None:
    """One step of gradient descent (torch.optim takes seconds to import)."""
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter -= rate * parameter.grad
        parameter.grad = None


def reference_of(model: nn.Module | ModelPart, step: int) -> Reference:
    """`model` as its students receive it."""
    frame = io.BytesIO()
    FrameEncoder(FramesConfig()).encode(ModelPart.of(model).take_snapshot(step), frame)
    return decode_frame(frame.getvalue(), None, max_bytes=1 << 20)


@dataclass
class ScriptedExchange:
    """An exchange whose answers are all set by the test."""

    offers: dict[str, CheckpointOffer] = field(default_factory=dict)
    stop_requested: bool = False
    announced: dict[str, Version] = field(default_factory=dict)
    published: list[Snapshot] = field(default_factory=list)
    prepared: list[tuple[CheckpointOffer, Future[Reference]]] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)
    num_closed: int = 0
    ready: Reference | None = None
    finished: frozenset[str] = frozenset()
    folder: None = None
    """As in a simulation, a member of a global model has no folder for temporary files."""

    def publish(self, snapshot: Snapshot) -> None:
        self.published.append(snapshot)

    def inbox(self) -> ExchangeInbox:
        return ExchangeInbox(
            dict(self.offers), self.stop_requested, dict(self.announced), finished=self.finished
        )

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        future: Future[Reference] = Future()
        if self.ready is not None:
            future.set_result(self.ready)
        self.prepared.append((offer, future))
        return future

    def follow_with(self, make_follower: object) -> None:
        pass

    def forget(self, teacher: str) -> None:
        self.forgotten.append(teacher)

    def report(self, event: Event) -> None:
        self.events.append(event)

    def close(self) -> None:
        self.num_closed += 1

    def offer(self, step: int, *, incarnation: int = 0) -> CheckpointOffer:
        self.offers["tokyo"] = CheckpointOffer(
            "tokyo", incarnation, step, "/frames", (ChainFile(incarnation, step, f"{step}"),)
        )
        return self.offers["tokyo"]


def joined(
    model: nn.Module, exchange: ScriptedExchange | None, config: CodistillationConfig = EACH_STEP
) -> Codistiller:
    return Codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}])
