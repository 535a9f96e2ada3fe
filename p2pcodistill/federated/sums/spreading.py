"""How the numbers of parts and totals get from peer to peer: a node that tells of a body holds all of it, and is asked for
its pieces. So each node receives each body once, and a transfer that is cut goes on where it was, from any peer."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from p2pcodistill.core.gossip.fetching.pieces import PieceRequests
from p2pcodistill.errors import ChecksumError
from p2pcodistill.federated.sums.records import Body, encode_wanted


@dataclass(slots=True)
class _Download:
    body: Body
    moved_s: float
    sources: list[str] = field(default_factory=list)
    pieces: dict[int, bytes] = field(default_factory=dict)


class BodyTransfers:
    """The bodies that a node holds, and its downloads of the bodies that its peers have told it of."""

    def __init__(self) -> None:
        self.held: dict[bytes, list[bytes]] = {}
        """The pieces of whole bodies, by their id."""
        self._downloads: dict[bytes, _Download] = {}
        self._requests = PieceRequests()

    def put(self, pieces: list[bytes]) -> Body:
        """Hold a body that was made here."""
        body = Body.of(pieces)
        self.held[body.id] = pieces
        self._downloads.pop(body.id, None)
        return body

    def hear(self, peer: str, body: Body, now_s: float) -> None:
        """`peer` holds `body`."""
        if not body.num_pieces:
            self.held[body.id] = []
        if body.id not in self.held:
            sources = self._downloads.setdefault(body.id, _Download(body, now_s)).sources
            if peer not in sources:
                sources.append(peer)

    def has(self, body: Body) -> bool:
        """Whether it is held."""
        return body.id in self.held

    def is_coming(self, body: Body) -> bool:
        """Whether it is held, or can be asked for."""
        return body.id in self.held or (body.id in self._downloads and bool(self._downloads[body.id].sources))

    def moved_s(self, body: Body) -> float | None:
        """When the last piece of an incomplete body came, or it was first heard of."""
        return self._downloads[body.id].moved_s if body.id in self._downloads else None

    def keep_only(self, body_ids: Collection[bytes]) -> None:
        """Forget all others."""
        self.held = {key: pieces for key, pieces in self.held.items() if key in body_ids}
        self._downloads = {key: each for key, each in self._downloads.items() if key in body_ids}

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._requests.cancel(peer)
        for download in self._downloads.values():
            if peer in download.sources:
                download.sources.remove(peer)

    def receive(self, peer: str, body_id: bytes, index: int, piece: bytes, now_s: float) -> bool:
        """Take a piece; an empty one says that `peer` no longer holds the body. Returns whether the body is whole now.

        Raises ChecksumError for a wrong piece. One that is late is disregarded.
        """
        self._requests.receive(peer, body_id.hex(), index, now_s)
        download = self._downloads.get(body_id)
        if download is None or peer not in download.sources or index in download.pieces:
            return False
        if not download.body.has(index, piece):
            download.sources.remove(peer)
            self._requests.cancel(peer, body_id.hex())
            if piece:
                raise ChecksumError(f"{peer} sent a piece of a sum that does not match its hash")
            return False
        download.pieces[index], download.moved_s = piece, now_s
        if len(download.pieces) < download.body.num_pieces:
            return False
        self.held[body_id] = [download.pieces[at] for at in range(len(download.pieces))]
        del self._downloads[body_id]
        return True

    def tick(self, now_s: float) -> None:
        """A peer that has let its requests stall is asked again, after the others."""
        for peer in self._requests.cancel_stalled(now_s):
            for download in self._downloads.values():
                download.sources.sort(key=peer.__eq__)

    def requests(self, wanted: Collection[Body], now_s: float) -> Iterator[tuple[str, bytes]]:
        """Pairs of a peer and a message, which ask for as much of the `wanted` bodies as the windows allow."""
        for body in wanted:
            if (download := self._downloads.get(body.id)) is None or not download.sources:
                continue
            peer = download.sources[0]
            missing = (index for index in range(body.num_pieces) if index not in download.pieces)
            if indices := self._requests.ask(peer, body.id.hex(), body.num_bytes, missing, now_s):
                yield peer, encode_wanted(body.id, indices)
