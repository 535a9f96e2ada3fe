"""The roster: the members of a run as one site sees them, each with its public key and its trust status.

A roster has two sources. The site's configuration file gives `[[peers]]`, `members`, `revoked`, `retired` and
`former_keys`. In a run with a *lead*, the member that signs the list of members, the lead's list fills in those keys
(`consortium.members.with_members`), and adds the `Departures`, which no file can state. `NodeConfig.roster` joins the
two. A roster never changes: a reload or a newer list makes another one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pcodistill.core.identity import PublicIdentity


class MemberStatus(Enum):
    """How far a site trusts a member. Only an ACTIVE member may connect."""

    ACTIVE = auto()
    KEYLESS = auto()
    """The member is expected, but the site does not have its public identity yet."""
    RETIRED = auto()
    """The member has left, and what it has signed still counts."""
    REVOKED = auto()
    """Nothing that the member has signed counts."""

    @property
    def in_words(self) -> str:
        """The status as a clause about the member, for logs and refusals."""
        return _IN_WORDS[self]


_IN_WORDS = {
    MemberStatus.ACTIVE: "it is a member",
    MemberStatus.KEYLESS: "its public identity is not listed yet",
    MemberStatus.RETIRED: "it has retired, and only its contribution stays",
    MemberStatus.REVOKED: "it is listed under `revoked`",
}


@dataclass(frozen=True, slots=True)
class RosterEntry:
    """One entry of a roster."""

    name: str
    status: MemberStatus = MemberStatus.ACTIVE
    identity: PublicIdentity | None = None
    """None if the key is not known yet, and for the site itself, whose key is in its identity file."""
    address: str | None = None
    """Where the member listens; None for a member that dials this site."""
    only_relays: bool = False
    is_placed: bool = True
    """False for a member that the lead has retired: it is listed for its contribution, and has no place in the topology."""
    former_keys: tuple[PublicIdentity, ...] = ()
    """Lost keys of the member. They cannot connect, but the frames that they have signed still count."""
    only_tests: bool = False

    @property
    def trains(self) -> bool:
        """Whether it neither only relays nor only tests."""
        return not (self.only_relays or self.only_tests)


@dataclass(frozen=True, slots=True)
class Roster:
    """All `members` of the run of `site`, the site included, in the order that all nodes agree on: relays come last."""

    site: str
    members: tuple[RosterEntry, ...]
    withdrawals: tuple[str, ...] = ()
    """One token for each revocation whose contribution has to go, sorted: `NAME` for the file's own `revoked`, and
    `NAME/FINGERPRINT` for the lead's. A name can be both here and among the members, if it was admitted with a new key."""

    @property
    def peers(self) -> tuple[RosterEntry, ...]:
        """The members other than the site."""
        return tuple(member for member in self.members if member.name != self.site)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all members."""
        return tuple(member.name for member in self.members)

    @property
    def placed(self) -> tuple[str, ...]:
        """The names of the members that form the topology's graph."""
        return tuple(member.name for member in self.members if member.is_placed and member.trains)

    @property
    def refused(self) -> dict[str, MemberStatus]:
        """The status of each member that may not connect."""
        return {
            member.name: member.status for member in self.members if member.status is not MemberStatus.ACTIVE
        }

    @property
    def former_keys(self) -> dict[str, tuple[PublicIdentity, ...]]:
        """The former keys of each member that has any."""
        return {member.name: member.former_keys for member in self.members if member.former_keys}

    @property
    def withdrawn(self) -> tuple[str, ...]:
        """The name in each of the `withdrawals`."""
        return tuple(token.partition("/")[0] for token in self.withdrawals)

    def having(self, *statuses: MemberStatus) -> tuple[str, ...]:
        """The names of the members with one of these `statuses`."""
        return tuple(member.name for member in self.members if member.status in statuses)


@dataclass(frozen=True, slots=True)
class Departures:
    """The members that have left the run, according to the lead's list. Without a lead, it is empty."""

    withdrawals: tuple[str, ...] = ()
    """`NAME/FINGERPRINT` for each key that was revoked without `--keep`."""
    unplaced: tuple[str, ...] = ()
    """The retired members. They are peers for the sake of their contributions, but have no place in the topology."""
    former_keys: Mapping[str, tuple[PublicIdentity, ...]] = field(default_factory=dict)
    """For a name that was retired and admitted again, the keys that may have signed the contribution that was kept."""
    dormant: tuple[str, ...] = ()
    """The names under the site's own `revoked` that are no members now. They are refused again if they come back."""
