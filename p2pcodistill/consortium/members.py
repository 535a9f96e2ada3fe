"""The list of a run's members. The lead signs it with a serial number: see `signed_list`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from typing import Annotated, Any, Literal, Self

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.config import Address, Digest
from p2pcodistill.consortium.handover import MAX_HANDOVERS, Handover, check_chain
from p2pcodistill.core.config.roster import Departures
from p2pcodistill.core.config.site import PeerConfig, PublicIdentityText
from p2pcodistill.core.config.strict import SiteName, StrictModel, parse_model
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.transport.base import check_address
from p2pcodistill.errors import AddressError, ConfigError, MalformedError
from p2pcodistill.federated.global_model.config import RollbackConfig

NEWER = "install_a_newer_p2pcodistill_to_read_this"
"""The key that gives the format of a list: 2 with retired members or handovers, 3 after a rollback, and 4 with a member
that only tests. Releases that only know the first format name the first key that they do not know, and so tell their user
what to do."""
ONLY_TESTS = "only tests"
"""Stands in the place of `only_relays` in a request and in the digest of the members."""
MAX_MEMBERS = 256
MAX_RELAYS = 2
"""A site that only dials out connects to this many members that can be reached, besides its neighbours."""


def short_digest(value: object) -> str:
    """128 bits of the SHA-256 of `value` as JSON with sorted keys, in hexadecimal."""
    return hashlib.sha256(json.dumps(value, default=str, sort_keys=True).encode()).hexdigest()[:32]


def fingerprint(public: PublicIdentity) -> str:
    """What two people compare over the phone to know that they mean the same key."""
    return hashlib.sha256(public.signing_key + public.curve_key).digest()[:10].hex("-", 2)


class Member(StrictModel):
    """One entry of the list. Without an `address`, the member only dials out."""

    name: SiteName
    public_identity: PublicIdentityText
    address: Address | None = None
    only_relays: bool = False
    only_tests: bool = False

    @model_serializer(mode="wrap")
    def _as_earlier_releases_sign_it(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {key: value for key, value in dump(self).items() if key != "only_tests" or value}

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.only_relays and self.only_tests:
            raise ConfigError(f"{self.name} has both only_tests and only_relays: remove one")
        if self.address is None and self.only_relays:
            raise ConfigError(f"{self.name} only relays, so the others have to reach it: give it an address")
        try:
            if self.address is not None:
                check_address(self.address, listen=False)
        except AddressError as error:
            raise ConfigError(f"the address of {self.name}: {error}") from None
        return self

    @property
    def identity(self) -> PublicIdentity:
        """The parsed public identity."""
        return PublicIdentity.parse(self.public_identity)

    @property
    def trains(self) -> bool:
        """Whether it neither only relays nor only tests."""
        return not (self.only_relays or self.only_tests)

    def has_role_of(self, other: Member | NodeConfig) -> bool:
        """Whether both train, only relay, or only test."""
        return (self.only_relays, self.only_tests) == (other.only_relays, other.only_tests)

    @property
    def entry(self) -> tuple[str, str, bool | str]:
        """Who the member is, wherever it can be reached."""
        return self.name, self.public_identity, ONLY_TESTS if self.only_tests else self.only_relays

    def __str__(self) -> str:
        where = "only dials out" if self.address is None else f"at {self.address}"
        role = ", only relays" if self.only_relays else ", only tests" if self.only_tests else ""
        return f"{self.name} (key {fingerprint(self.identity)}, {where}{role})"


def format_mark(table: dict[str, Any]) -> dict[str, int]:
    """What has to come first in the `table` of a list's entries: nothing, if the first format can express them."""
    if any(one.get("only_tests") for key in ("members", "revoked") for one in table.get(key, ())):
        return {NEWER: 4}
    if table.get("start"):
        return {NEWER: 3}
    return {NEWER: 2} if table.get("retired") or table.get("handovers") else {}


def unmarked(table: dict[str, Any], *, source: str) -> dict[str, Any]:
    """`table` without its `format_mark`. Raises ConfigError, which names `source`, if it is of a format yet to come."""
    if table.get(NEWER, 2) not in (2, 3, 4):
        raise ConfigError(f"{source} was written by a newer release of p2pcodistill: install that here, too")
    return {key: value for key, value in table.items() if key != NEWER}


