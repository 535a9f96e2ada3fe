"""Tracks which members have finished training, by their signed statements."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache

from p2pcodistill.core.checkpoint.manifest import (
    MAX_INCARNATION,
    Version,
)
from p2pcodistill.core.gossip.codec import finished_text
from p2pcodistill.core.gossip.messages import Finished
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.errors import (
    FloodedError,
    MalformedError,
    SignatureError,
    UnknownPeerError,
)

MAX_STATEMENTS = 20
"""How many statements of a member are accepted between two of its hellos, each under a higher incarnation: it signs a new
one for each earlier incarnation that is reported to it."""


class FinishedMembers:
    """The other members that have finished training. Each signs a statement of that, which others forward unchanged.

    The signature covers the run, the member and its launch number (*incarnation*). So a statement is valid for no other
    run or member, and expires when the member is launched again.
    """

    def __init__(
        self,
        site: str,
        run: str,
        members: Mapping[str, PublicIdentity],
        versions: Mapping[str, Version],
        teachers: Collection[str] = (),
    ) -> None:
        """`versions` are the newest ones that members are known to have published; they change outside, as do the keys."""
        self._site, self._run, self._members, self._versions = site, run, members, versions
        self._statements: dict[str, Finished] = {}
        self._teachers = teachers
        self.ever: dict[str, Finished] = {}
        """The last statement of each member, even if it has been launched again. A teacher without frames has none."""
        self._incarnations: dict[str, int] = {}  # from each member's last hello
        self._heard: dict[str, int] = {}  # the highest that was known of each member before its last hello
        self._num_statements: dict[str, int] = {}  # accepted since each member's last hello

    def greet(self, peer: str, incarnation: int) -> None:
        """`peer` itself said hello under this incarnation: a statement made under another one no longer counts."""
        statement = self._statements.get(peer)
        said = -1 if statement is None else statement.incarnation
        self._heard[peer] = max(said, self._incarnations.get(peer, -1), self._heard.get(peer, -1))
        self._incarnations[peer] = incarnation
        self._num_statements.pop(peer, None)
        if statement is not None and said != incarnation:
            del self._statements[peer]

    def disown(self, member: str) -> None:
        """`member` has new keys: what it said under the old ones does not count."""
        for known in (self._statements, self.ever, self._incarnations, self._heard, self._num_statements):
            known.pop(member, None)

    def hear(self, peer: str, statement: Finished) -> bool:
        """`peer` brings this statement, its own or another member's. Returns whether it is news.

        Raises UnknownPeerError, MalformedError, FloodedError or SignatureError.
        """
        member, incarnation = statement.member, statement.incarnation
        public = self._members.get(member)
        if public is None:
            raise UnknownPeerError(
                f"{peer} says that {member!r} has finished, but the run has no such member"
            )
        known = self._statements.get(member)
        is_known = known is not None and known.incarnation >= incarnation
        # A new machine may finish under a lower incarnation than the old one: that of its hello, or a later one.
        is_past = incarnation <= self._heard.get(member, -1) and incarnation != self._incarnations[member]
        if is_known or is_past or member == self._site or incarnation < self._launched(member):
            return False  # whoever passes it on may be behind
        if incarnation > max(MAX_INCARNATION, self._launched(member)):
            raise MalformedError(
                f"{peer} says that {member} has finished under incarnation {incarnation}, which is impossible"
            )
        num_statements = self._num_statements.get(member, 0)
        if num_statements >= MAX_STATEMENTS:
            if peer == member:
                raise FloodedError(f"{peer} has said more than {MAX_STATEMENTS} times that it has finished")
            return False  # the peer that passes it on did not sign it
        try:
            _verify_statement(public, statement.signature, finished_text(self._run, member, incarnation))
        except SignatureError:
            raise SignatureError(
                f"{peer} says that {member} has finished, but {member} has not signed that"
            ) from None
        self._statements[member] = statement
        if member in self._versions or member not in self._teachers:
            self.ever[member] = statement
        self._num_statements[member] = num_statements + 1
        return True

    def statement_of(self, member: str) -> Finished | None:
        """The statement that the training of `member` is over; None while it trains, as far as is known."""
        statement = self._statements.get(member)
        return None if statement is None or statement.incarnation < self._launched(member) else statement

    def _launched(self, member: str) -> int:
        """The highest incarnation under which `member` is known to have been launched."""
        version = self._versions.get(member)
        return max(self._incarnations.get(member, 0), version.incarnation if version else 0)


@lru_cache(maxsize=4096)
def _verify_statement(public: PublicIdentity, signature: bytes, text: bytes) -> None:
    """Raise SignatureError unless it verifies. Successes are cached, for all sites in this process."""
    public.verify(signature, text)
