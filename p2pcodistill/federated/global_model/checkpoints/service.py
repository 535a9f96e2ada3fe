"""The node service that distributes the checkpoint from which a global model starts to the members that lack it.

A site that has that checkpoint and may serve it announces this in a signed statement. It serves no other checkpoint. A
site that lacks it launches no training ranks. It downloads the checkpoint from one peer at a time, and then its node
restarts.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece, Statement
from p2pcodistill.core.gossip.protocol import DEFAULT_STALL_TIMEOUT_S
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import AdmissionAwaited, PeerDisconnected, StartServed
from p2pcodistill.core.words import named
from p2pcodistill.errors import ChecksumError, MalformedError, RefusedError
from p2pcodistill.federated.global_model.checkpoints.download import CheckpointDownload
from p2pcodistill.federated.global_model.checkpoints.store import (
    MANIFEST_FILE,
    MAX_MANIFEST_BYTES,
    CheckpointStore,
)
from p2pcodistill.federated.global_model.checkpoints.transfers import FileTransfers
from p2pcodistill.federated.global_model.config import GlobalModelConfig

TOPIC_NAME = "start"
MARK = b"checkpoint-file:"
"""See `FileTransfers`."""
_HOLDING = struct.Struct(">16sI?")
_MAX_PAUSE_S = 600.0


class StartStatement(NamedTuple):
    """A member's statement of the starting checkpoint that it has. It `is_initial` if these are the initial weights that
    one member gives to all."""

    digest: bytes
    manifest_bytes: int
    is_initial: bool

    @classmethod
    def read(cls, statement: Statement) -> StartStatement:
        """Raises MalformedError."""
        with contextlib.suppress(struct.error):
            holding = cls(*_HOLDING.unpack(statement.body))
            if 0 < holding.manifest_bytes <= MAX_MANIFEST_BYTES:
                return holding
        raise MalformedError("it does not name a checkpoint")


class StartService(Service[NodeConfig, SiteState]):
    """Serves or downloads the starting checkpoint that `config` names. A damaged copy in `store` counts as missing."""

    def __init__(self, config: GlobalModelConfig, store: CheckpointStore) -> None:
        self._config = config
        self._store = store
        self._start = start = store.start_of(config)
        self._is_missing = start is None or bool(start and store.damaged(start))
        self._served: dict[str, Path] = {}  # by hash
        self._num_bytes = 0
        self._holding = b""
        self._recipients: set[str] = set()
        self._download: CheckpointDownload | None = None
        self._told = self.awaited

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> StartService | None:
        """See `ServiceFactory`."""
        if config.global_model is None or not config.trains:
            return None
        return cls(
            config.global_model, CheckpointStore(RunPaths(run_folder_of(config, base_folder)).checkpoints)
        )

    @property
    def topics(self) -> Mapping[str, Topic]:
        """See `Service`."""
        return {TOPIC_NAME: Topic("name of a start", _HOLDING.size, check=StartStatement.read)}

    @property
    def awaited(self) -> str | None:
        """See `Service`."""
        if not self._is_missing:
            return None
        if self._start is None:
            return f"waits for the initial weights of {named(str(self._config.initial_weights_from))}"
        return (
            f"waits for a neighbour that serves the checkpoint {self._start}. Ask a member that has it to run its node "
            f"with global_model.serves_checkpoints = true, or copy the folder of that name into {self._store.folder}, "
            "and start again"
        )

    def attach(self, site: SiteRuntime) -> None:
        """See `Service`."""
        super().attach(site)
        self._transfers = FileTransfers[CheckpointDownload](
            site, MARK, lambda digest: [self._served[digest]] if digest in self._served else []
        )

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Keep the means to launch the workers."""
        self._restart_node = node.trust.restart_node

    async def tick(self) -> None:
        """See `Service`."""
        await (self._fetch() if self._is_missing else self._offer())

    async def observe(self, event: Event) -> None:
        """Requests end with their session."""
        if isinstance(event, PeerDisconnected):
            self._transfers.drop(event.peer)

    async def on_peer_message(
        self, peer: str, message: ServiceMessage | ServicePiece
    ) -> list[gossip.ProtocolEvent] | None:
        """Take what has the MARK. Revoked and retired members have no session, and so do not get here."""
        if not self._transfers.concerns(message):
            return None
        if isinstance(message, ServicePiece):
            await self._receive(peer, message)
        elif (
            request := self._transfers.read_request(message)
        ) is None or peer not in self.site.role.students:
            return [gossip.TransportRefused(peer, MalformedError.reason)]
        else:
            if self._start and request[0] in self._served and peer not in self._recipients:
                self._recipients.add(peer)
                await self.site.report(StartServed(peer, self._start, self._num_bytes))
            self._transfers.serve(peer, *request)
        return []

    # --- serving -----------------------------------------------------------------------------------------------------

    async def _offer(self) -> None:
        """The ranks may only now have written the initial weights, and peers may recall an earlier statement."""
        store, statements = self._store, self.site.gossip.statements
        if not self._holding:
            self._start = start = store.start_of(self._config)
            # A file that names the giver of the initial weights agrees to pass these on.
            is_allowed = self._config.serves_checkpoints or start in (store.chosen, store.initial)
            if not (start and is_allowed and store.has(start)):
                return
            manifest = store.manifest(start)
            names = {start: MANIFEST_FILE} | {file.digest: name for name, file in manifest.files.items()}
            self._served = {digest: store.path(start) / name for digest, name in names.items()}
            self._num_bytes = manifest.num_bytes
            manifest_bytes = (store.path(start) / MANIFEST_FILE).stat().st_size
            self._holding = _HOLDING.pack(bytes.fromhex(start), manifest_bytes, start == store.initial)
        stated = statements.newest(TOPIC_NAME).get(self.site.role.name)
        if stated is None or stated.body != self._holding:
            await self.site.feed_locked(gossip.StatementDeclared(TOPIC_NAME, self._holding))

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def _fetch(self) -> None:
        """Choose a peer, unless one is delivering."""
        site = self.site
        held = {
            name: StartStatement.read(each)
            for name, each in site.gossip.statements.newest(TOPIC_NAME).items()
        }
        if self._start is None:
            given = held.get(self._config.initial_weights_from or "")
            if given is None or not given.is_initial:
                return
            self._start = given.digest.hex()
            await site.world.aside(self._store.set_initial, self._start)
        start, transfers = self._start, self._transfers
        for stalled in transfers.downloads.keys() & transfers.stalled():
            transfers.put_last(stalled, start)
        if transfers.downloads:
            return
        holders = [
            name for name in site.gossip.peers_ready if name in held and held[name].digest.hex() == start
        ]
        peer = min(holders, key=lambda name: transfers.due_s(name, start), default=None)
        if peer is None:
            await self._tell(self.awaited)
        elif transfers.due_s(peer, start) <= site.world.clock():
            self._download = self._download or CheckpointDownload(
                self._store, start, site.world.store.room_bytes
            )
            self._download.begin(held[peer].manifest_bytes)
            await transfers.begin(peer, self._download)
            await self._tell_progress(peer, self._download)

    async def _receive(self, peer: str, piece: ServicePiece) -> None:
        if self._start is None or (download := self._transfers.claim(peer, piece)) is None:
            return
        try:
            await self._transfers.put(peer, download, piece)
        except RefusedError as error:
            advice = f". It {self.awaited}" if isinstance(error, ChecksumError) else ""
            self._transfers.retry_later(peer, self._start, DEFAULT_STALL_TIMEOUT_S, _MAX_PAUSE_S)
            await self._tell(
                f"cannot take the checkpoint {self._start} from {peer}, and will try again: {error}{advice}"
            )
            return
        if not download.is_done:
            await self._tell_progress(peer, download)
        else:
            self._is_missing = False
            await self._tell(f"has fetched the checkpoint {self._start}")
            self._restart_node()

    async def _tell_progress(self, peer: str, download: CheckpointDownload) -> None:
        percent = 10 * int(10 * download.done_share)
        await self._tell(f"fetches the checkpoint {self._start} from {peer}: {percent} %")

    async def _tell(self, in_words: str | None) -> None:
        if in_words and in_words != self._told:
            self._told = in_words
            await self.site.report(AdmissionAwaited(in_words))
