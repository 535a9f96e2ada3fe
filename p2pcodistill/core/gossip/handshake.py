"""The handshake that opens a session. Two sites must agree on the protocol's version, the run, its members and its
topology."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgpack

from p2pcodistill.core.gossip.messages import HELLO_VERSION, PROTOCOL_VERSION, Hello, Terms
from p2pcodistill.errors import HelloMismatchError


class DigestMismatchError(HelloMismatchError):
    """A peer of the same run, which speaks the same protocol, has other members or another topology."""


class MismatchAdvice(NamedTuple):
    """The text that follows a peer's name in the error message if its digest of the `members`, or of the `topology`,
    differs.

    A feature that hashes more than the topology into that digest has to explain that here.
    """

    members: str = "lists different members: both sites must list the same names in the same order"
    topology: str = "has a different topology: use the same topology, with the same weights, on both sites"
    of_known_topology: Callable[[bytes], str | None] = lambda _digest: None
    """The advice instead of `topology`, if the peer's digest shows which one it has."""


PLAIN_ADVICE = MismatchAdvice()
_MAX_RESPELLED = 128
"""Trying spellings takes time by the square of the members."""


def other_protocol(peer: str, hello: Hello) -> str | None:
    """Which of the two has to update; None if `peer` speaks this site's protocol."""
    terms = hello.terms or Terms(hello.protocol_version, hello.protocol_version)
    if hello.terms is not None and terms.oldest_version <= PROTOCOL_VERSION <= terms.newest_version:
        return None
    older = peer if terms.newest_version < PROTOCOL_VERSION else "this site"
    return (
        f"{peer} speaks version {terms.newest_version} of the protocol, this site version {PROTOCOL_VERSION}: "
        f"update p2pcodistill at {older}"
    )


def members_digest(members: Iterable[str]) -> bytes:
    """SHA-256 of the members' names in order: equal exactly when two sites list the same members.

    Keys are not part of it: whose keys to trust is each site's own decision, and may change during a run.
    """
    return hashlib.sha256(msgpack.packb(["p2pcodistill-members-2", list(members)])).digest()


class Handshake:
    """Makes the hellos of one site, and checks those of its peers. `advice` is for the user if their digests differ."""

    def __init__(
        self,
        *,
        run: str,
        members: Iterable[str],
        topology_digest: bytes,
        model_digest: bytes,
        advice: MismatchAdvice = PLAIN_ADVICE,
    ) -> None:
        self._advice = advice
        self.run = run
        self.terms = Terms(model_digest=model_digest)
        """What follows each hello of this site."""
        self.restate(members, topology_digest)

    def restate(self, members: Iterable[str], topology_digest: bytes) -> None:
        """State and expect these from now on. Sessions that are ready go on."""
        self._members = [*members]
        self._members_digest = members_digest(self._members)
        self._spellings: dict[bytes, str] | None = None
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
        if (why := other_protocol(peer, hello)) is not None:
            raise HelloMismatchError(why)
        differences = []
        if hello.run != self.run:
            differences.append(
                f"{peer} belongs to run {hello.run!r}, this site to run {self.run!r}: give both the same run name"
            )
        if hello.members_digest != self._members_digest:
            differences.append(f"{peer} {self._other_spelling(hello.members_digest) or self._advice.members}")
        elif hello.topology_digest != self._topology_digest:  # with different members it would differ anyway
            known = self._advice.of_known_topology(hello.topology_digest)
            differences.append(f"{peer} {known or self._advice.topology}")
        if differences:
            kind = DigestMismatchError if hello.run == self.run else HelloMismatchError
            raise kind("; ".join(differences))

    def _other_spelling(self, digest: bytes) -> str | None:
        """A hello only has a digest, so a name that the peer spells differently is found by trying the usual slips."""
        if self._spellings is None:
            self._spellings = {}
            for name in self._members if len(self._members) <= _MAX_RESPELLED else ():
                slips = (
                    name.lower(),
                    name.upper(),
                    name.title(),
                    name.replace("_", "-"),
                    name.replace("-", "_"),
                )
                for slip in {*slips} - {name}:
                    theirs = [slip if each == name else each for each in self._members]
                    told = f"lists different members: it spells {name!r} as {slip!r}, and all sites must spell it alike"
                    self._spellings |= dict.fromkeys(map(members_digest, (theirs, sorted(theirs))), told)
        return self._spellings.get(digest)
