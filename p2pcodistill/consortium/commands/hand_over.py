"""The command `hand-over`: the lead lets another key or member sign from now on."""

from __future__ import annotations

import argparse
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.signing import signing
from p2pcodistill.consortium.handover import Handover
from p2pcodistill.consortium.members import fingerprint
from p2pcodistill.core.identity import Identity, PublicIdentity, tidy_key
from p2pcodistill.errors import ConfigError


def hand_over(options: argparse.Namespace) -> None:
    """The command."""
    if options.to is None and options.new_key is None:
        raise ConfigError(
            "say who signs from now on: --to with a member's name, --new-key with a key's file, or both"
        )
    with signing(options.file, options.key) as lead:
        former = lead.former
        heir = former.lead if options.to is None else former.find(options.to)
        if heir is None:
            raise ConfigError(
                f"{options.to!r} is not a member: they are {', '.join(one.name for one in former.members)}"
            )
        public, unsaved = (heir.identity, None) if options.new_key is None else _new_key(options.new_key)
        if public == lead.key.public:
            raise ConfigError(f"the key {fingerprint(public)} signs the lists already: name another one")
        if former.has_revoked(public):
            raise ConfigError(f"the key {fingerprint(public)} has been revoked: name another one")
        if unsaved is not None:
            unsaved.save(Path(options.new_key))
            tell(
                f"Wrote the secret key {options.new_key}. Keep it off the node, and keep a copy in a second place."
            )
        handover = Handover.sign(lead.run_file.run, lead.next_number, heir.name, lead.key, public)
        lead.sign(handovers=(*former.handovers, handover))
        how = "" if public == heir.identity else ", whose file its commands need as --key"
        tell(
            f"After list {handover.number}, {heir.name} signs, with the key {fingerprint(public)}{how}. A site that has "
            f"this list takes no other from the key {fingerprint(lead.key.public)}."
        )
        lead.spread()


def _new_key(argument: str) -> tuple[PublicIdentity, Identity | None]:
    """The key that a public identity or a file's path stands for, and its secret if that file has yet to be written."""
    if not argument:
        raise ConfigError("--new-key has an empty value: is a variable of your shell not set?")
    if tidy_key(argument).lower().startswith("p2p1-"):
        return PublicIdentity.parse(argument), None
    if Path(argument).exists():
        return Identity.load(Path(argument)).public, None
    identity = Identity.generate()
    return identity.public, identity
