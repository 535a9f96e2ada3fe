"""Implements `Exchange`, through which the training ranks pass compressed checkpoints (*frames*) to and from their site's
node.

The training thread only enqueues work: one thread encodes (on rank 0, `sending`), one decodes (on every rank,
`receiving`), and the link to the node has its own. Frames are files, which get their final name once they are complete.
Ranks that the node has launched share its folder. For those of a separately launched job, `job.link` and `job.broadcast`
transfer the files. Simulated ranks run the same `RankExchange` on another `machine`.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import math
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

import torch

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.log import LogCoverage, LogFrame
from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.checkpoint.snapshot import Schema, Snapshot
from p2pcodistill.core.codistill.exchange import NO_VERSION, ExchangeInbox, LinkStatus
from p2pcodistill.core.config.site import CoreSpec, LaunchSpec
from p2pcodistill.core.diagnostics import append_to, warn
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.core.files.private import FILE_MODE
from p2pcodistill.core.group.job.attach import Attachment
from p2pcodistill.core.group.link import LaunchLink, RankLink
from p2pcodistill.core.group.link_messages import (
    AttemptsKnown,
    CheckpointWanted,
    CopyWanted,
    Finishing,
    FinishRecorded,
    FragmentArrived,
    FrameOffered,
    FrameTaken,
    KeyframeWanted,
    LinksKnown,
    LinksMeasured,
    NodeOrder,
    OwnFramesRecovered,
    PaceTold,
    ServiceAnswer,
    ServiceRequest,
    StartWanted,
    Stepping,
    StopRequested,
    TeachersFinished,
    TrustChanged,
    VersionKnown,
    Welcome,
)
from p2pcodistill.core.group.machine import THIS_MACHINE, Machine
from p2pcodistill.core.group.program import digest_program
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.run_state import LastAttempt
from p2pcodistill.core.runfolder import START_FILE, WRITE_PATIENCE_S
from p2pcodistill.core.series.decoding import ChainDecoder, EarlierChain
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.series.teachers import TeacherFragments
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    EarlierTrainingAhead,
    LoopEnded,
    OnlyTeaches,
    TrainingInterrupted,
)

if TYPE_CHECKING:
    from p2pcodistill.core.group.job.broadcast import FrameBroadcast
    from p2pcodistill.core.group.job.link import JobLink

CONNECT_TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 10.0
RETURN_TIMEOUT_S = 30.0
"""How long a job that has finished waits for a node that is away to take its last checkpoint."""
SIGN_INTERVAL_S = 1.0
"""The interval between two signs of life."""
_MAX_FAILURE_CHARACTERS = 200


def _failure(error: BaseException | None) -> str:
    """What a job's node is sent about the exception that ends it; empty if there is none."""
    if error is None or (isinstance(error, SystemExit) and not error.code):
        return ""
    first_line = str(error).strip().partition("\n")[0][:_MAX_FAILURE_CHARACTERS]
    told = f"has failed with {type(error).__name__}: {first_line}".removesuffix(": ")
    return told.encode(errors="replace").decode()  # names of files may not be Unicode


class ServiceClient(Protocol):
    """Rank 0's client of a service that runs in the node. The link's thread calls it."""

    def hear(self, answer: ServiceAnswer) -> None:
        """Take a message of the service. Raises MalformedError."""

    def ask_again(self) -> None:
        """The node of a job is back, and has forgotten all requests."""


