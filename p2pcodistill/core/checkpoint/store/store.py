"""The store of a site's compressed checkpoints (*frames*): content-addressed, atomic, crash-safe and bounded in size.
`Store` decides what is kept, on any `backend`; `FrameStore` is the store of a real site, in a folder:

    site.json     the site's launch number, and the schema hash pinned for each publishing site (see `site_record`)
    manifests/    the signed description of every frame
    frames/       complete frames, and those being fetched (see `frame_files`)

A frame is complete as soon as its file has been renamed, and its manifest is durable before that. So a crash between any two
writes leaves the last complete chain readable, with at most some stray files, which are removed when the store is opened.

For every teacher, the store keeps the shortest chain that leads to the newest version it can reach (see `chain`). A
*local keyframe* is a teacher's decoded checkpoint that this site's own ranks have encoded again, so that a long chain
need not be kept. Its manifest names the teacher as origin but bears this site's signature, and it is never announced or
served.

Other processes may map a `.frame` file; pruning it does not disturb them. The node uses this module, so it imports
neither torch nor numpy.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypeAlias, TypeVar

from p2pcodistill.core.checkpoint.chain import max_chain_frames, reachable, shortest_chain
from p2pcodistill.core.checkpoint.fragments import MAX_TURNS
from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED
from p2pcodistill.core.checkpoint.manifest import FramePart, SignedManifest, Version
from p2pcodistill.core.checkpoint.store.backend import FrameInProgress, FrameRecord, StorageBackend
from p2pcodistill.core.checkpoint.store.frame_files import FrameFiles, StoredFrame
from p2pcodistill.core.checkpoint.store.quota import DEFAULT_MAX_STORE_BYTES, beside_own_series_bytes
from p2pcodistill.core.checkpoint.store.site_record import SiteRecord
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.errors import ChecksumError, OversizedError

F_co = TypeVar("F_co", bound=FrameRecord, covariant=True)
Source = TypeVar("Source")


class Store(Generic[F_co, Source]):  # noqa: UP046 (mypy would not infer that it is covariant)
    """The frames that `site` keeps, its own and those of others, in the storage backend `medium`. `record` is the node's
    other persistent state.

    Every method blocks on the disk. Threads may share a store. Methods that make something durable (`adopt`, `begin`,
    `complete`) run one at a time, and wait while the process cannot open more files; meanwhile, only `abandon` and
    `close` have to wait for them. A full disk raises OSError from the method that runs into it; a frame that exceeds the
    store's quota raises OversizedError. Both leave the store as it was before the call, except for what `begin` has
    removed to make room.
    """

    def __init__(
        self,
        site: str,
        medium: StorageBackend[F_co, Source],
        record: SiteRecord,
        *,
        max_bytes: int,
        complete: Iterable[F_co] = (),
        leftovers: Iterable[SignedManifest] = (),
    ) -> None:
        """`max_bytes` limits complete and partial frames together. The medium already holds the `complete` frames, and the
        `leftovers`: partial frames from an earlier process that this one has not continued yet."""
        self.medium, self.record = medium, record
        self._site, self._max_bytes = site, max_bytes
        self._durable_lock = threading.Lock()  # always taken before the other lock
        self._lock = threading.Lock()
        self._complete: dict[str, F_co] = {}
        self._num_complete_bytes = 0
        self._of_origin: dict[str, dict[str, F_co]] = {}
        self._chains: dict[str, tuple[F_co, ...]] = {}  # by origin, as far as they have been worked out
        self._newest: dict[str, Version] = {}  # by origin, of all frames that were ever here
        self._partials: dict[str, FrameInProgress] = {}
        self._leftovers = {signed.frame_id: signed for signed in leftovers}
        self._evicted: dict[str, None] = {}  # frames removed to make room since the last `prune`
        self.is_prunable = True
        """Whether frames have come or been evicted since the last `prune`, except those that extend another's chain."""
        for stored in complete:
            self._complete[stored.signed.frame_id] = stored
            self._index(stored.signed)

    # --- the site ----------------------------------------------------------------------------------------------------

    @property
    def incarnation(self) -> int:
        """The incarnation saved last, or that of the newest own frame if it is higher (`site.json` may have been lost); 0 if
        there is none yet."""
        with self._lock:
            own = self._of_origin.get(self._site, {}).values()
            return max([self.record.incarnation, *[stored.signed.version.incarnation for stored in own]])

    @property
    def room_bytes(self) -> int:
        """How much it may hold."""
        with self._lock:
            return max(self._max_bytes, self._room_for_series())

    # --- writing frames ----------------------------------------------------------------------------------------------

    def adopt(self, signed: SignedManifest, source: Source, *, may_evict: bool = True) -> F_co:
        """Take over a frame encoded by this site's ranks: their own or a local keyframe.

        If there is no room for a keyframe and the frames it supersedes, those are removed, but only once the new frame is
        durable. With `may_evict=False`, nothing is removed.

        Raises ChecksumError if its size is not the manifest's, OversizedError if the store's cap leaves no room,
        OSError. `source` is gone afterwards, and may also be gone after an OSError.
        """
        frame_id = signed.frame_id
        with self._durable_lock:
            with self._lock:
                if frame_id in self._complete:
                    self.medium.discard(source)
                    return self._complete[frame_id]
                num_bytes = self.medium.size_of(source)
                if num_bytes != signed.num_bytes:
                    raise ChecksumError(
                        f"a frame holds {num_bytes} bytes, its manifest says {signed.num_bytes}"
                    )
                superseded = self._find_room(signed, may_evict=may_evict)
            try:
                self.medium.stage(signed, source)
                with self._lock:
                    stored = self._admit(signed, is_staged=True)
                self.medium.sync_frames()
            except OSError:
                if frame_id not in self._complete:
                    self.medium.unlink(frame_id)
                raise
            with self._lock:
                self._evict(superseded)
            return stored

    def begin(self, signed: SignedManifest) -> frozenset[int]:
        """Start or continue fetching a frame, and return the indices of the chunks that are present.

        A complete frame has all of them. Chunks left by an earlier process are verified one by one. If there is no room for
        a keyframe and the frames it supersedes, those are removed first, oldest first: having no checkpoint until it arrives
        is better than having none from now on. They stay removed if an OSError follows.

        `signed` has to be verified already. Raises OversizedError if the store's cap leaves no room for the frame, OSError.
        """
        frame_id = signed.frame_id
        with self._durable_lock:
            with self._lock:
                if frame_id in self._complete:
                    return frozenset(range(signed.manifest.num_chunks))
                partial = self._partials.get(frame_id)
                if partial is not None:
                    return frozenset(partial.present)
                if frame_id not in self._leftovers:
                    self._evict(self._find_room(signed))
            is_new = frame_id not in self._leftovers
            try:
                partial = self.medium.open_partial(signed, is_new=is_new)
            except BaseException:
                if is_new:
                    self.medium.unlink(frame_id)
                raise
            with self._lock:
                self._partials[frame_id] = partial
                self._leftovers.pop(frame_id, None)
                return frozenset(partial.present)

    def put_chunk(self, frame_id: str, index: int, data: bytes) -> None:
        """Write one chunk of a frame that has been begun.

        The caller has to verify the hash of `data`. Raises KeyError if the frame was not begun, IndexError if the manifest
        has no such chunk, ValueError if its length differs, OSError.
        """
        with self._lock:
            partial = self._partials[frame_id]
        partial.put_chunk(index, data)  # meanwhile, other chunks can be read

    def flush(self, frame_id: str) -> None:
        """Flush what has arrived of a partial frame, so that less is left to do for `complete`.

        Blocks no other call. Errors are ignored here: `complete` will meet them again, and raise.
        """
        with suppress(OSError):
            self.medium.flush(frame_id)

    def complete(self, frame_id: str) -> F_co:
        """Turn a partial frame with all its chunks into a complete one, durably.

        Raises KeyError if the frame was not begun, ValueError if chunks are missing, OSError.
        """
        with self._durable_lock:
            with self._lock:
                if frame_id in self._complete:
                    return self._complete[frame_id]
                partial = self._partials[frame_id]
                if num_missing := partial.signed.manifest.num_chunks - len(partial.present):
                    raise ValueError(f"frame {frame_id} lacks {num_missing} chunks")
            self.medium.sync_manifest(frame_id)
            partial.sync()
            with self._lock:
                stored = self._admit(partial.signed, is_staged=False)
            self.medium.sync_frames()
            return stored

    def abandon(self, frame_id: str) -> None:
        """Drop a partial frame and its chunks. Does nothing to a complete or unknown frame."""
        with self._durable_lock, self._lock:
            self._close_partial(frame_id)
            self._leftovers.pop(frame_id, None)
            if frame_id not in self._complete:
                self.medium.unlink(frame_id)

    # --- reading frames ----------------------------------------------------------------------------------------------

    def read_chunk(self, frame_id: str, index: int, *, verify: bool = False) -> bytes | None:
        """Read one verified chunk of a complete frame, or of one that has been begun; None if it is missing.

        A frame that turns out to be damaged is removed. Unless `verify`, the medium may trust what it has hashed before.
        """
        with self._lock:
            stored = self._complete.get(frame_id)
            if stored is None:
                partial = self._partials.get(frame_id)
                return None if partial is None else partial.read_chunk(index)
            if not 0 <= index < stored.signed.manifest.num_chunks:
                return None
            data = self.medium.read_chunk(stored, index, verify=verify)
            if data is None:
                self._remove(frame_id)
            return data

    @property
    def origins(self) -> set[str]:
        """The members of whom any complete frame, or any leftover, is here."""
        with self._lock:
            return {*self._of_origin, *[signed.manifest.origin for signed in self._leftovers.values()]}

    @property
    def loose_origins(self) -> list[str]:
        """The other members of whom frames are here that are not part of their `chain`."""
        with self._lock:
            return [
                origin
                for origin, frames in self._of_origin.items()
                if origin != self._site and len(frames) > len(self._chain(origin))
            ]

    def frames(self, origin: str) -> tuple[F_co, ...]:
        """The complete frames of `origin`, including local keyframes, by version; for equal versions, delta frames first."""
        with self._lock:
            return tuple(self._frames(origin))

    def chain(self, origin: str) -> tuple[F_co, ...]:
        """The fewest frames that lead from nothing to the newest checkpoint of `origin`, oldest first; () without a
        keyframe."""
        with self._lock:
            return self._chain(origin)

    def held(self, origin: str) -> Version | None:
        """The version on which the next frame of `origin` can build: the end of its `chain`, or a fragment beyond that."""
        with self._lock:
            chain = self._chain(origin)
            frames = self._of_origin.get(origin, {}).values()
            if len(frames) > len(chain) and any(stored.part is FramePart.FRAGMENT for stored in frames):
                return reachable(self._frames(origin))
            return chain[-1].version if chain else None

    def prune(
        self, *, keep_frame_ids: Container[str], relayed_origins: Container[str] = ()
    ) -> tuple[str, ...]:
        """Remove superseded frames. Returns the ids of all complete frames removed since the last call, including those
        removed to make room for a keyframe.

        These stay:

        - frames in `keep_frame_ids`, and frames being fetched;
        - of other members: their `chain`, and anything newer that may become part of it. Nothing of `relayed_origins` stays,
          whose frames are held only for others;
        - of this site: frames at least as new as its newest one in `keep_frame_ids`, because they have only just been
          adopted;
        - partial frames from an earlier process that are newer than their origin's chain.
        """
        with self._lock:
            superseded = [
                frame_id
                for origin in self._of_origin
                for frame_id in self._superseded(origin, keep_frame_ids, is_relayed=origin in relayed_origins)
            ]
            gone = (*self._evicted, *superseded)
            self._evicted.clear()
            self.is_prunable = False
            for frame_id in superseded:
                self._remove(frame_id)
            for frame_id, signed in list(self._leftovers.items()):
                origin = signed.manifest.origin
                held = reachable(self._frames(origin))
                is_passed = origin in relayed_origins or (held is not None and held >= signed.version)
                if is_passed and frame_id not in keep_frame_ids:
                    self.medium.unlink(frame_id)
                    del self._leftovers[frame_id]
            return gone

    def drop(self, origin: str) -> None:
        """Remove all complete frames of `origin`, because its chain is broken."""
        with self._lock:
            # Keyframes first, so that whatever a crash leaves does not look like a chain.
            for signed in sorted(
                [one.signed for one in self._frames(origin)], key=lambda one: one.base is not None
            ):
                self._remove(signed.frame_id)

    def remove(self, frame_ids: Sequence[str]) -> None:
        """Remove these frames. The next `prune` reports them."""
        with self._lock:
            self._evict(frame_ids)

    def close(self) -> None:
        """Close partial frames. Their chunks stay, as leftovers for the next process. Safe to call twice.

        It waits for a change of the `record` that is being written, which the next node in this folder has to find."""
        with self._durable_lock, self.record.lock, self._lock:
            for frame_id, partial in list(self._partials.items()):
                self._leftovers[frame_id] = partial.signed
                self._close_partial(frame_id)

    # --- inside ------------------------------------------------------------------------------------------------------

    def _frames(self, origin: str) -> Sequence[F_co]:
        return sorted(self._of_origin.get(origin, {}).values(), key=_order)

    def _chain(self, origin: str) -> tuple[F_co, ...]:
        if origin not in self._of_origin:
            return ()
        if origin not in self._chains:
            self._chains[origin] = tuple(shortest_chain(self._frames(origin)))
        return self._chains[origin]

    def _superseded(self, origin: str, keep_frame_ids: Container[str], *, is_relayed: bool) -> list[str]:
        """The ids of the frames of `origin` that `prune` removes."""
        frames = self._of_origin[origin]
        is_teacher = not is_relayed and origin != self._site
        if is_teacher and len(frames) == len(self._chain(origin)):
            return []
        unkept = [frame_id for frame_id in frames if frame_id not in keep_frame_ids]
        if is_relayed or not unkept:
            return unkept
        if is_teacher:
            chain = self._chain(origin)
            needed = {stored.signed.frame_id for stored in chain}
            return [i for i in unkept if i not in needed and chain and frames[i].version <= chain[-1].version]
        newest = max((stored.version for i, stored in frames.items() if i in keep_frame_ids), default=None)
        return [i for i in unkept if newest is not None and frames[i].version < newest]

    def _find_room(self, signed: SignedManifest, *, may_evict: bool = True) -> list[str]:
        """The ids of the frames to remove to make room for this one. Raises OversizedError if that would not be enough."""
        begun = [*[partial.signed for partial in self._partials.values()], *self._leftovers.values()]
        num_held_bytes = self._num_complete_bytes + sum([one.num_bytes for one in begun])
        if num_held_bytes + signed.num_bytes > self._max_bytes:
            self._max_bytes = max(self._max_bytes, self._room_for_series())
        num_excess_bytes = num_held_bytes + signed.num_bytes - self._max_bytes
        if num_excess_bytes <= 0:
            return []
        # What earlier processes have not finished fetching has been given up, or can begin again.
        old = sorted(self._leftovers.values(), key=lambda one: one.version)
        if signed.base is None:
            origin, version = signed.manifest.origin, signed.version
            useless = [one for one in old if one.manifest.origin == origin and one.version <= version]
            superseded = [stored.signed for stored in self._frames(origin) if stored.version <= version]
            old = [*useless, *superseded, *(one for one in old if one not in useless)]
        if not may_evict or sum(one.num_bytes for one in old) < num_excess_bytes:
            raise OversizedError(
                f"a frame of {signed.num_bytes} bytes is {num_excess_bytes} bytes too large for the store, whose cap is "
                f"{self._max_bytes} and which holds {num_held_bytes}"
            )
        removed: list[str] = []
        while num_excess_bytes > 0:
            oldest = old.pop(0)
            removed.append(oldest.frame_id)
            num_excess_bytes -= oldest.num_bytes
        return removed

    def _room_for_series(self) -> int:
        # The first series is no chain before its record.
        own = self._chain(self._site) or self._frames(self._site)
        manifests = [stored.signed.manifest for stored in own]
        fragments = itertools.takewhile(lambda manifest: manifest.part is FramePart.FRAGMENT, manifests)
        num_fp16_bytes = sum(manifest.num_fp16_bytes for manifest in fragments)
        if own and own[-1].log_length:  # a version stands for the fragments of one turn
            num_fp16_bytes = MAX_TURNS * max(manifest.num_fp16_bytes for manifest in manifests)
        return beside_own_series_bytes(num_fp16_bytes, len(self._of_origin))

    def _evict(self, frame_ids: Sequence[str]) -> None:
        for frame_id in frame_ids:
            if frame_id in self._complete:  # otherwise it has been removed meanwhile
                self._remove(frame_id)
                self._evicted[frame_id] = None
                self.is_prunable = True
            elif self._leftovers.pop(frame_id, None) is not None:
                self.medium.unlink(frame_id)

    def _close_partial(self, frame_id: str) -> None:
        partial = self._partials.pop(frame_id, None)
        if partial is not None:
            partial.close()

    def _admit(self, signed: SignedManifest, *, is_staged: bool) -> F_co:
        frame_id, is_local = signed.frame_id, is_staged and signed.manifest.origin != self._site
        stored = self._complete[frame_id] = self.medium.admit(signed, is_staged=is_staged, is_local=is_local)
        self._index(signed)
        self._close_partial(frame_id)
        self._leftovers.pop(frame_id, None)
        self._evicted.pop(frame_id, None)
        return stored

    def _index(self, signed: SignedManifest) -> None:
        """A frame has become complete."""
        stored, origin = self._complete[signed.frame_id], signed.manifest.origin
        self._of_origin.setdefault(origin, {})[signed.frame_id] = stored
        self._num_complete_bytes += signed.num_bytes
        chain = self._chains.pop(origin, None)
        is_newest = origin not in self._newest or signed.version > self._newest[origin]
        if is_newest:  # no other frame can build on it yet, so its chain usually needs no search
            self._newest[origin] = signed.version
            if signed.part is FramePart.FRAGMENT:
                if chain is not None:
                    self._chains[origin] = chain
                return
            if chain and signed.base == chain[-1].signed.version and len(chain) < max_chain_frames(signed):
                self._chains[origin] = (*chain, stored)
                self.is_prunable |= origin == self._site
                return
            if signed.base is None and not signed.log_length:
                self._chains[origin] = (stored,)
        self.is_prunable = True

    def _remove(self, frame_id: str) -> None:
        self.medium.unlink(frame_id)
        signed = self._complete.pop(frame_id).signed
        origin = signed.manifest.origin
        self._num_complete_bytes -= signed.num_bytes
        self._chains.pop(origin, None)
        del self._of_origin[origin][frame_id]
        if not self._of_origin[origin]:
            del self._of_origin[origin]


