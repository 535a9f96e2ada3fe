"""Validates peers' requests for chunks of compressed checkpoints (*frames*), and retains the frames that they are still
downloading."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.core.checkpoint.chain import max_chain_frames, worth_keeping
from p2pcodistill.core.checkpoint.manifest import FramePart, Manifest, SignedManifest
from p2pcodistill.core.gossip.announcements import max_manifest_bytes
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import (
    Action,
    ServeChunk,
)
from p2pcodistill.core.gossip.fetching.plan import FrameDownload
from p2pcodistill.core.gossip.messages import Gone, Want
from p2pcodistill.errors import MalformedError

READER_GRACE_S = 3600.0
"""How long a frame is kept for a reader whose session has closed: it may have been fetching for hours, and resumes after an
outage."""
READER_IDLE_S = 1800.0
"""How long it is kept for a connected reader that asks for nothing: it has what it wanted, or has given it up."""


@dataclass(slots=True)
class _Reader:
    frame_id: str
    wanted_s: float
    closed_s: float | None = None

    def is_reading(self, now_s: float) -> bool:
        if self.closed_s is not None:
            return now_s - self.closed_s < READER_GRACE_S
        return now_s - self.wanted_s < READER_IDLE_S


class FrameServer:
    """The frames that this site serves, and the peers that are in the middle of downloading them.

    Peers may request every frame of this site's own chain, the stored frames of other sites, and those chunks of a partly
    downloaded frame that have arrived. A frame that a peer has begun to download must stay available even after it is
    superseded: if frames vanished half-way, nothing would ever arrive over a slow link. So a frame is retained for a
    reader until that requests another one of the same site, requests nothing for a long time, or has been disconnected
    for a while. If the store has pruned a frame all the same, the node replies that it is gone.

    Flow control binds the requester, too: a peer that requested more than a window in one message would make this site
    read and queue it all at once.
    """

    def __init__(
        self,
        downloads: Mapping[str, FrameDownload],
        chains: Mapping[str, Sequence[SignedManifest]],
        *,
        window_bytes: int,
        keeps_onward: bool = False,
    ) -> None:
        """`downloads` are the frames that are still being fetched; they change outside. `window_bytes` is the most that a
        peer may ask for in one message, though a single chunk is always served.

        With `keeps_onward`, the reader of a series also has the rest of its chain kept. A fragment is useless without it,
        and a teacher does not wait for a slow student."""
        self._window_bytes, self._keeps_onward = window_bytes, keeps_onward
        self._downloads = downloads
        self.chains = {origin: list(frames) for origin, frames in chains.items()}
        """The frames of each other origin that may be announced to peers, by version."""
        self._num_manifest_bytes: dict[str, int] = {}  # of each chain
        self._held: dict[str, Manifest] = {}
        self._offered: dict[str, dict[str, None]] = {}
        self._readers: dict[str, dict[str, _Reader]] = {}  # by origin and peer
        for origin, frames in chains.items():
            self.hold(origin, frames, now_s=0.0)
            self._cap_manifests(origin)

    def hold(self, origin: str, frames: Collection[SignedManifest], now_s: float) -> None:
        """From now on, these are the complete frames of `origin` that can be asked for, besides those being read."""
        before = self._offered.get(origin, {})
        readers = self._readers.get(origin, {})
        for peer in [peer for peer, reader in readers.items() if not reader.is_reading(now_s)]:
            del readers[peer]
        read = self._being_read(origin, now_s)
        offered = self._offered[origin] = {signed.frame_id: None for signed in frames}
        for frame_id in before:
            if frame_id not in offered and frame_id not in read:
                self._held.pop(frame_id, None)
        for signed in frames:
            self._held[signed.frame_id] = signed.manifest
        # Frames that are kept only because they are being read are looked at again next time.
        offered.update((frame_id, None) for frame_id in read if frame_id in self._held)

    def keep(self, signed: SignedManifest, now_s: float) -> None:
        """Offer another origin's complete frame from now on, and no longer those that it makes worthless."""
        origin = signed.manifest.origin
        frames = self.chains.setdefault(origin, [])
        is_newest = not frames or frames[-1].version <= signed.version
        frames.append(signed)
        if not is_newest:
            frames.sort(key=lambda frame: frame.version)
        num_manifest_bytes = self._num_manifest_bytes.get(origin, 0) + len(signed.body)
        self._num_manifest_bytes[origin] = num_manifest_bytes
        is_long = len(frames) > max_chain_frames(signed) or num_manifest_bytes > max_manifest_bytes(signed)
        may_replace = signed.base is None or (signed.part is FramePart.RECORD and not signed.log_length)
        if not (may_replace or is_long):
            self._held[signed.frame_id] = signed.manifest
            self._offered.setdefault(origin, {})[signed.frame_id] = None
            return
        self.chains[origin] = worth_keeping(frames, keyframe_bytes=signed.manifest.num_fp16_bytes)
        self._cap_manifests(origin)
        self.hold(origin, self.chains[origin], now_s)

    def withdraw(self, origin: str) -> None:
        """Stop announcing the frames of `origin`. They can be asked for until they are lost."""
        self.chains.pop(origin, None)
        self._num_manifest_bytes.pop(origin, None)

    def lose(self, frame_id: str, now_s: float) -> None:
        """A frame is no longer in the store, or is damaged. While somebody is reading it, it can still be asked for."""
        origin = self.origin_of(frame_id)
        if origin is None:
            return
        if origin in self.chains:
            self.chains[origin] = [signed for signed in self.chains[origin] if signed.frame_id != frame_id]
            self._cap_manifests(origin)
        readers = self._readers.get(origin, {}).values()
        if not any(reader.frame_id == frame_id and reader.is_reading(now_s) for reader in readers):
            del self._held[frame_id]
            self._offered.get(origin, {}).pop(frame_id, None)

    def origin_of(self, frame_id: str) -> str | None:
        """Whose frame this is, if it can be asked for."""
        manifest = self._held.get(frame_id)
        return manifest.origin if manifest else None

    def answer(self, peer: str, want: Want, now_s: float) -> list[Action]:
        """Serve what `peer` wants, or say that it is gone.

        Raises MalformedError for chunks that the frame does not have, and for more than a window holds.
        """
        frame_id, indices = want.frame_id, want.indices
        manifest = self._held.get(frame_id)
        if manifest is None:
            download = self._downloads.get(frame_id)
            if download is None or not all(download.held >> index & 1 for index in indices):
                return [send(peer, Gone(frame_id))]
            manifest = download.frame.signed.manifest
        if indices[-1] >= manifest.num_chunks:
            raise MalformedError(
                f"{peer} wants chunk {indices[-1]} of a frame with {manifest.num_chunks} chunks"
            )
        max_bytes = max(self._window_bytes, manifest.chunk_bytes)
        # Only the last of them can be a short one.
        if (len(indices) - 1) * manifest.chunk_bytes + manifest.chunk_range(indices[-1])[1] > max_bytes:
            raise MalformedError(f"{peer} wants more than {max_bytes} bytes at once")
        self._readers.setdefault(manifest.origin, {})[peer] = _Reader(frame_id, now_s)
        return [ServeChunk(peer, frame_id, index) for index in indices]

    def close(self, peer: str, now_s: float) -> None:
        """The session with `peer` is over."""
        for readers in self._readers.values():
            reader = readers.get(peer)
            if reader is not None and reader.closed_s is None:
                reader.closed_s = now_s

    def in_use(self, now_s: float) -> tuple[str, ...]:
        """The frames that peers are in the middle of fetching, as far as this site knows."""
        return tuple(frame_id for origin in self._readers for frame_id in self._being_read(origin, now_s))

    def _being_read(self, origin: str, now_s: float) -> dict[str, None]:
        readers = self._readers.get(origin, {}).values()
        read = dict.fromkeys(reader.frame_id for reader in readers if reader.is_reading(now_s))
        manifests = [self._held[frame_id] for frame_id in read if frame_id in self._held]
        versions = [
            each.version for each in manifests if self._keeps_onward and each.part is not FramePart.WHOLE
        ]
        if not versions:
            return read
        following = {
            self._held[each].base: each for each in self._offered.get(origin, ()) if each in self._held
        }
        for version in versions:
            while (frame_id := following.pop(version, None)) is not None:
                read[frame_id], version = None, self._held[frame_id].version
        return read

    def _cap_manifests(self, origin: str) -> None:
        """Forget the oldest frames of an origin whose manifests take too much memory: no path may be that long."""
        frames = self.chains[origin]
        num_bytes = sum(len(signed.body) for signed in frames)
        while frames and num_bytes > max_manifest_bytes(frames[-1]):
            num_bytes -= len(frames.pop(0).body)
        self._num_manifest_bytes[origin] = num_bytes
