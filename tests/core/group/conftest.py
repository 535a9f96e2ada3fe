"""A node's end of the link for the ranks in these tests, without the rest of a node."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.assembly.events import EVENTS, from_record
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, GroupConfig
from p2pcodistill.core.group import joining
from p2pcodistill.core.group.link import NodeLink
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    Finishing,
    FinishRecorded,
    FrameReady,
    FrameTaken,
    Joined,
    NodeOrder,
    RankMessage,
    VersionKnown,
    Welcome,
)
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.errors import MalformedError

torch.set_num_threads(1)


TOKEN = "token"


class StubNode:
    """Welcomes rank 0 with `offers` and `known`, and records the latest launch's messages in order.

    Answers each frame immediately with `accepts`, unless that is None.
    """

    def __init__(self, folder: Path) -> None:
        self.offers: tuple[CheckpointOffer, ...] = ()
        self.known: tuple[VersionKnown, ...] = ()
        self.accepts: bool | None = True
        self.messages: list[RankMessage] = []
        self._changed = threading.Condition()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._link: NodeLink = self._call(self._open, folder)
        self._served = asyncio.run_coroutine_threadsafe(self._serve(), self._loop)

    def _call(self, function, *arguments):
        async def run():
            return await function(*arguments)

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(GENEROUS_S)

    async def _open(self, folder: Path) -> NodeLink:
        link = NodeLink(folder / "link", EVENTS)
        self.address = link.open()
        link.expect(TOKEN)
        return link

    async def _serve(self) -> None:
        while True:
            with contextlib.suppress(MalformedError):
                message = await self._link.receive()
                if isinstance(message, Joined):
                    await self._link.send(Welcome(self.offers, self.known))
                if isinstance(message, Finishing):
                    await self._link.send(FinishRecorded())
                if isinstance(message, FrameReady) and self.accepts is not None:
                    await self._link.send(FrameTaken(message.step, message.base_step, self.accepts))
                with self._changed:
                    if isinstance(message, Joined):
                        self.messages.clear()  # late messages from an earlier launch are ignored
                    self.messages.append(message)
                    self._changed.notify_all()

    def send(self, message: NodeOrder) -> None:
        self._call(self._link.send, message)

    def wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds after a message."""
        with self._changed:
            assert self._changed.wait_for(condition, GENEROUS_S), self.messages

    def wait_for_event(self, kind: type[Event]) -> None:
        """Wait until the latest launch has reported an event of that kind."""
        self.wait_for(lambda: any(isinstance(event, kind) for event in self.events))

    @property
    def events(self) -> list[Event]:
        return [from_record(m.record) for m in self.messages if isinstance(m, EventHappened)]

    def all[Message: RankMessage](self, kind: type[Message]) -> list[Message]:
        return [message for message in self.messages if isinstance(message, kind)]

    @property
    def frames(self) -> list[FrameReady]:
        return self.all(FrameReady)

    def close(self) -> None:
        self._served.cancel()

        async def finish() -> None:
            self._link.close()

        self._call(finish)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@pytest.fixture(autouse=True)
def sigterm_as_before() -> Iterator[None]:
    """A rank's `main` changes what SIGTERM does, also to the tests that follow in this process."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def stub_node(tmp_path: Path) -> Iterator[StubNode]:
    node = StubNode(tmp_path)
    yield node
    node.close()


@pytest.fixture
def spec(stub_node: StubNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> GroupSpec:
    """A tiny run on its own text, without teachers, which joins the stub node."""
    data = tmp_path / "data.txt"
    data.write_text("".join(f"line {index} of the text\n" for index in range(400)))
    (tmp_path / "outbox").mkdir()  # as in a node's run folder
    # The test process is not a rank, and must not die with its parent.
    monkeypatch.setattr(joining, "die_with_parent", lambda: None)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    return GroupSpec(
        site="berlin",
        link_address=stub_node.address,
        link_token=TOKEN,
        outbox_folder=tmp_path / "outbox",
        training_folder=tmp_path / "training",
        model_path=tmp_path / "model.safetensors",
        error_path=tmp_path / "error.txt",
        teachers=({},),
        num_students=1,
        group=GroupConfig(device="cpu"),
        task=LanguageModelConfig(
            data=(data,), embedding_size=8, hidden_size=16, window_tokens=8, max_held_out_bytes=200
        ),
        training=TrainingConfig(
            num_steps=12,
            batch_size=4,
            evaluation_interval_steps=5,
            checkpoint_interval_steps=6,
            report_interval_steps=4,
            precision="float32",
        ),
        codistillation=CodistillationConfig(
            burn_in_steps=2, exchange_interval_steps=5, agreement_interval_steps=1, weight=1.0
        ),
        frames=FramesConfig(),
    )


@pytest.fixture
def launch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[GroupSpec], Path]:
    """Pass a specification to this process as a node would."""

    def write(spec: GroupSpec) -> Path:
        for mark in Path(spec.link_address.removeprefix("ipc://")).parent.glob("joined-*"):
            mark.unlink()  # each launch may join only once
        path = tmp_path / "group.json"
        path.write_text(spec.model_dump_json())
        monkeypatch.setenv(GROUP_SPEC_VARIABLE, str(path))
        return path

    return write
