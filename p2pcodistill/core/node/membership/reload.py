"""Reloads a site's configuration file while its node is running: decides which changes take effect at once, and which
need a restart.

Two kinds of changes take effect at once: which members this site trusts (`revoked`, `retired`, peers that are no longer
listed, public identities that are added or replaced), and the addresses of peers. All other keys need a restart, because
they define the run, or configure components that are already running.

Where the members share one model, `revoked` and `retired` also decide which peers the site connects to and must agree
with. So after these keys have taken effect, the node restarts by itself.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import CoreConfig, PeerConfig
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.transport.base import check_address

_AT_ONCE = ("public_identity", "address")


@dataclass(frozen=True)
class Reload[ConfigT: CoreConfig]:
    """The result of reloading the file: `config` is now in force, `changed` describes what is new in it, and
    `needs_restart` lists the keys whose changes are ignored.

    Apply it in this order: stop trusting the `refused` and the `replaced`, adopt the new `identities`, then trust the
    `restored`. A member may be in several of them.
    """

    config: ConfigT
    refused: dict[str, MemberStatus]
    """The members that have another status now, other than ACTIVE."""
    replaced: tuple[str, ...]
    """The members that stay ACTIVE, with another key. What the old key has signed is void."""
    identities: dict[str, PublicIdentity]
    restored: tuple[str, ...]
    addresses: dict[str, str | None]
    """The new addresses of peers that have moved; None for those that now dial this site."""
    changed: tuple[str, ...]
    needs_restart: tuple[str, ...]

    @property
    def restarts(self) -> bool:
        """Whether the node has to restart by itself, with `config`."""
        return not self.config.restarting_keys.isdisjoint(self.changed)


def compare[ConfigT: CoreConfig](old: ConfigT, new: ConfigT) -> Reload[ConfigT]:
    """Compare `old`, the configuration in force, with `new`. Raises ConfigError or AddressError if `new` is not valid."""
    _ = new.ordered_members
    listed = {peer.name: peer for peer in new.peers}
    peers = tuple(_take_over(peer, listed.get(peer.name), new) for peer in old.peers)
    # A peer that is no longer listed is out: its place in the run remains, but nobody may take it.
    revoked = tuple(peer.name for peer in peers if peer.name in new.revoked or peer.name not in listed)
    retired = tuple(peer.name for peer in peers if peer.name in new.retired)
    config = old.model_copy(update={"peers": peers, "revoked": revoked, "retired": retired})
    config = config.with_departures(replace(old.departures, dormant=new.departures.dormant))
    before = {member.name: member for member in old.roster.peers}
    changes = [(before[member.name], member) for member in config.roster.peers]
    addresses = {now.name: now.address for was, now in changes if now.address != was.address}
    for address in addresses.values():
        if address is not None:
            check_address(address, listen=False)
    rekeyed = {now.name: now.identity for was, now in changes if now.identity != was.identity}
    statuses = {now.name: now.status for was, now in changes if now.status is not was.status}
    replaced = tuple(
        name for name in rekeyed if before[name].status is MemberStatus.ACTIVE and name not in statuses
    )
    others = [key for key in type(old).model_fields if key not in ("peers", "revoked", "retired")]
    ignored = [key for name in others for key in _changed_keys(name, getattr(old, name), getattr(new, name))]
    if {peer.name: peer for peer in peers} != listed:
        removed = [peer.name for peer in old.peers if peer.name not in listed]
        ignored.append(f"peers (list {', '.join(removed)} under `revoked` instead)" if removed else "peers")
    changed = [key for key in ("revoked", "retired") if set(getattr(config, key)) != set(getattr(old, key))]
    changed += [f"public identity of {name}" for name in rekeyed]
    changed += [f"address of {name}" for name in addresses]
    return Reload(
        config,
        refused={name: status for name, status in statuses.items() if status is not MemberStatus.ACTIVE},
        replaced=replaced,
        identities={name: identity for name, identity in rekeyed.items() if identity is not None},
        restored=(*(name for name, status in statuses.items() if status is MemberStatus.ACTIVE), *replaced),
        addresses=addresses,
        changed=tuple(changed),
        needs_restart=tuple(ignored),
    )


def _changed_keys(name: str, old: object, new: object) -> list[str]:
    """The key `name` if its value has changed; of a table, each of its keys that has."""
    if type(old) is not type(new) or not isinstance(old, StrictModel):
        return [name] if old != new else []
    keys = type(old).model_fields
    return [
        found
        for key in keys
        for found in _changed_keys(f"{name}.{key}", getattr(old, key), getattr(new, key))
    ]


def _take_over(peer: PeerConfig, listed: PeerConfig | None, new: CoreConfig) -> PeerConfig:
    """`peer` with those changes from `listed`, its entry in the `new` file, that take effect at once.

    A key that goes to `former_keys` waits for the restart: replacing it now would void what it has signed."""
    if listed is None or peer.public_identity in new.former_keys.get(peer.name, ()):
        return peer
    return peer.model_copy(update={key: getattr(listed, key) for key in _AT_ONCE})
