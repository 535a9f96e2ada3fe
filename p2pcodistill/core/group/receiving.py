"""Decodes teachers' checkpoints on a background thread of each rank, from the compressed files (*frames*) that the node
offers.

The decoding thread updates a teacher's decoded tensors (its *reference*) in place, and passes them to the training thread
as the result of `prepare`. It only prepares the teacher's next checkpoint once the training thread has loaded or refused
that one (see `codistill.candidates`). So a reference never changes while it is being loaded, and no copies are made. With
a GPU, each frame gives new tensors in pinned memory instead, which the device reads while training continues.

A teacher that is sent in fragments is also decoded *ahead*, while its frames arrive, once the training thread has
released its last reference. That only saves `prepare` some work: the teacher in use is a copy, which changes atomically.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import mmap
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import BinaryIO, Protocol

import torch

from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.core.group.link_messages import GUESS, ChainBroken, CopyWanted, ReferenceReady, StartWanted
from p2pcodistill.core.group.machine import THIS_MACHINE, Machine, submit
from p2pcodistill.core.series.decoding import ChainDecoder
from p2pcodistill.core.series.owners import FragmentOwners
from p2pcodistill.core.series.teachers import TeacherDecoder, TeacherFragments
from p2pcodistill.core.words import named
from p2pcodistill.errors import (
    MalformedError,
    OtherArchitectureError,
    OversizedError,
    RefusedError,
    SchemaMismatchError,
)

_BLOCK_BYTES = 1 << 20


class NotDeliveredError(FileNotFoundError):
    """A frame could not be transferred to this rank now. The node's copy may be intact."""

    def __init__(self, why: str) -> None:
        super().__init__(errno.ENOENT, why)


class FrameSource(Protocol):
    """The source from which the decoding thread reads the offered frames."""

    def deliver(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        apply: Callable[[ChainFile, memoryview], None],
    ) -> None:
        """Call `apply` with the bytes of each of `files`, the end of the offer's chain, in order. Raises what that raises,
        RefusedError for a frame that is empty or too large, and OSError."""

    def sizes_bytes(self, offer: CheckpointOffer) -> list[int]:
        """The size of each frame of the chain; only on rank 0. Raises OSError."""

    def stop(self) -> None:
        """From any thread: later deliveries raise NotDeliveredError."""


def require_frame_size(num_bytes: int, max_bytes: int) -> None:
    """Raise RefusedError if a frame is empty, or larger than any of this model."""
    if num_bytes > max_bytes:
        raise OversizedError(f"a frame of {num_bytes} bytes is over the cap of {max_bytes} for this model")
    if num_bytes == 0:
        raise MalformedError("a frame is empty")


class StoredFrames:
    """The `FrameSource` of ranks that can read their node's store."""

    def __init__(self, max_frame_bytes: int) -> None:
        self._max_frame_bytes = max_frame_bytes
        self._is_stopped = False

    def deliver(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        apply: Callable[[ChainFile, memoryview], None],
    ) -> None:
        """See `FrameSource`."""
        if self._is_stopped:
            raise NotDeliveredError("this rank has ended its exchange")
        for file in files:
            apply(file, self._map(Path(offer.folder, file.file_name)))

    def sizes_bytes(self, offer: CheckpointOffer) -> list[int]:
        """See `FrameSource`."""
        return [Path(offer.folder, file.file_name).stat().st_size for file in offer.frames]

    def stop(self) -> None:
        """See `FrameSource`."""
        self._is_stopped = True

    def _map(self, path: Path) -> memoryview:
        """A frame's bytes. A large frame is mapped instead of copied, since the store's files never change."""
        with path.open("rb") as file:
            num_bytes = os.fstat(file.fileno()).st_size
            # A file that cannot be read may claim to be empty.
            require_frame_size(num_bytes or len(file.read(1)), self._max_frame_bytes)
            if num_bytes <= _BLOCK_BYTES:
                return memoryview(file.read(num_bytes))
            # What a disk cannot read is an error here; in the map, it would be the end of this process.
            block = bytearray(_BLOCK_BYTES)
            while file.readinto(block):
                pass
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


