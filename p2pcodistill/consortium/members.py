"""The list of a run's members. The lead signs it as a statement (`gossip.statements`), with a serial number."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.config.consortium import Address, Digest, PublicIdentityText
from p2pcodistill.config.departures import Departures
from p2pcodistill.config.site import NodeConfig, PeerConfig
from p2pcodistill.config.strict import SiteName, StrictModel, parse_model
from p2pcodistill.errors import AddressError, ConfigError, MalformedError
from p2pcodistill.identity import PublicIdentity
from p2pcodistill.transport.base import check_address

TOPIC = "members"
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

    @model_validator(mode="after")
    def _check(self) -> Self:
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

    def __str__(self) -> str:
        where = "only dials out" if self.address is None else f"at {self.address}"
        return f"{self.name} (key {fingerprint(self.identity)}, {where}{', only relays' * self.only_relays})"


class MemberList(StrictModel):
    """Who belongs to the run whose settings have the digest `settings`: the lead first, then the others in the order of
    their admission. The keys of the `revoked` are never admitted again."""

    format: Literal[1] = 1
    settings: Digest
    members: Annotated[tuple[Member, ...], Field(min_length=1, max_length=MAX_MEMBERS)]
    revoked: Annotated[tuple[Member, ...], Field(max_length=MAX_MEMBERS)] = ()

    @model_validator(mode="after")
    def _check(self) -> Self:
        names: set[str] = set()
        for member in self.members:
            # Names become those of files, and not every file system tells capitals apart.
            if member.name.lower() in names:
                raise ConfigError(f"the member {member.name!r} is listed twice")
            names.add(member.name.lower())
        owners: dict[bytes, Member] = {}
        for member in (*self.members, *self.revoked):
            for key in (member.identity.signing_key, member.identity.curve_key):
                if owners.setdefault(key, member) is not member:
                    raise ConfigError(f"{owners[key].name!r} and {member.name!r} have a key in common")
        return self

    @classmethod
    def decode(cls, body: bytes) -> MemberList:
        """The list in the body of a statement. Raises MalformedError."""
        try:
            return parse_model(cls, json.loads(body), source="it is no list of members")
        except (ValueError, RecursionError):
            raise MalformedError("it is no list of members") from None
        except ConfigError as error:
            raise MalformedError(str(error)) from None

    def encode(self) -> bytes:
        """What is signed."""
        return self.model_dump_json().encode()

    @property
    def lead(self) -> Member:
        """The member that signs the list."""
        return self.members[0]

    @property
    def training_names(self) -> tuple[str, ...]:
        """The members that train, in the order in which topologies place them."""
        return tuple(member.name for member in self.members if not member.only_relays)

    @property
    def digest(self) -> str:
        """Of who the members are, wherever they can be reached. This is what a site pins."""
        return short_digest([(one.name, one.public_identity, one.only_relays) for one in self.members])

    def find(self, name: str) -> Member | None:
        """The member of this name."""
        return next((member for member in self.members if member.name == name), None)

    def has_revoked(self, public: PublicIdentity) -> bool:
        """Whether one of these keys belonged to a member that was revoked."""
        return any(member.identity.has_key_of(public) for member in self.revoked)

    def without(self, others: MemberList) -> list[str]:
        """The names of the members that are not among `others`, or have another key there."""
        known = {(member.name, member.public_identity) for member in others.members}
        return [member.name for member in self.members if (member.name, member.public_identity) not in known]


def with_members(config: NodeConfig, listed: MemberList, *, is_waiting: bool) -> NodeConfig:
    """The site of `config` among these members.

    A site that `is_waiting`, because it is not admitted or nobody else is, dials all of them: any may have a newer list.
    """
    assert config.consortium is not None, "other sites list their peers themselves"
    withdrawals = tuple(f"{member.name}/{fingerprint(member.identity)}" for member in listed.revoked)
    config = config.with_departures(Departures(withdrawals))
    others = [member for member in listed.members if member.name != config.name]
    peers = tuple(
        PeerConfig(
            name=member.name,
            public_identity=member.public_identity,
            address=config.consortium.addresses.get(member.name, member.address),
            only_relays=member.only_relays,
        )
        for member in others
    )
    update: dict[str, object] = {
        "peers": peers,
        "revoked": tuple(name for name in config.revoked if any(peer.name == name for peer in peers)),
        "retired": tuple(name for name in config.retired if any(peer.name == name for peer in peers)),
        "members": () if is_waiting else listed.training_names,
        "relays": tuple(_reachable(peers)),
    }
    own = listed.find(config.name)
    if is_waiting or own is None:
        return config.model_copy(update=update | {"topology": "full"})
    needs_relays = own.address is None and not any(peer.only_relays for peer in peers)
    return config.model_copy(
        update=update | {"relays": tuple(_reachable(peers))[: MAX_RELAYS * needs_relays]}
    )


def _reachable(peers: Iterable[PeerConfig]) -> list[str]:
    return [peer.name for peer in peers if peer.address is not None]