class RankExchange:
    """The `Exchange` of one rank, real or simulated. The code that connects it to a node calls `greet`, and then passes
    the node's messages to `obey`, from any thread. Only rank 0 has a `sender`."""

    start_path: Path | None = None
    """See `InitialWeightsExchange`."""
    folder: Path | None = None
    """See `MemberExchange`."""
    is_repeatable = False
    """See `MemberExchange`."""
    attempt = 0
    """See `AttemptExchange`."""
    last_attempt: LastAttempt | None = None
    """See `AttemptExchange`."""
    program = ""
    """See `AttemptBegun`."""
    totals: RunTotals | None = None
    """See `TotalsExchange`."""

    def __init__(
        self, sender: FrameSender | None, receiver: FrameReceiver, clock: Callable[[], float]
    ) -> None:
        self._sender, self._receiver, self._clock = sender, receiver, clock
        self._lock = threading.Lock()
        self._after_close: list[Callable[[], None]] = []
        self._offers: dict[str, CheckpointOffer] = {}
        self._announced: dict[str, Version] = {}
        # When the versions listed in the node's welcome were announced.
        self._known_since_s: dict[str, dict[Version, float]] = {}
        # Teachers that may not teach now; and for teachers whose key has been replaced, the first version signed with the
        # new one.
        self._revoked: set[str] = set()
        self._trusted_from: dict[str, Version] = {}
        self._finished: frozenset[str] = frozenset()
        self._doubted: Collection[str] = ()
        self._proven: dict[str, tuple[int, ...]] = {}  # the last proof of each teacher holds for this launch
        self._begun: AttemptBegun | None = None
        self._holders: tuple[str, ...] = ()
        self._ahead: EarlierTrainingAhead | None = None  # until it has holders
        self._stop_requested = self._has_recovered = self._has_left_loop = False
        self._run_finished: RunFinished | None = None
        self._pace: bytes | None = None
        self._links: LinksKnown | None = None
        self.trains = True
        """Ranks that train nothing cannot inherit anything, so they are not notified that the run has finished before."""
        self.ask_service: Callable[[ServiceRequest | CheckpointWanted | PaceTold], None] | None = None
        """Sends a request to the node without waiting; None on ranks other than 0."""
        self.service_client: ServiceClient | None = None
        """Receives the answers. Whoever asks sets it first."""

    def publish(self, checkpoint: Snapshot | Series[Any]) -> int | None:
        """See `FrameSender.publish`."""
        return None if self._sender is None else self._sender.publish(checkpoint)

    def inbox(self) -> ExchangeInbox:
        """The newest offers, the versions that teachers have announced, who may be trusted, and whether to stop."""
        now_s = self._clock()
        if self._sender is not None:
            self._sender.retry()
        with self._lock:
            known_ages_s = {
                teacher: {version: now_s - time_s for version, time_s in since_s.items()}
                for teacher, since_s in self._known_since_s.items()
            }
            return ExchangeInbox(
                {name: offer for name, offer in self._offers.items() if self._counts(name, offer.version)},
                self._stop_requested,
                {name: version for name, version in self._announced.items() if self._counts(name, version)},
                self._trusted_from | dict.fromkeys(self._revoked, NO_VERSION),
                known_ages_s,
                self._finished,
                self._has_recovered,
                self._run_finished if self.trains else None,
            )

    def _counts(self, teacher: str, version: Version) -> bool:
        span = self._proven.get(teacher)
        if span is None or teacher not in self._doubted or not self.trains:
            return True
        return bool(span) and span[0] <= version.incarnation <= span[-1]

    def is_proven(self, teacher: str) -> bool:
        """See `AttemptExchange`."""
        return self._proven.get(teacher) != ()

    def doubt(self, teachers: Collection[str]) -> None:
        """See `AttemptExchange`."""
        self._doubted = frozenset(teachers)

    def report_earlier_training(self, *, was_interrupted: bool) -> None:
        """See `AttemptExchange`."""
        self._ahead = EarlierTrainingAhead([], was_interrupted)
        self._tell_ahead()

    def _tell_ahead(self) -> None:
        with self._lock:
            ahead, holders = self._ahead, self._holders
            self._ahead = None if holders else ahead
        if ahead is not None and holders:
            self.report(replace(ahead, holders=[*holders]))

    def begin_attempt(self, number: int, *, is_resumed: bool) -> None:
        """See `AttemptExchange`."""
        if self._begun is None:
            self._begun = AttemptBegun(number, is_resumed, self.program)
            if self.totals is not None and not is_resumed:  # the node forgets earlier attempts, too
                self.totals = RunTotals()
            self.report(self._begun)

    def send_progress_report(self, data: bytes) -> None:
        """See `PacedExchange`."""
        self._pace = data
        if self.ask_service is not None:
            self.ask_service(PaceTold(data))

    def allow_frames(self, duration_s: float, min_bytes: int) -> None:
        """See `PacedExchange`. Without receipts, frames have to fit the plan."""
        if self._sender is not None:
            self._sender.budget.allowance = (duration_s, min_bytes) if self.links().num_students else None

    def links(self) -> LinkStatus:
        """See `PacedExchange`."""
        # In this order: the node tells who lacks a frame before it says that it has taken it.
        is_encoding, known = self._sender is not None and self._sender.is_busy, self._links
        if known is None:
            return LinkStatus()
        lacking = known.students if is_encoding else known.lacking
        return LinkStatus(known.paces, lacking, known.fetching, len(known.students), is_encoding)

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        """Read and decode a teacher's frames on the decoding thread; see `FrameReceiver.prepare` for what the caller must
        ensure."""
        return self._receiver.prepare(offer)

    def read(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        take: Callable[[ChainFile, memoryview], None],
    ) -> Future[None]:
        """See `MemberExchange`."""
        return self._receiver.read(offer, files, take)

    def append(self, frame: LogFrame) -> None:
        """See `MemberExchange`."""
        assert self._sender is not None
        self._sender.log.append(frame)

    def store_checkpoint(self, frames: Iterable[LogFrame]) -> None:
        """See `MemberExchange`."""
        assert self._sender is not None
        self._sender.log.store_checkpoint(frames)

    def want_checkpoint(self, needed: LogCoverage) -> None:
        """See `MemberExchange`."""
        assert self.ask_service is not None
        self.ask_service(CheckpointWanted(needed.encode()))

    def last_sent(self) -> Reference | None:
        """See `MemberExchange`."""
        return None if self._sender is None else self._sender.whole.reference

    def continue_chain(self, site: str) -> None:
        """See `MemberExchange`."""
        follower = self._receiver.follower_of(site)
        if self._sender is None or follower is None or follower.version is None:
            return
        with self._lock:
            known = [*self._known_since_s.get(site, ())]
        loose_steps = [version.step for version in known if version > follower.version]
        self._sender.continue_chain(EarlierChain(follower, loose_steps))

    def forget(self, teacher: str) -> None:
        """See `Exchange`."""
        self._receiver.forget(teacher)

    def hold_start(self, start: InitialKeyframe | None) -> None:
        """See `InitialWeightsExchange`."""
        self._receiver.hold_start(start)

    def begin_with(self, start: InitialKeyframe, run_steps: float, *, is_awaited: bool) -> None:
        """See `InitialWeightsExchange`."""
        if self._sender is not None:
            self._sender.begin_with(start, run_steps, is_awaited=is_awaited)

    def cut_oversized(self) -> None:
        """See `SeriesExchange`."""
        if self._sender is not None:
            self._sender.whole.cuts_oversized = True

    def release(self, teacher: str) -> None:
        """See `SeriesExchange`."""
        self._receiver.release(teacher)

    def follow_teachers(self, fragments: TeacherFragments) -> None:
        """See `SeriesExchange`."""
        self._receiver.teacher_fragments = fragments

    def follow_with(self, make_follower: Callable[..., ChainDecoder]) -> None:
        """See `MemberExchange`."""
        self._receiver.follow_with(make_follower)
        if self._sender is not None:
            self._sender.whole.is_passed_on = True

    def after_close(self, call: Callable[[], None]) -> None:
        """See `MemberExchange`."""
        self._after_close.append(call)

    def report(self, event: Event) -> None:
        """Send an event to the node. Ranks other than 0 drop it."""
        if self._sender is not None:
            self._sender.report(event)
            if isinstance(event, LoopEnded):
                self._has_left_loop = True
                self._sender.begin_ending()

    def close(self) -> None:
        """Encode and send what has been handed over, then end the threads. Safe to call twice."""
        self._end_threads(CLOSE_TIMEOUT_S)

    def _end_threads(self, timeout_s: float, node_lacks_room: Callable[[], bool] = lambda: False) -> None:
        self._receiver.close()
        if self._sender is not None:
            until_s = self._clock() + WRITE_PATIENCE_S * self._has_left_loop
            self._sender.close(
                timeout_s,
                lambda: self._clock() < until_s and not self.inbox().stop_requested,
                node_lacks_room,
            )
        while self._after_close:
            self._after_close.pop()()

    def greet(self, welcome: Welcome) -> None:
        """Take what the node holds and knows when the ranks join it."""
        with self._lock:
            for offer in welcome.offers:
                self._take(offer)
            for known in welcome.known:
                self._note(known)
                since_s = self._known_since_s.setdefault(known.origin, {})
                since_s.setdefault(Version(known.incarnation, known.step), self._clock() - known.age_s)
            self._revoked.update(welcome.revoked)
            self._finished = frozenset()
            self._run_finished = welcome.finished
            # A job's second welcome would count this launch twice.
            self.totals = self.totals or welcome.totals
            if welcome.attempts is not None:
                if not self.attempt:  # a job is welcomed again
                    self.attempt, self.last_attempt = welcome.attempts.incarnation, welcome.attempts.last
                self._note_proofs(welcome.attempts)

    def obey(self, order: NodeOrder) -> None:
        """Take a message of the node."""
        assert self._sender is not None
        match order:
            case FrameTaken():
                self._sender.mark_taken(order)
            case ServiceAnswer() if self.service_client is not None:
                self.service_client.hear(order)
            case LinksMeasured(rate_bytes_per_s):
                self._sender.budget.rate_bytes_per_s = rate_bytes_per_s
            case LinksKnown():
                self._links = order
            case RunTotals(num_sent, num_received):
                totals = self.totals or RunTotals()
                self.totals = replace(totals, num_bytes_sent=num_sent, num_bytes_received=num_received)
            case AttemptsKnown():
                with self._lock:
                    self._note_proofs(order)
                self._tell_ahead()
            case KeyframeWanted():
                self._sender.want_keyframe()
            case CopyWanted():
                self._receiver.copy(order)
            case StartWanted():
                self._receiver.write_local_init(order)
            case OwnFramesRecovered():
                self._has_recovered = True
            case RunFinished():
                self._run_finished = order
            case StopRequested():
                self._stop_requested = True
            case FrameOffered(offer):
                with self._lock:
                    self._take(offer)
            case FragmentArrived(offer):
                newest = self._offers.get(offer.teacher)
                after = newest.version if newest and self._counts(offer.teacher, newest.version) else None
                if self._counts(offer.teacher, offer.version):
                    self._receiver.decode_ahead(offer, after)
            case VersionKnown():
                with self._lock:
                    self._note(order)
            case TeachersFinished(teachers):
                with self._lock:
                    self._finished = frozenset(teachers)
            case TrustChanged(teacher, is_trusted):
                with self._lock:
                    (self._revoked.discard if is_trusted else self._revoked.add)(teacher)

    def _note_proofs(self, known: AttemptsKnown) -> None:
        self._proven = {name: span or self._proven.get(name, ()) for name, span in known.proven.items()}
        self._holders = known.holders

    def _note(self, known: VersionKnown) -> None:
        version = Version(known.incarnation, known.step)
        last = self._announced.get(known.origin)
        if last is None or is_overtaken(last, version):
            self._announced[known.origin] = version

    def _take(self, offer: CheckpointOffer) -> None:
        if offer.teacher in self._revoked:  # its key has been replaced, or nothing new would be offered
            self._revoked.remove(offer.teacher)
            self._trusted_from[offer.teacher] = offer.version
        known = self._offers.get(offer.teacher)
        if known is not None and offer.version == known.version:
            # Its files may have been damaged, and fetched again.
            self._offers[offer.teacher] = replace(offer, num_repairs=known.num_repairs + 1)
        elif known is None or is_overtaken(known.version, offer.version):
            self._offers[offer.teacher] = offer


