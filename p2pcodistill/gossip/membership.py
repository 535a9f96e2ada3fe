"""What two sites must agree on before they talk: the protocol's version, the run, its members and its topology."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgpack

from p2pcodistill.errors import (
    HelloMismatchError,
)
from p2pcodistill.gossip.messages import HELLO_VERSION, Hello, Terms

_OLD_TERMS = Terms(HELLO_VERSION, HELLO_VERSION)
"""Those of a peer that states none."""


def common_version(ours: Terms, theirs: Terms | None) -> int | None:
    """The newest version of the protocol that both sides speak; None if there is none."""
    theirs = theirs or _OLD_TERMS
    newest = min(ours.newest_version, theirs.newest_version)
    return newest if newest >= max(ours.oldest_version, theirs.oldest_version) else None


def members_digest(members: Iterable[str]) -> bytes:
    """SHA-256 of the members' names in order: equal exactly when two sites list the same members.

    Keys are not part of it: whose keys to trust is each site's own decision, and may change during a run.
    """
    return hashlib.sha256(msgpack.packb(["p2pcodistill-members-2", list(members)])).digest()


class Membership:
    """The run that one site belongs to, as its hellos state it."""

    def __init__(
        self,
        *,
        run: str,
        members: Iterable[str],
        topology_digest: bytes,
        model_digest: bytes,
        has_lead: bool = False,
    ) -> None:
        """`has_lead`: the members are not listed by hand, so there is other advice."""
        self._has_lead = has_lead
        self.run = run
        self.terms = Terms(model_digest=model_digest)
        """What follows each hello of this site."""
        self._members_digest = members_digest(members)
        self._topology_digest = topology_digest

    def hello(self, incarnation: int, known_incarnation: int = 0) -> Hello:
        """The hello to send, ahead of `terms`. `known_incarnation` is the highest known of the peer."""
        return Hello(
            HELLO_VERSION,
            self.run,
            self._members_digest,
            self._topology_digest,
            incarnation,
            known_incarnation,
        )

    def check(self, peer: str, hello: Hello) -> None:
        """Raise HelloMismatchError, which names every difference and what to do about it, unless both agree."""
        if hello.protocol_version != HELLO_VERSION or common_version(self.terms, hello.terms) is None:
            theirs = hello.terms.newest_version if hello.terms else hello.protocol_version
            ours = self.terms
            raise HelloMismatchError(
                f"{peer} speaks version {theirs} of the protocol, this site versions {ours.oldest_version} to "
                f"{ours.newest_version}: install a newer release of p2pcodistill on the older of the two"
            )
        differences = []
        if hello.run != self.run:
            differences.append(
                f"{peer} belongs to run {hello.run!r}, this site to run {self.run!r}: give both the same run name"
            )
        is_alike = (hello.members_digest, hello.topology_digest) == (
            self._members_digest,
            self._topology_digest,
        )
        if self._has_lead and not is_alike:
            differences.append(
                f"{peer} has another list of members, or other settings: if that does not pass by itself, one of "
                "the two has pinned its members, has revoked one on its own, or has yet to accept the lead's newest file"
            )
        elif hello.members_digest != self._members_digest:
            differences.append(
                f"{peer} lists different members: both sites must list the same names in the same order"
            )
        elif hello.topology_digest != self._topology_digest:  # with different members it would differ anyway
            differences.append(
                f"{peer} has a different topology: use the same topology, with the same weights, on both sites, "
                "and the table [global_model] on both or neither, "
                "as well as [sums]. With that table, both also need the same `revoked`"
            )
        if differences:
            raise HelloMismatchError("; ".join(differences))