class MemberList(StrictModel):
    """Who belongs to the run whose settings have the digest `settings`, in the order of their admission.

    The keys of the `revoked` and the `retired` are never admitted again. What the retired have contributed stays in the
    global model. The first member leads, unless there are `handovers`.
    """

    format: Literal[1] = 1
    settings: Digest
    members: Annotated[tuple[Member, ...], Field(min_length=1, max_length=MAX_MEMBERS)]
    revoked: Annotated[tuple[Member, ...], Field(max_length=MAX_MEMBERS)] = ()
    retired: Annotated[tuple[Member, ...], Field(max_length=MAX_MEMBERS)] = ()
    handovers: Annotated[tuple[Handover, ...], Field(max_length=MAX_HANDOVERS)] = ()
    start: RollbackConfig | None = None
    """The last rollback. It is here, and not among the settings, so that it reaches all members by itself."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        names: dict[str, Member] = {}
        for member in self.members:
            # Names become those of files, and not every file system tells capitals apart.
            if names.setdefault(member.name.lower(), member) is not member:
                raise ConfigError(f"the member {member.name!r} is listed twice")
        for member in self.retired:
            heir = names.setdefault(member.name.lower(), member)
            if heir.name != member.name or not heir.trains:
                raise ConfigError(
                    f"the contribution of {member.name!r} is kept, so only a site that trains can take its name, spelt "
                    "the same way"
                )
        owners: dict[bytes, Member] = {}
        for member in self._everybody:
            for key in (member.identity.signing_key, member.identity.curve_key):
                if owners.setdefault(key, member) is not member:
                    raise ConfigError(f"{owners[key].name!r} and {member.name!r} have a key in common")
        check_chain(self.handovers)
        if all(member.name != self.lead_name for member in self._everybody):
            raise ConfigError(f"the lead, {self.lead_name!r}, has never been a member")
        return self

    @classmethod
    def decode(cls, body: bytes) -> MemberList:
        """The list in the body of a statement. Raises MalformedError."""
        try:
            if not isinstance(table := json.loads(body), dict):
                raise ValueError("not a table")
            return parse_model(cls, unmarked(table, source="it"), source="it is no list of members")
        except ValueError, RecursionError:
            raise MalformedError("it is no list of members") from None
        except ConfigError as error:
            raise MalformedError(str(error)) from None

    def encode(self) -> bytes:
        """What is signed."""
        table = self.model_dump(mode="json", exclude={"format"} if self.start else {"format", "start"})
        if mark := format_mark(table):
            return json.dumps(mark | table, separators=(",", ":")).encode()
        return self.model_dump_json(exclude={"retired", "handovers", "start"}).encode()

    @property
    def _everybody(self) -> tuple[Member, ...]:
        return (*self.members, *reversed(self.retired), *reversed(self.revoked))

    @property
    def lead_name(self) -> str:
        """Who signs the next list."""
        return self.handovers[-1].lead if self.handovers else self.members[0].name

    @property
    def lead(self) -> Member:
        """The site of the lead. With a key that is kept apart, that may be one which has been revoked."""
        return next(member for member in self._everybody if member.name == self.lead_name)

    @property
    def keys(self) -> tuple[PublicIdentity, ...]:
        """The keys that have had the right to sign, from the run's first one to that which signs the next list."""
        first = self.handovers[0].by if self.handovers else self.members[0].public_identity
        return tuple(map(PublicIdentity.parse, (first, *(one.to for one in self.handovers))))

    @property
    def absent(self) -> tuple[Member, ...]:
        """The retired members whose names nobody has taken again, each with its last key."""
        return tuple({one.name: one for one in self.retired if self.find(one.name) is None}.values())

    @property
    def former_names(self) -> list[str]:
        """The names of the revoked and the retired that nobody has taken again."""
        return sorted({one.name for one in (*self.revoked, *self.retired) if self.find(one.name) is None})

    @property
    def training_names(self) -> tuple[str, ...]:
        """The members that train, in the order in which topologies place them."""
        return tuple(member.name for member in self.members if member.trains)

    @property
    def testing_names(self) -> list[str]:
        """The present and former members that only test, unless a member of that name has ever trained."""
        trained = {one.name for one in self._everybody if one.trains}
        return sorted({one.name for one in self._everybody if one.only_tests} - trained)

    @property
    def digest(self) -> str:
        """Of who the members are, wherever they can be reached. This is what a site pins."""
        return short_digest([member.entry for member in self.members])

    @property
    def withdrawn(self) -> list[str]:
        """A name for each revocation after which the model must owe that member nothing."""
        return [member.name for member in self.revoked if member.trains]

    def find(self, name: str) -> Member | None:
        """The member of this name."""
        return next((member for member in self.members if member.name == name), None)

    def has_revoked(self, public: PublicIdentity) -> bool:
        """Whether one of these keys belonged to a member that was revoked, with its contribution or without."""
        return any(member.identity.has_key_of(public) for member in (*self.revoked, *self.retired))

    def revocations_since(self, former: MemberList) -> dict[str, bool]:
        """The names that have lost their place or their contribution since `former`, and whether the contribution stays."""
        withdrawn = [member.name for member in self.revoked if member not in former.revoked]
        kept = {member.name for member in self.retired}
        return {name: name in kept for name in former.without(self)} | dict.fromkeys(withdrawn, False)

    def without(self, others: MemberList) -> list[str]:
        """The names of the members that are not among `others`, or have another key there."""
        known = {(member.name, member.public_identity) for member in others.members}
        return [member.name for member in self.members if (member.name, member.public_identity) not in known]


