"""The events that a site's node logs: its start and stop, its peers and links, the compressed checkpoints (*frames*) that
it publishes and downloads, and its training ranks (*workers*)."""

from __future__ import annotations

from dataclasses import field
from typing import Any

from p2pcodistill.core.telemetry.event import Event


class NodeStarted(Event, name="node-started"):
    """The node listens. `neighbours` are the members that this site exchanges with: its `teachers` and its `students`,
    which logs of older versions and simulations without nodes do not distinguish. The site learns from its teachers after
    `burn_in_steps`. The neighbours of a member that `only_relays` or `only_tests` are all sites that train."""

    site: str
    run: str
    listen: str
    incarnation: int
    neighbours: list[str]
    pid: int
    teachers: list[str] = field(default_factory=list)
    students: list[str] = field(default_factory=list)
    burn_in_steps: int = 0
    only_relays: bool = False
    has_global_model: bool = False
    script_digest: str | None = None
    testing_members: list[str] = field(default_factory=list)
    only_tests: bool = False


class EarlierTrainingFound(Event, name="earlier-training-found"):
    """The site's weights contain training from before these members `changed` their script or its arguments, or began
    anew after Ctrl-C. It `is_abandoned` if all members that have trained the weights have begun anew since. This replaces
    the last such event."""

    changed: list[str]
    is_abandoned: bool


class StateSaved(Event, name="state-saved"):
    """A snapshot of the site's `state` after all earlier events (see state/saving.py), in a `format` that may change with
    each release. It only speeds up reading, and has no new information."""

    format: int
    state: dict[str, Any]


class ConfigReloaded(Event, name="config-reloaded"):
    """The site's file was read again while the node ran. Keys in `changed` took effect, those in `needs_restart` did not."""

    changed: list[str]
    needs_restart: list[str]


class NodeStopping(Event, name="node-stopping"):
    """A first SIGINT or SIGTERM arrived: the ranks are asked to stop at a step boundary. A second one ends them at once.
    Without a `signal`, the node cannot go on because of this `failure`."""

    signal: str
    failure: str = ""


class ResultFixed(Event, name="result-fixed"):
    """The script's `finish` has returned, with no stop request before it. The run has finished, however the script
    ends."""


class NodeStopped(Event, name="node-stopped"):
    """The node has shut down. `reason` is `finished`, `stopped` (a signal), `failed`, or `restarting` with other members."""

    site: str
    reason: str


class PeerConnected(Event, name="peer-connected"):
    """A neighbour's hello was accepted. The connection runs through `relay`, which cannot read it; None: it is direct."""

    peer: str
    relay: str | None = None


class PeerDisconnected(Event, name="peer-disconnected"):
    """The last connection with a neighbour is gone; the transport keeps trying. `has_finished`: the neighbour had
    reported that its training is over, so this is expected."""

    peer: str
    why: str
    has_finished: bool = False


class PeerSuspected(Event, name="peer-suspected"):
    """A neighbour with a session has not answered pings for `silent_s`: downloads prefer other peers."""

    peer: str
    silent_s: float


class PeerRecovered(Event, name="peer-recovered"):
    """A suspected neighbour has answered again, after `silent_s`."""

    peer: str
    silent_s: float


class PeerQuarantined(Event, name="peer-quarantined"):
    """A peer was refused too often, most recently for `reason`: it is ignored for `duration_s`."""

    peer: str
    reason: str
    num_refusals: int
    duration_s: float


class MemberTrustChanged(Event, name="member-trust-changed"):
    """This site's allow-list has changed: `member` is now trusted, or no longer is."""

    member: str
    is_trusted: bool
    why: str


class KeptWeightsServed(Event, name="kept-weights-served"):
    """`peer` has begun to fetch the weights that `member` has kept, which may be this site."""

    peer: str
    member: str
    num_bytes: int


class StartServed(Event, name="start-served"):
    """The site has begun to send `peer` the checkpoint from which both start."""

    peer: str
    digest: str
    num_bytes: int


class SumServed(Event, name="sum-served"):
    """The site has begun to send `peer` its checkpoint of the sum of all members' sparse steps."""

    peer: str
    num_bytes: int


class SumFetched(Event, name="sum-fetched"):
    """The site has downloaded a checkpoint of the sum of all members' sparse steps from `peer`, because it lacked steps
    that have been pruned."""

    peer: str
    num_bytes: int


class AdmissionAwaited(Event, name="admission-awaited"):
    """The site cannot train before the lead has admitted a member, or before it has the checkpoint to start from.
    `in_words` is the end of a sentence."""

    in_words: str


class RunAbandoned(Event, name="run-abandoned"):
    """The node ends its workers, and will not resume this run. `in_words` says why."""

    in_words: str


class MembersChanged(Event, name="members-changed"):
    """The lead's list `number` counts from now on. Unless only addresses have changed, the node `restarts` with it."""

    number: int
    admitted: list[str]
    revoked: list[str]
    restarts: bool

    @property
    def in_words(self) -> str:
        """What has happened, as a sentence."""
        changes = [
            f"{verb} {', '.join(names)}"
            for verb, names in (("admits", self.admitted), ("revokes", self.revoked))
            if names
        ]
        return f"the lead's list {self.number} {' and '.join(changes) or 'has the same members'}"


class TeacherRelayed(Event, name="teacher-relayed"):
    """This site now receives the announcements of `teacher` through `relay`; None: it has no relay. Either the site
    cannot connect to that teacher, or the two are not neighbours."""

    teacher: str
    relay: str | None