class FrameReceiver:
    """The decoding thread of one rank. `send` passes a message to the node; it is None on ranks other than 0.

    With the `schema` of the student, frames of any other model are refused before they are decoded. Teachers in `schemas`
    have one of their own. Frames are applied on the `gpu`, if there is one. They come
    from `source`, by default from the node's store.

    `cuts` are this rank's shards of a sharded student. Of teachers like the student, it only decodes and keeps these.
    Rank 0 keeps whole references: it checks their checksums for all ranks, and shortens their chains. So
    whatever any rank refuses, all have to `forget`.

    All that is for whole frames. Of a teacher in fragments, only rank 0 reads frames, from `own_source` if the other ranks
    take part in `source`. Each rank keeps the fragments that it owns.
    """

    def __init__(
        self,
        outbox: Path,
        max_frame_bytes: int,
        send: Callable[[ReferenceReady | ChainBroken], None] | None,
        schema: Schema | None = None,
        schemas: Mapping[str, Schema] = MappingProxyType({}),
        *,
        cuts: Mapping[str, Cut] = MappingProxyType({}),
        gpu: torch.device | None = None,
        source: FrameSource | None = None,
        own_source: FrameSource | None = None,
        machine: Machine = THIS_MACHINE,
    ) -> None:
        self._outbox, self._max_frame_bytes, self._send = outbox, max_frame_bytes, send
        self._schema, self._schemas = schema, schemas
        largest = max((each.num_elements for each in (schema, *schemas.values()) if each), default=0)
        self._alone = FragmentOwners([largest], gpu=gpu)  # of a single fragment, each rank is the owner
        self._source, self._machine = source or StoredFrames(max_frame_bytes), machine
        self._cuts = cuts
        self._make_follower: Callable[..., ChainDecoder] | None = None
        self.shortens_chains = True
        """Whether the node gets a keyframe to keep in place of a long chain."""
        self.teacher_fragments: TeacherFragments | None = None
        """For the teachers that travel as series."""
        self._own_source = own_source or self._source
        self._start: Future[InitialKeyframe | None] = Future()
        self._starts_wanted: dict[str, StartWanted] = {}
        self._arrived: dict[
            str, tuple[CheckpointOffer, Version | None]
        ] = {}  # the arguments of `decode_ahead`
        self._released: set[str] = set()
        # Only the decoding thread changes these.
        self._prepared: dict[str, Version] = {}
        self._failed_ahead: set[str] = set()
        self._followers: dict[str, ChainDecoder] = {}
        self._wanted: dict[str, CopyWanted] = {}
        self._unreadable: set[str] = set()
        self._missing: dict[str, Version] = {}
        self._thread = machine.start_thread("p2pcodistill-decode")

    def follow_with(self, make_follower: Callable[..., ChainDecoder]) -> None:
        """See `MemberExchange`."""
        self._make_follower = make_follower
        self._source = self._own_source
        self.shortens_chains = False

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        """Apply the frames of an offer's chain that have not been applied yet.

        The caller must no longer be using the reference of the teacher's previous offer. The future raises RefusedError if a
        frame is not acceptable, FileNotFoundError if newer frames have replaced one, and OSError.
        """
        self._released.discard(offer.teacher)
        fragments = self.teacher_fragments
        if not offer.is_series or fragments is None or offer.teacher not in fragments.layouts:
            return submit(self._thread, lambda: self._advance(offer))
        if not fragments.rpc.rank:
            return submit(self._thread, lambda: self._advance_series(offer, fragments))
        self.forget(offer.teacher)  # whole frames of an earlier launch
        return fragments.expect(offer.teacher)

    def release(self, teacher: str) -> None:
        """See `SeriesExchange`."""
        if teacher not in self._released:
            self._released.add(teacher)
            self._thread.put(functools.partial(self._advance_ahead, teacher))

    def decode_ahead(self, arrived: CheckpointOffer, after: Version | None) -> None:
        """At rank 0, from any thread: apply the frames that have `arrived` of a series, as soon as the teacher has been
        released `after` its newest offer, which has this version."""
        self._arrived[arrived.teacher] = arrived, after
        self._thread.put(functools.partial(self._advance_ahead, arrived.teacher))

    def read(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        take: Callable[[ChainFile, memoryview], None],
    ) -> Future[None]:
        """See `MemberExchange`."""

        def deliver() -> None:
            with self._reporting_damage(offer):
                self._own_source.deliver(replace(offer, frames=tuple(files)), files, take)

        return submit(self._thread, deliver)

    def follower_of(self, origin: str) -> ChainDecoder | None:
        """What has decoded the last offer of `origin`. It must not be used while another one is being prepared."""
        return self._followers.get(origin)

    def forget(self, teacher: str) -> None:
        """Free the teacher's reference. Its next offer is decoded from the keyframe."""
        self._thread.put(lambda: self._followers.pop(teacher, None))

    def copy(self, wanted: CopyWanted) -> None:
        """Write the frame that the node wants, as soon as the checkpoint that it copies has been decoded."""

        def note() -> None:
            self._wanted[wanted.origin] = wanted
            self._copy_if_due(wanted.origin)

        self._thread.put(note)

    def hold_start(self, start: InitialKeyframe | None) -> None:
        """See `InitialWeightsExchange`."""
        if not self._start.done():
            self._start.set_result(start)

    def write_local_init(self, wanted: StartWanted) -> None:
        """Answer the node's request once, as soon as the site's own initial weights are settled."""
        if self._starts_wanted.get(wanted.origin) != wanted:
            self._starts_wanted[wanted.origin] = wanted
            self._start.add_done_callback(lambda _: self._thread.put(lambda: self._write_guess(wanted)))

    def _write_guess(self, wanted: StartWanted) -> None:
        origin, version = wanted.origin, (wanted.incarnation, wanted.step)
        if self._send is None or self._thread.is_closed or self._starts_wanted[origin] != wanted:
            return
        path = self._outbox / f"{origin}-{wanted.incarnation}-{wanted.step}.guess"
        with contextlib.suppress(OSError):  # the node fetches the frame once it has lost patience
            with self._machine.create(path) as file:
                with contextlib.suppress(RefusedError):  # that is reported when the frame is decoded
                    if (start := self._start.result()) is not None:
                        start.imitate(wanted.footer, file, max_bytes=self._max_frame_bytes)
                file.write(b"\0")  # a job cannot hand over an empty file
            self._send(ReferenceReady(str(path), origin, *version, GUESS, b"", 0))

    def close(self) -> None:
        """Finish what is being decoded and end the thread. Safe to call twice."""
        self._source.stop()
        self._own_source.stop()
        self._thread.close()

    def _advance(self, offer: CheckpointOffer) -> Reference:
        if offer.is_series:
            raise OtherArchitectureError(
                "its model is larger, and comes in fragments: all sites must train the same architecture"
            )
        self._arrived.pop(offer.teacher, None)  # a series of an earlier launch that has broken off
        cuts = {} if offer.teacher in self._schemas else self._cuts
        follower = self._followers.get(offer.teacher)
        if follower is None or isinstance(follower, TeacherDecoder):
            schema = self._schemas.get(offer.teacher, self._schema)
            own_cuts = cuts if self._send is None else None
            make_follower = self._make_follower or functools.partial(
                ChainDecoder, self._alone, schema, cuts=own_cuts
            )
            follower = self._followers[offer.teacher] = make_follower(max_bytes=self._max_frame_bytes)
        reference = self._follow(follower, offer, self._source)
        if self._send is not None and self.shortens_chains and self._is_long(follower, offer):
            self._thread.put(lambda: self._replace_chain(offer.teacher))
        if self._alone.copy_stream.gpu is None or not cuts:
            return reference
        own = reference.cut(cuts)  # a GPU only reads dense shards in the background
        return replace(
            own, tensors={name: each.contiguous().pin_memory() for name, each in own.tensors.items()}
        )

    def _advance_series(self, offer: CheckpointOffer, fragments: TeacherFragments) -> Reference:
        follower = self._series_follower(offer.teacher, fragments)
        try:
            reference = self._follow(follower, offer, self._own_source)
        except BaseException:
            fragments.tell(offer.teacher, None)
            raise
        fragments.tell(offer.teacher, follower)
        self._prepared[offer.teacher] = offer.version
        self._failed_ahead.discard(offer.teacher)
        return reference

    def _advance_ahead(self, teacher: str) -> None:
        """Whatever has arrived meanwhile is decoded together, so the owners work at the same time if they fall behind."""
        fragments, (offer, after) = self.teacher_fragments, self._arrived.get(teacher, (None, None))
        if fragments is None or offer is None or teacher not in fragments.layouts:
            return
        is_free = teacher in self._released and after == self._prepared.get(teacher)
        if not is_free or teacher in self._failed_ahead:
            return
        follower = self._series_follower(teacher, fragments)
        try:
            self._deliver(follower, offer, self._own_source)
            follower.catch_up()
        except Exception:  # `prepare` meets it again, and knows whose fault it is
            self._failed_ahead.add(teacher)

    def _series_follower(self, teacher: str, fragments: TeacherFragments) -> TeacherDecoder:
        follower = self._followers.get(teacher)
        if not isinstance(follower, TeacherDecoder):
            follower = TeacherDecoder(fragments, teacher, max_bytes=self._max_frame_bytes)
            self._followers[teacher] = follower
        return follower

    @staticmethod
    def _deliver(follower: ChainDecoder, offer: CheckpointOffer, source: FrameSource) -> None:
        files = follower.remaining(offer.frames)
        source.deliver(offer, files, lambda file, frame: follower.apply(file.version, frame))

    def _follow(self, follower: ChainDecoder, offer: CheckpointOffer, source: FrameSource) -> Reference:
        with self._reporting_damage(offer):
            self._deliver(follower, offer, source)
            reference = follower.reference
        self._thread.put(lambda: self._copy_if_due(offer.teacher))
        return reference

    @contextlib.contextmanager
    def _reporting_damage(self, offer: CheckpointOffer) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self._send is not None and self._is_damaged(offer, error):
                self._send(ChainBroken(offer.teacher, *offer.frames[-1].version))
            raise
        self._unreadable.discard(offer.teacher)
        self._missing.pop(offer.teacher, None)

    def _is_damaged(self, offer: CheckpointOffer, error: Exception) -> bool:
        """Whether the stored frames are at fault and have to be fetched again: they were refused, or unreadable
        twice running, or missing twice for the same version. (Once, the node may just have replaced them.)

        Other errors, such as a lack of memory, are not the fault of the frames or of their signer. If a frame belongs to
        another model, another copy would not help.
        """
        if isinstance(error, NotDeliveredError):
            return False
        if isinstance(error, FileNotFoundError):
            is_again = self._missing.pop(offer.teacher, None) == offer.version
            if not is_again:
                self._missing[offer.teacher] = offer.version
            return is_again
        if isinstance(error, OSError) and error.errno == errno.EIO:
            is_again = offer.teacher in self._unreadable
            self._unreadable ^= {offer.teacher}
            return is_again
        return isinstance(error, RefusedError) and not isinstance(error, SchemaMismatchError)

    def _is_long(self, follower: ChainDecoder, offer: CheckpointOffer) -> bool:
        try:
            return follower.is_long(offer.frames, self._source.sizes_bytes(offer))
        except FileNotFoundError:
            return False

    def _replace_chain(self, teacher: str) -> None:
        """Give the node a keyframe of the teacher's reference, so that it need not keep the long chain that led there."""
        follower = self._followers[teacher]
        assert follower.version is not None
        self._write_keyframe(teacher, follower.version, follower.write_keyframe)

    def _copy_if_due(self, origin: str) -> None:
        wanted, follower = self._wanted.get(origin), self._followers.get(origin)
        if wanted and follower and follower.version == (wanted.incarnation, wanted.copied_step):
            del self._wanted[origin]
            version = Version(wanted.incarnation, wanted.step)
            self._write_keyframe(origin, version, functools.partial(follower.write_copy, wanted.step))

    def _write_keyframe(
        self, teacher: str, version: Version, write: Callable[[BinaryIO], EncodedFrame]
    ) -> None:
        assert self._send is not None
        if self._thread.is_closed:
            return
        incarnation, step = version
        path = self._outbox / f"{teacher}-{incarnation}-{step}.reference"
        try:
            with self._machine.create(path) as file:
                frame = write(file)
        except Exception as error:  # such as a full disk: the chain will do for a while
            note(f"the checkpoint of {named(teacher)} could not be written as a keyframe: {error}")
            return
        self._send(
            ReferenceReady(
                str(path), teacher, incarnation, step, frame.codec, frame.schema_hash, frame.num_fp16_bytes
            )
        )