def with_members(config: NodeConfig, listed: MemberList, *, is_waiting: bool) -> NodeConfig:
    """The site of `config` among these members. In a global model, retired ones are its peers too.

    A site that `is_waiting`, because it is not admitted or nobody else is, dials all of them: any may have a newer list.
    """
    assert config.consortium is not None, "other sites list their peers themselves"
    absent = [one for one in listed.absent if config.global_model is not None and one.name != config.name]
    peers = tuple(
        PeerConfig(
            name=member.name,
            public_identity=member.public_identity,
            address=config.consortium.addresses.get(member.name, member.address),
            only_relays=member.only_relays,
            only_tests=member.only_tests,
        )
        for member in listed.members
        if member.name != config.name
    ) + tuple(PeerConfig(name=member.name, public_identity=member.public_identity) for member in absent)
    names, unplaced = [peer.name for peer in peers], tuple(member.name for member in absent)
    retired = {*config.retired} - {*config.departures.unplaced} | {*unplaced}
    revoked = dict.fromkeys((*config.revoked, *config.departures.dormant))
    update: dict[str, object] = {
        "peers": peers,
        "revoked": tuple(name for name in revoked if name in names),
        "retired": tuple(name for name in names if name in retired and name not in revoked),
        "members": () if is_waiting else (*listed.training_names, *unplaced),
        "relays": _reachable(peers),
    }
    if config.global_model is not None and listed.start is not None:
        update["global_model"] = config.global_model.model_copy(update=dict(listed.start))
    former = {
        name: tuple(one.identity for one in listed.retired if one.name == name)
        for name in (config.name, *names)
    }
    departures = Departures(
        withdrawals=tuple(f"{one.name}/{fingerprint(one.identity)}" for one in listed.revoked if one.trains),
        unplaced=unplaced,
        former_keys={name: keys for name, keys in former.items() if keys},
        dormant=tuple(name for name in revoked if name not in names),
    )
    own = listed.find(config.name)
    if is_waiting or own is None:
        update["topology"] = "full"
    elif own.address is None and not any(peer.only_relays for peer in peers):
        update["relays"] = _reachable(peer for peer in peers if not peer.only_tests)[:MAX_RELAYS]
    else:
        update["relays"] = ()
    return config.with_departures(departures).model_copy(update=update)


def _reachable(peers: Iterable[PeerConfig]) -> tuple[str, ...]:
    return tuple(peer.name for peer in peers if peer.address is not None)