class RelayStarted(Event, name="relay-started"):
    """This site fetches frames of `origin`, which does not teach it, for `student`, which cannot connect to `origin`."""

    origin: str
    student: str


class RelayStopped(Event, name="relay-stopped"):
    """Nobody needs this site to relay `origin` any more."""

    origin: str


class ContributionSought(Event, name="contribution-sought"):
    """`peer` holds a contribution of this site that its own disk lacks, and which the site now fetches."""

    peer: str


class Refused(Event, name="refused"):
    """Something from outside was refused. `reason` is a word of `errors.RefusedError`, `why` the sentence.

    One event may stand for `num_times` refusals of a kind.
    """

    peer: str | None
    reason: str
    why: str
    num_times: int = 1


class VersionAnnounced(Event, name="version-announced"):
    """A verified manifest of `origin` arrived: this is the newest version known here."""

    origin: str
    incarnation: int
    step: int
    num_bytes: int


class FrameFetched(Event, name="frame-fetched"):
    """A frame (`kind`: keyframe or delta) is complete, verified and stored. `num_resent_bytes` arrived more than once."""

    origin: str
    incarnation: int
    step: int
    kind: str
    num_bytes: int
    num_resent_bytes: int
    duration_s: float


class FrameRelayed(Event, name="frame-relayed"):
    """Like `FrameFetched`, for a frame that this site, not being a student of `origin`, fetched to pass it on."""

    origin: str
    incarnation: int
    step: int
    kind: str
    num_bytes: int
    num_resent_bytes: int
    duration_s: float


class FramePublished(Event, name="frame-published"):
    """This site's frame was encoded, signed, stored and announced. `num_fp16_bytes`: the same tensors as raw fp16.

    `kind` is keyframe or delta. A keyframe may have the same step as the delta before it: it was made because a student
    needed one. A frame that `is_fragment` is only a part of a large checkpoint, and one that `is_start` holds initial
    weights.
    """

    incarnation: int
    step: int
    kind: str
    num_bytes: int
    num_fp16_bytes: int
    is_fragment: bool = False
    is_start: bool = False


class StudentsAwaited(Event, name="students-awaited"):
    """A site that only teaches stays for these `students`, which have neither fetched its model nor finished. This replaces
    the last such event."""

    students: list[str]


class TrafficMeasured(Event, name="traffic-measured"):
    """Bytes handed to and received from the transport since the node started, envelopes included."""

    num_bytes_sent: int
    num_bytes_received: int
    num_bytes_sent_by_peer: dict[str, int]
    num_bytes_received_by_peer: dict[str, int]


class LinkMeasured(Event, name="link-measured"):
    """The rates that recent frames have achieved to and from a neighbour, and the round trip; None: not measured yet.

    `num_connection_losses` counts sessions that have ended since the node started, except for goodbyes before the first
    frame. `queued_bytes` of chunks have been asked of this site and have not reached the peer. They travel on
    `num_streams` connections. `bottleneck` is what holds up uploads, if known: see `transport.bottleneck.Bottleneck`.
    """

    peer: str
    upload_mbit: float | None
    download_mbit: float | None
    round_trip_ms: float | None
    num_connection_losses: int
    queued_bytes: int
    num_streams: int = 1
    bottleneck: str | None = None


class JobAwaited(Event, name="job-awaited"):
    """The node launches nothing, and waits for a job at `listen`. `why` says what became of the last one, if any."""

    listen: str
    why: str = ""

    @property
    def in_words(self) -> str:
        """What the site does, as the end of a sentence."""
        return (
            f"waits for a job to attach at {self.listen}: {self.why or 'launch yours (docs/how-to/jobs.md)'}"
        )


class GroupStarted(Event, name="group-started"):
    """The site's workers were launched. `attempt` counts their restarts since the node was started."""

    attempt: int
    num_ranks: int
    pid: int


class GroupJoined(Event, name="group-joined"):
    """Rank 0 has joined the exchange: a user's own script has called `p2pcodistill.join`."""


class GroupStalled(Event, name="group-stalled"):
    """The workers have made no step for a while, and the node goes on waiting. `last_line` is what they printed last."""

    silent_s: float
    last_line: str

    @property
    def last_words(self) -> str:
        """What the workers printed last, as the end of a sentence; empty if that is nothing."""
        return _last_words(self.last_line)


class GroupHung(Event, name="group-hung"):
    """The workers have completed no step for so long that the node ends them."""

    silent_s: float


class GroupExited(Event, name="group-exited"):
    """The workers ended. `restart_in_s` is None if the node will not start them again. `last_line` is what they printed
    last before a crash, and `signal` the name of the one that killed a worker, unless the node sent it. `were_starting`:
    the node had to stop before they had joined it, and has ended them without waiting."""

    exit_status: int
    restart_in_s: float | None
    last_line: str = ""
    signal: str | None = None
    were_starting: bool = False
    exception: str | None = None
    """The type of the one that has ended them, without its message."""
    is_unfinished: bool = False
    """Whether they have exited with 0 although training was not over."""

    @property
    def how(self) -> str:
        """What happened to the workers, if they have not finished."""
        if self.signal is None:
            return f"failed (status {self.exit_status})"
        hint = " (perhaps the machine ran out of memory: see `dmesg`)" if self.signal == "SIGKILL" else ""
        return f"were killed by {self.signal}{hint}"

    @property
    def last_words(self) -> str:
        """What the workers printed last, as the end of a sentence; empty if that is nothing."""
        return _last_words(self.last_line)


def _last_words(line: str) -> str:
    return f"; the last line of group.log: {line}" if line else ""
