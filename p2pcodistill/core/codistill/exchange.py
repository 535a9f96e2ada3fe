"""The interface through which a training rank publishes its checkpoints and receives those of its neighbours.

`Exchange` is a small `typing.Protocol`, and the others add optional capabilities. `group.exchange` implements them on top
of the site's node process, which does the networking.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, runtime_checkable

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.log import LogCoverage, LogFrame
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.run_state import LastAttempt
from p2pcodistill.core.series.decoding import ChainDecoder
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.series.teachers import TeacherFragments
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.totals import RunTotals

NO_VERSION = Version(2**63 - 1, 2**63 - 1)
"""Higher than any real version. Used in `ExchangeInbox.trusted_from` while no version is trusted."""


class ExchangeInbox(NamedTuple):
    """The data that the ranks have received from the node: the newest complete checkpoint (*offer*) of each teacher, and
    whether to stop early.

    `announced` is the newest version that each teacher is known to have. It may be newer than the offered one, and still
    be downloading. `known_ages_s` has the seconds since versions were announced, if that was before this launch.
    `trusted_from` has, for each teacher whose key was revoked, the oldest version that may still be used. `finished`
    teachers will announce nothing more. If the node `has_recovered` this site's own lost checkpoints from its peers, it
    publishes nothing more of this launch. `run_finished` is set if the site has finished this run before.
    """

    offers: Mapping[str, CheckpointOffer] = MappingProxyType({})
    stop_requested: bool = False
    announced: Mapping[str, Version] = MappingProxyType({})
    trusted_from: Mapping[str, Version] = MappingProxyType({})
    known_ages_s: Mapping[str, Mapping[Version, float]] = MappingProxyType({})
    finished: frozenset[str] = frozenset()
    has_recovered: bool = False
    run_finished: RunFinished | None = None

    @property
    def newest(self) -> dict[str, Version]:
        """The newest known version of each teacher."""
        offered = {teacher: offer.version for teacher, offer in self.offers.items()}
        return offered | {
            teacher: max(version, offered.get(teacher, version))
            for teacher, version in self.announced.items()
        }


class LinkStatus(NamedTuple):
    """The transfers in progress between this site and its neighbours. Neighbours that are not connected are omitted."""

    paces: Mapping[str, bytes] = MappingProxyType({})
    """Each teacher's last progress report; see `send_progress_report`."""
    lacking: Sequence[str] = ()
    """The students that have not yet received this site's last checkpoint."""
    fetching: Sequence[str] = ()
    """The teachers from which this site is downloading a checkpoint."""
    num_students: int = 0
    is_encoding: bool = False
    """Whether the students lack that checkpoint because its frames are still being encoded."""


class Exchange(Protocol):
    """The connection of a site's ranks to its neighbours. No method blocks on the network."""

    def publish(self, snapshot: Snapshot, /) -> object:
        """Rank 0: enqueue a snapshot to be encoded and sent. Never blocks."""

    def inbox(self) -> ExchangeInbox:
        """Rank 0: return the data that has arrived so far. The inbox is empty on other ranks."""

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        """Every rank: read and decode a checkpoint without blocking the training thread.

        The reference does not change until the same teacher is released, or its next offer is prepared. The future raises
        RefusedError if a frame is not acceptable, and OSError if one cannot be read.
        """

    def forget(self, teacher: str) -> None:
        """Free the decoded tensors of `teacher`."""

    def report(self, event: Event) -> None:
        """Rank 0: send an event to the node. Other ranks drop it. Never blocks."""

    def close(self) -> None:
        """Flush all published checkpoints and reported events, and disconnect. Safe to call twice."""


@runtime_checkable
class PacedExchange(Protocol):
    """An exchange that reports the state of its links, for backpressure. On any other, checkpoints are published as
    planned."""

    def send_progress_report(self, data: bytes) -> None:
        """Rank 0: send a few bytes to the students, ahead of any frames. Never blocks."""

    def allow_frames(self, duration_s: float, min_bytes: int) -> None:
        """Rank 0: a delta frame is only quantised more coarsely if its transfer would take longer than `duration_s`, and
        it has more than `min_bytes`."""

    def links(self) -> LinkStatus:
        """Rank 0: the transfers in progress. They are only known after a call of `send_progress_report`, even an empty
        one."""


