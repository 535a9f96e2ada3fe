"""File transfers between peers for the node's services. Files are requested in pieces, by their hash.

The service decides which peer may download which file, and from which peer it downloads.
"""

from __future__ import annotations

import contextlib
import math
import struct
from collections.abc import Callable, Iterable
from pathlib import Path

from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.fetching.pieces import PieceRequests
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.federated.global_model.checkpoints.download import (
    CheckpointDownload,
    FileDownload,
    read_piece,
)

REQUEST = struct.Struct(">32sI")
"""The id of a body, which is the mark of a service followed by the hash of a file, and the index of a piece."""


class FileTransfers[DownloadT: FileDownload | CheckpointDownload]:
    """The transfers of the service with this `mark` at `site`. `paths_of` returns the possible paths of the file with a
    given hash."""

    def __init__(self, site: SiteRuntime, mark: bytes, paths_of: Callable[[str], Iterable[Path]]) -> None:
        self._site, self._mark, self._paths_of = site, mark, paths_of
        self.downloads: dict[str, DownloadT] = {}
        """What is under way, by peer."""
        self._requests = PieceRequests()
        self._retries: dict[tuple[str, str], tuple[float, float]] = {}  # by peer and hash: time and pause

    def concerns(self, message: ServiceMessage | ServicePiece) -> bool:
        """Whether it has the mark."""
        if isinstance(message, ServicePiece):
            return message.body_id.startswith(self._mark.hex())
        return message.data.startswith(self._mark)

    # --- serving -----------------------------------------------------------------------------------------------------

    def read_request(self, message: ServiceMessage) -> tuple[str, int] | None:
        """The hash of a file, and the index of a piece; None if it is malformed."""
        if len(message.data) != REQUEST.size:
            return None
        body_id, index = REQUEST.unpack(message.data)
        return body_id.removeprefix(self._mark).hex(), index

    def serve(self, peer: str, digest: str, index: int) -> None:
        """Send this piece when it is its turn. It is empty if the file is gone."""
        self._site.uploads.serve(peer, self._mark.hex() + digest, index, self._read_piece)

    def _read_piece(self, body_id: str, index: int) -> bytes:
        for path in self._paths_of(body_id.removeprefix(self._mark.hex())):
            with contextlib.suppress(OSError):
                return read_piece(path, index)
        return b""

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def begin(self, peer: str, download: DownloadT) -> None:
        """Fetch this from `peer`, which is idle."""
        self.downloads[peer] = download
        await self._ask(peer, download)

    async def _ask(self, peer: str, download: DownloadT) -> None:
        now_s = self._site.world.clock()
        for file, missing in download.wanted():
            body_id = self._mark + bytes.fromhex(file.digest)
            for index in self._requests.ask(peer, body_id.hex(), file.num_bytes, missing, now_s):
                await self._site.perform(send(peer, ServiceMessage(REQUEST.pack(body_id, index))))

    def claim(self, peer: str, piece: ServicePiece) -> DownloadT | None:
        """The download that waits for this piece. None: it is the late answer to a request that is void."""
        download, now_s = self.downloads.get(peer), self._site.world.clock()
        return (
            download if download and self._requests.receive(peer, piece.body_id, piece.index, now_s) else None
        )

    async def put(self, peer: str, download: DownloadT, piece: ServicePiece) -> None:
        """After `claim`: write the piece, and ask for more unless that was the last. Raises RefusedError and OSError."""
        digest = piece.body_id.removeprefix(self._mark.hex())
        await self._site.world.aside(download.put, digest, piece.index, piece.data)
        if download.is_done:
            self.drop(peer)
        elif peer in self.downloads:
            await self._ask(peer, download)

    def stalled(self) -> list[str]:
        """The peers that have been silent for too long. What they were asked for is void."""
        return self._requests.cancel_stalled(self._site.world.clock())

    def drop(self, peer: str) -> None:
        """Wait no longer for what `peer` was asked for."""
        self.downloads.pop(peer, None)
        self._requests.cancel(peer)

    def retry_later(
        self, peer: str, digest: str, first_pause_s: float, max_pause_s: float = math.inf
    ) -> None:
        """`drop` the peer, and leave it alone with this hash: for twice as long after each failure."""
        _, pause_s = self._retries.get((peer, digest), (0.0, 0.0))
        pause_s = min(max(2 * pause_s, first_pause_s), max_pause_s)
        self._retries[peer, digest] = self._site.world.clock() + pause_s, pause_s
        self.drop(peer)

    def put_last(self, peer: str, digest: str) -> None:
        """The same without a pause, so that only those come first which have been due for longer."""
        _, pause_s = self._retries.get((peer, digest), (0.0, 0.0))
        self._retries[peer, digest] = self._site.world.clock(), pause_s
        self.drop(peer)

    def due_s(self, peer: str, digest: str) -> float:
        """From when `peer` may be asked for this hash."""
        return self._retries.get((peer, digest), (-math.inf, 0.0))[0]