AnyStore: TypeAlias = Store[FrameRecord, Any]


class FrameStore(Store[StoredFrame, Path]):
    """The store in one folder, for one process."""

    def __init__(
        self,
        folder: Path,
        *,
        site: str,
        keys: Mapping[str, PublicIdentity],
        max_bytes: int = DEFAULT_MAX_STORE_BYTES,
        former_keys: Mapping[str, Sequence[PublicIdentity]] | None = None,
    ) -> None:
        """Open the store in `folder`, or create it. Damaged files and leftovers of a crash are removed.

        `keys` names the members whose frames are kept, `site` among them; so are those signed with their `former_keys`.
        Raises RunFolderError if `site.json` is damaged, OSError if the folder cannot be used.
        """
        files = FrameFiles(folder)
        record = SiteRecord(folder / "site.json")
        # The signature of a local keyframe does not tell under which key its origin signed the frames that it is made of.
        suspect = record.members_with_new_keys(keys)
        own_keys = (keys[site], *record.keys_of(site))
        complete, partial = files.heal(
            {**keys, CHECKPOINT: keys[site], FETCHED: keys[site]},
            own_keys,
            no_local_of=suspect,
            former_keys={**(former_keys or {}), CHECKPOINT: own_keys, FETCHED: own_keys},
        )
        record.save_keys(keys)
        super().__init__(
            site, files, record, max_bytes=max_bytes, complete=complete.values(), leftovers=partial.values()
        )


def _order(stored: FrameRecord) -> tuple[Version, bool, str]:
    return stored.signed.version, stored.signed.base is None, stored.signed.frame_id