@runtime_checkable
class AttemptExchange(Protocol):
    """An exchange that reports which training attempts its teachers have aborted."""

    attempt: int
    """Rank 0: the number of an attempt that begins in this launch."""
    last_attempt: LastAttempt | None
    """Rank 0: the attempt of the last launch that has trained, if the node has recorded any."""
    program: str
    """See `AttemptBegun`."""

    def is_proven(self, teacher: str) -> bool:
        """Rank 0: whether the `teacher` has finished, or has been running since this launch began, or reports no
        attempts."""

    def doubt(self, teachers: Collection[str]) -> None:
        """Rank 0: from now on, the inbox omits the checkpoints of these `teachers` from unfinished attempts, until the
        teacher is known to be still running that attempt."""

    def report_earlier_training(self, *, was_interrupted: bool) -> None:
        """Rank 0: report `EarlierTrainingAhead` once, as soon as a teacher is known to hold the site's earlier training."""

    def begin_attempt(self, number: int, *, is_resumed: bool) -> None:
        """Rank 0, before anything is published: record that the attempt `number` is running. Only the first call has an
        effect."""


@runtime_checkable
class TotalsExchange(Protocol):
    """An exchange whose node keeps totals of the run across restarts."""

    totals: RunTotals | None
    """Rank 0: the latest totals from the node. None on other ranks."""


@runtime_checkable
class InitialWeightsExchange(Protocol):
    """An exchange that avoids transferring initial weights that both sites already have."""

    start_path: Path | None
    """The file in which rank 0 stores the initial weights, or None to keep them in memory."""

    def hold_start(self, start: InitialKeyframe | None) -> None:
        """Rank 0: set the initial weights with which those of the teachers are compared. Only the first call has an
        effect."""

    def begin_with(self, start: InitialKeyframe, run_steps: float, *, is_awaited: bool) -> None:
        """Rank 0, before anything is published: the first checkpoint is sent as a difference from `start`. If it
        `is_awaited`, it has a single update, and students block until it arrives. `run_steps` is the length of the run."""


@runtime_checkable
class SeriesExchange(Exchange, Protocol):
    """An exchange that transfers large teachers in fragments. On any other, they are sent in one piece."""

    def publish(self, checkpoint: Snapshot | Series[Any], /) -> int | None:
        """Rank 0: also accepts a checkpoint in many fragments. Returns the number of an older one that is dropped in its
        favour, if any."""

    def cut_oversized(self) -> None:
        """Rank 0, before anything is published: snapshots are sent in fragments if their keyframe would be too large."""

    def release(self, teacher: str) -> None:
        """Every rank, once all ranks have stopped using the last decoded checkpoint of `teacher`: allow it to be overwritten
        before the next offer is prepared, so that fragments are decoded as they arrive. Never blocks."""

    def follow_teachers(self, fragments: TeacherFragments) -> None:
        """Every rank, before anything is prepared: declare the teachers whose checkpoints may arrive in fragments."""

    def after_close(self, call: Callable[[], None]) -> None:
        """Register `call` to run after `close` has ended all encoding and decoding."""


class MemberExchange(Exchange, Protocol):
    """The exchange of a site that trains a global model. It is also offered the site's own published checkpoints."""

    is_repeatable: bool
    """Whether nothing may depend on the speed of a thread, as for a script in virtual time."""

    @property
    def folder(self) -> Path | None:
        """Where rank 0 may keep temporary files. None in a simulation, which has neither files nor threads."""

    def last_sent(self) -> Reference | None:
        """Rank 0: return the decoded tensors of this site's newest frame. Only call this once the last published snapshot
        has been offered; the next snapshot updates the result in place."""

    def publish(self, checkpoint: Snapshot | Series[Any], /) -> object:
        """Rank 0: also takes a checkpoint with many fragments."""

    def continue_chain(self, site: str) -> None:
        """Rank 0, before anything is published, and once the offer of this site itself (`site`) has been decoded: encode the
        first frame as a delta from that offer instead of a keyframe, where that is safe."""

    def follow_with(self, make_follower: Callable[..., ChainDecoder]) -> None:
        """Before anything is published or prepared: rank 0 alone decodes each member's chains, with
        `make_follower(max_bytes=...)`. All chains stay as they were signed, so that members can pass them on."""

    def after_close(self, call: Callable[[], None]) -> None:
        """Register `call` to run after `close` has ended all encoding and decoding."""

    # --- logs, on rank 0: see `checkpoint.log` -------------------------------------------------------------------------

    def append(self, frame: LogFrame) -> None:
        """Publish the next frame of this site's log. Never blocks, and skips none."""

    def read(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        take: Callable[[ChainFile, memoryview], None],
    ) -> Future[None]:
        """Call `take` with the bytes of each of these `files` of an offer, on the decoding thread. The future raises the
        exceptions of `take`, and OSError. Frames that are refused are fetched again."""

    def store_checkpoint(self, frames: Iterable[LogFrame]) -> None:
        """Write a checkpoint of the logs for the node. It replaces an earlier one that is still queued."""

    def want_checkpoint(self, needed: LogCoverage) -> None:
        """Let the node search its neighbours, for some seconds, for a checkpoint that covers this much of the logs."""
