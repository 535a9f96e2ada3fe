"""The initial state of a site's gossip protocol: its identity, teachers and students (`Role`), and the contents of its
store (`StoredState`)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pcodistill.core.checkpoint.manifest import MAX_FRAME_BYTES, SignedManifest, Version
from p2pcodistill.core.gossip.handshake import PLAIN_ADVICE, MismatchAdvice
from p2pcodistill.core.gossip.messages import MODEL_DIGEST_BYTES, Statement
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.transport.shaper import UploadCaps


@dataclass(frozen=True, slots=True)
class Role:
    """A site's identity and its place in the run's topology."""

    name: str
    run: str
    identity: Identity
    members: Mapping[str, PublicIdentity]
    """All sites of the run, in the order that all agree on."""
    teachers: Sequence[str]
    students: Sequence[str]
    students_of: Mapping[str, Collection[str]]
    """For every member, the members that may ever learn from it. The mapping is not copied, and never changed."""
    topology_digest: bytes
    caps: UploadCaps = field(default_factory=UploadCaps)
    max_frame_bytes: int = MAX_FRAME_BYTES
    """Announced frames that are larger are refused."""
    is_relay: bool = True
    """Whether this site passes on the frames of a teacher that a peer cannot reach."""
    relay_members: Collection[str] = ()
    """The members that only relay; this site may be one. See `relay_filter`."""
    model_digest: bytes = bytes(MODEL_DIGEST_BYTES)
    """The digest of this site's model that peers are sent (see `Terms`)."""
    neighbours_of: Mapping[str, Collection[str]] | None = None
    """The neighbours of every member, if the frames of all teachers are flooded along these links (see `FrameForwarder`).
    The ranks are then also offered the site's own frames."""
    mismatch_advice: MismatchAdvice = PLAIN_ADVICE
    has_lead: bool = False
    """Whether somebody else than this site names its runs."""
    hello_run: str = ""
    """The run that hellos name, if not `run`. See `CoreConfig.hello_run`."""


@dataclass(frozen=True, slots=True)
class StoredState:
    """What a site's store holds when its node starts. By default, it holds nothing."""

    incarnation: int = 0
    own_frames: Sequence[SignedManifest] = ()
    """All complete frames of this site."""
    held: Mapping[str, Version] = field(default_factory=dict)
    """For each teacher that has a chain in the store, the version that it leads to."""
    chains: Mapping[str, Sequence[SignedManifest]] = field(default_factory=dict)
    """The frames of other origins that the origin itself has signed. With these, students of one origin help each other."""
    pinned_schemas: Mapping[str, bytes] = field(default_factory=dict)
    statements: Collection[Statement] = ()
    has_finished: bool = False
    """Whether the site has finished this run at any time."""
    attempts: Mapping[str, Any] = field(default_factory=dict)
    """See `attempts`."""
