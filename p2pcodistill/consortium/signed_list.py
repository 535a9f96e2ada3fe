"""A list of members as it travels: a statement (`gossip.statements`), signed by the key whose turn it is.

Lists of the run's first key have the topic that every release knows. Those of later keys have their own, with the number of
the key as their signer, so that a key which has been handed on cannot displace its successor's lists with high numbers.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from p2pcodistill.consortium.members import MemberList, fingerprint
from p2pcodistill.core.gossip.messages import MAX_STATEMENT_BYTES, Statement
from p2pcodistill.core.gossip.statements import sign_statement, verify_statement
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.errors import ConfigError, MalformedError, ReplayedError, SignatureError

TOPIC = "members"
LATER_TOPIC = "later-members"


@dataclass(frozen=True, slots=True)
class SignedList:
    """A list, and its signed form."""

    listed: MemberList
    statement: Statement

    @classmethod
    def of(cls, listed: MemberList, number: int, signature: bytes) -> SignedList:
        """`listed` as list `number`, with a signature that has not been verified."""
        return cls(listed, Statement(*_place(listed, number), number, listed.encode(), signature))

    @classmethod
    def sign(cls, listed: MemberList, run: str, number: int, key: Identity) -> SignedList:
        """`listed` as list `number` of `run`. Raises ConfigError if it is too large, or `key` may not sign it."""
        if len(body := listed.encode()) > MAX_STATEMENT_BYTES:
            raise ConfigError(f"the list of members would be over the cap of {MAX_STATEMENT_BYTES} bytes")
        signed = cls(listed, sign_statement(key.sign, run, *_place(listed, number), number, body))
        if key.public != signed.signer:
            raise ConfigError(
                f"only the lead, {listed.lead_name}, can sign, with the key {fingerprint(signed.signer)}"
            )
        return signed

    @classmethod
    def read(cls, statement: Statement, run: str, first_key: PublicIdentity) -> SignedList:
        """The list in `statement`. Raises RefusedError unless `first_key`, or a successor in turn, signed it for `run`."""
        signed = cls(MemberList.decode(statement.body), statement)
        if signed.listed.keys[0] != first_key:
            raise SignatureError("it does not go back to the key of this site's lead")
        signed.verify(run)
        return signed

    def verify(self, run: str) -> None:
        """Raise RefusedError unless the key whose turn it is, going by the list itself, has signed it for `run`."""
        is_early = any(one.number > self.number for one in self.listed.handovers)
        if is_early or (self.statement.topic, self.statement.signer) != _place(self.listed, self.number):
            raise MalformedError("its number or signer does not fit its handovers")
        verify_statement(self.statement, run, self.signer)

    @property
    def number(self) -> int:
        """Its serial number."""
        return self.statement.serial

    @property
    def rank(self) -> tuple[int, int]:
        """Of two lists, the one with the higher rank is the newer."""
        return len(self.listed.handovers), self.number

    @property
    def vouchers(self) -> tuple[PublicIdentity, ...]:
        """The keys that stand behind it: its signer, and before that those which have handed over to it. A key to which
        this very list hands over has not signed anything yet."""
        return self.listed.keys[: _turn(self.listed, self.number) + 1]

    @property
    def signer(self) -> PublicIdentity:
        """The key that has to sign it."""
        return self.vouchers[-1]

    def require_in_line(self, known: SignedList, runs: Collection[str]) -> None:
        """Raise ReplayedError unless this list, older or newer, has the same history of keys as the `known` one. Handovers
        that are news have to be made for one of the `runs`, since a key may lead several."""
        ours, theirs = known.listed.handovers, self.listed.handovers
        num_common = next(
            (index for index, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]),
            min(len(ours), len(theirs)),
        )
        if num_common < len(ours) and (num_common < len(theirs) or self.number >= ours[num_common].number):
            raise ReplayedError(
                f"it rests on the key {fingerprint(known.listed.keys[num_common])}, which has signed nothing genuine "
                f"since it was handed over in list {ours[num_common].number}: tell {known.listed.lead_name} that "
                "somebody uses that key"
            )
        if others := [one.run for one in theirs[num_common:] if one.run not in runs]:
            raise ReplayedError(f"it rests on a handover that was made for another run, {others[0]}")


def _turn(listed: MemberList, number: int) -> int:
    return sum(one.number < number for one in listed.handovers)


def _place(listed: MemberList, number: int) -> tuple[str, str]:
    """The topic and the signer of the statement."""
    turn = _turn(listed, number)
    return (LATER_TOPIC, str(turn)) if turn else (TOPIC, listed.members[0].name)