class GroupExchange(RankExchange):
    """A rank process's exchange. Rank 0 (`is_rank_zero`) talks to the node; the others only read and decode frames.

    With the `schema` of the student, frames of other models are refused before they are decoded; teachers in `schemas` have
    one of their own. `cuts` are for sharded teachers, and `gpu` applies their frames (see `FrameReceiver`). Raises
    MachineError if the node does not answer.
    """

    is_unfinished = False
    """Whether the script still owes its training, or the end of that."""

    def __init__(
        self,
        node: LaunchSpec | Attachment,
        *,
        is_rank_zero: bool,
        max_frame_bytes: int,
        schema: Schema | None = None,
        schemas: Mapping[str, Schema] = MappingProxyType({}),
        cuts: Mapping[str, Cut] = MappingProxyType({}),
        gpu: torch.device | None = None,
        machine: Machine = THIS_MACHINE,
    ) -> None:
        self.spec: CoreSpec = node if isinstance(node, LaunchSpec) else node.spec
        """What the node has sent to the ranks."""
        self._pid, self._machine = os.getpid(), machine
        self._told_s = -math.inf
        self._only_teaches = False
        self._has_finished, self._finish_recorded = False, threading.Event()
        self._terminated_path: Path | None = None
        self._link: LaunchLink | JobLink | None = None
        self._frame_broadcast: FrameBroadcast | None = None
        own_source = None
        if isinstance(node, LaunchSpec):
            self._outbox = node.outbox_folder
            self.start_path = self._outbox.parent / START_FILE
            if is_rank_zero:
                self._link = self._link_to(node)
                self._terminated_path = node.terminated_path
            if (group := node.group).program is not None:
                self.program = digest_program(group.script, group.module, group.script_arguments)
        else:
            from p2pcodistill.core.group.job.broadcast import FrameBroadcast  # late: only jobs need it

            self._outbox = Path(
                tempfile.mkdtemp(prefix="p2pcodistill-outbox-") if is_rank_zero else os.devnull
            )
            self.start_path, self._link = self._outbox / START_FILE, node.link
            self.program = digest_program(Path(sys.argv[0]), None, sys.argv[1:])
            self._frame_broadcast = FrameBroadcast(node.group, node.link, max_frame_bytes)
            own_source = FrameBroadcast(None, node.link, max_frame_bytes)
        self.folder = self._outbox
        send = self._link.send if self._link else None
        receiver = FrameReceiver(
            self._outbox,
            max_frame_bytes,
            send,
            schema,
            schemas,
            cuts=cuts,
            gpu=gpu,
            source=self._frame_broadcast,
            own_source=own_source,
            machine=machine,
        )
        sender = FrameSender(self._outbox, self.spec.frames, send, machine) if send else None
        super().__init__(sender, receiver, machine.clock)
        self.ask_service = send
        if isinstance(self._link, LaunchLink):
            try:
                self.greet(self._link.connect(CONNECT_TIMEOUT_S))
            except BaseException:
                super().close()
                raise
        elif self._link is not None:
            self.greet(self._link.first_welcome)
            self._link.start(self.obey, self._greet_again)
        if isinstance(node, LaunchSpec):
            warn.connect(self._warnings_to(node))
        elif is_rank_zero:  # the other ranks of a job only have its output
            warn.connect(self.report)
        atexit.register(self._close_at_exit)  # a user's script may end without closing it

    def _link_to(self, launch: LaunchSpec) -> LaunchLink:
        return RankLink(launch.link_address, launch.link_token, self.obey)

    def _warnings_to(self, launch: LaunchSpec) -> Callable[[Event], None]:
        return functools.partial(append_to, launch.warnings_path)

    def inbox(self) -> ExchangeInbox:
        """Also notifies the node that training goes on."""
        now_s = self._clock()
        if self._link is not None and now_s - self._told_s >= SIGN_INTERVAL_S:
            self._link.send(Stepping())
            self._told_s = now_s
        if self._link is not None and preemption.is_signalled():
            self._stop_requested = True
        return super().inbox()

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        """Raises MachineError if the ranks of a job can no longer pass frames on."""
        if self._frame_broadcast is not None:
            self._frame_broadcast.require_working()
        return super().prepare(offer)

    def obey(self, order: NodeOrder) -> None:
        """See `RankExchange`."""
        if isinstance(order, FinishRecorded):
            self._finish_recorded.set()
        else:
            super().obey(order)

    def report(self, event: Event) -> None:
        """See `RankExchange`."""
        self._only_teaches |= isinstance(event, OnlyTeaches)
        super().report(event)

    def record_finish(self) -> None:
        """On rank 0: return once the node knows that the run has finished, unless it is away. This overtakes the last
        frames, which may take long."""
        if self._link is not None:
            self._has_finished = True
            self._link.send(Finishing())
            self._machine.wait(self._finish_recorded, CLOSE_TIMEOUT_S)

    def close(self) -> None:
        """To the node of a job, this says that training has finished, unless it was stopped or an exception is being
        handled."""
        if preemption.is_signalled():
            self._stop_requested = True
            if self._terminated_path is not None and sys.exception() is None:
                with contextlib.suppress(OSError):
                    self._terminated_path.touch(FILE_MODE)
        self._close(
            _failure(sys.exception())
            or ("has stopped, as it was asked to" if self._stop_requested else "")
            or ("has ended without finishing its training" if self.is_unfinished else "")
        )

    def _close_at_exit(self) -> None:
        self._close(
            _failure(getattr(sys, "last_value", None)) or "has ended without calling codistiller.finish()"
        )

    def _close(self, why_unfinished: str) -> None:
        atexit.unregister(self._close_at_exit)
        if os.getpid() != self._pid:
            return  # a forked child has none of the threads to wait for, and link and outbox are its parent's
        error = sys.exception() or getattr(sys, "last_value", None)
        if isinstance(error, KeyboardInterrupt) and not self._has_finished:
            self.report(TrainingInterrupted())
        if not isinstance(self._link, LaunchLink | None):
            is_hasty = bool(why_unfinished) and not self._has_finished
            self._end_threads(CLOSE_TIMEOUT_S if is_hasty else RETURN_TIMEOUT_S, self._link.lacks_room)
            self._link.close(0 if is_hasty else CLOSE_TIMEOUT_S, why_unfinished)
            warn.connect(None)
            shutil.rmtree(self._outbox, ignore_errors=True)
        else:
            self._end_threads(CLOSE_TIMEOUT_S)
            if self._link is not None:
                self._link.close(CLOSE_TIMEOUT_S)

    def _greet_again(self, welcome: Welcome) -> None:
        """The node of a job is back, and may have forgotten everything."""
        assert self._sender is not None and not isinstance(self._link, LaunchLink | None)
        self.greet(welcome)
        if self._begun is not None:
            self.report(replace(self._begun, is_resumed=True))
        if self._only_teaches:
            self.report(OnlyTeaches())
        if self._has_finished:
            self._link.send(Finishing())
        if self._pace is not None:
            self.send_progress_report(self._pace)
        self._sender.begin_again(self._link.take_frames)
        if self.service_client is not None:
            self.service_client.ask_again()
