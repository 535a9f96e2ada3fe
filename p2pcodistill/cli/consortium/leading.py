"""What the lead of a run does: `admit` and `revoke` members, `invite` again after an edit, and `hand-over`. Each signs the
next list."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pcodistill.cli.consortium.accept import tell
from p2pcodistill.cli.consortium.signed_commit import sign_new_commit
from p2pcodistill.cli.consortium.signing import signing
from p2pcodistill.config.site import run_folder_of
from p2pcodistill.consortium.handover import Handover
from p2pcodistill.consortium.members import MAX_MEMBERS, MemberList, fingerprint
from p2pcodistill.consortium.request import MAX_REQUEST_CHARS, PREFIX, parse_requests, terms_of
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.errors import ConfigError, RefusedError
from p2pcodistill.files.encoding import decode
from p2pcodistill.identity import Identity, PublicIdentity, tidy_key


def admit(options: argparse.Namespace) -> None:
    """The command. All lines are admitted, or none."""
    requests = parse_requests("".join(map(_text_of, options.lines)))
    with signing(options.file, options.key) as lead:
        members = {member.name: member for member in lead.former.members}
        for request in requests:
            member, known = request.member, members.get(request.member.name)
            if request.terms != terms_of(lead.run_file):
                raise ConfigError(
                    f"{member.name} has accepted another run, or other settings of this one: send it {lead.run_path} again"
                )
            if lead.former.has_revoked(member.identity):
                raise ConfigError(
                    f"the line of {member.name} is replayed: its key has been revoked. It needs a new one"
                )
            if known is not None and (known.identity, known.only_relays) != (
                member.identity,
                member.only_relays,
            ):
                raise ConfigError(
                    f"there is a member {member.name} already, with the key {fingerprint(known.identity)}: the new site has "
                    "to choose another name, or revoke that member first (with --keep, if its key was only lost)"
                )
            members[member.name] = member
        news = [member for member in members.values() if member not in lead.former.members]
        if not news:
            tell(
                f"Nothing has changed: {', '.join(request.member.name for request in requests)} had been admitted."
            )
            return
        if not any(member.address for member in members.values()):
            raise ConfigError("no member would have an address: first admit one that has, such as a relay")
        listed = lead.sign(members=tuple(members.values())).listed
        for member in news:
            tell(f"{'Moved' if lead.former.find(member.name) else 'Admitted'} {member}.")
            if any(member.name == one.name for one in lead.former.absent):
                tell(f"It takes over the contribution that was kept of {member.name}.")
        _warn_of_addresses(listed)
        lead.spread()


def revoke(options: argparse.Namespace) -> None:
    """The command. Without --keep, it also takes out the contribution of a name that was revoked with it."""
    with signing(options.file, options.key) as lead:
        former, names = lead.former, dict.fromkeys(options.names)
        for name in names:
            _require_revocable(former, name, keeps=options.keep)
        gone = [member for member in former.members if member.name in names]
        has_model = "global_model" in lead.run_file.settings
        kept = [member for member in gone if options.keep and has_model and not member.only_relays]
        unkept = [member for member in former.retired if member.name in names and not options.keep]
        if len(gone) == len(former.members):
            raise ConfigError("no member would be left: stop the nodes instead")
        run_file = lead.sign(
            members=tuple(member for member in former.members if member not in gone),
            revoked=(*former.revoked, *unkept, *(member for member in gone if member not in kept)),
            retired=(*(member for member in former.retired if member not in unkept), *kept),
        )
        for member in gone:
            tell(f"Revoked {member}. It keeps what it has received so far.")
        trained = list(dict.fromkeys(member.name for member in (*gone, *unkept) if not member.only_relays))
        for sentence in _consequences(run_file, trained, keeps=options.keep):
            tell(sentence)
        _warn_of_older_releases(former, run_file.listed)
        _warn_of_addresses(run_file.listed)
        lead.spread()


def _require_revocable(listed: MemberList, name: str, *, keeps: bool) -> None:
    if (member := listed.find(name)) is not None:
        if member.identity == listed.keys[-1]:
            raise ConfigError(
                f"the key of {name} signs the lists, so it cannot be revoked: first `p2pcodistill hand-over` to another "
                "member or key"
            )
    elif any(one.name == name for one in listed.retired):
        if keeps:
            raise ConfigError(
                f"{name} has been revoked with --keep already: leave that out to remove its contribution"
            )
    elif any(one.name == name for one in listed.revoked):
        raise ConfigError(f"{name} has been revoked already, and its contribution cannot be brought back")
    else:
        raise ConfigError(
            f"{name!r} is not a member: they are {', '.join(one.name for one in listed.members)}"
        )


def _consequences(run_file: RunFile, names: Sequence[str], *, keeps: bool) -> Iterator[str]:
    """What becomes of the models, now that these members, which trained, are revoked."""
    if not names:
        return
    who = ", ".join(names)
    if "global_model" not in run_file.settings:
        yield f"This run has no global model: the others stop learning from {who}, and keep what they have learnt so far."
    elif keeps:
        yield f"The global model keeps what has come from {who}, and nobody trains again."
        yield f"To take that out later: revoke {' '.join(names)} again, without --keep."
    else:
        yield (
            f"The others train again without {who}, so that the global model owes nothing to {who}. That takes as long as "
            "the run did. Sites that have finished have to start their nodes again: until then, their models still have "
            f"what came from {who}, as do all copies that were made of them."
        )


def invite(options: argparse.Namespace) -> None:
    """The command."""
    with signing(options.file, options.key, is_edited=True) as lead:
        agreed = lead.config and lead.config.consortium and lead.config.consortium.agreed
        if not sign_new_commit(lead):
            with contextlib.suppress(RefusedError):  # it has been edited
                lead.run_file.signed.verify(lead.run_file.run)
                tell(f"{lead.run_path} has not changed. Send it to the sites that you invite.")
                return
            lead.sign()
        number = lead.run_file.statement.serial
    if lead.config is None:
        tell(f"Signed list {number} in {lead.run_path}. Send it to all sites: each has to accept it again.")
    elif lead.run_file.listed.settings == agreed:
        tell(
            f"Signed list {number} in {lead.run_path}. The members get it from the node of {lead.config.name}."
        )
    else:
        tell(
            f"Signed {lead.run_path} with new settings. Send it to all sites: each has to accept it again, and restart its "
            "node."
        )
        if run_folder_of(lead.config, lead.path.parent).exists():
            tell(
                "A run folder keeps the task and training of its first start. If these have changed, change `run`, too."
            )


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
        listed = lead.sign(handovers=(*former.handovers, handover)).listed
        how = "" if public == heir.identity else ", whose file its commands need as --key"
        tell(
            f"After list {handover.number}, {heir.name} signs, with the key {fingerprint(public)}{how}. A site that has "
            f"this list takes no other from the key {fingerprint(lead.key.public)}."
        )
        _warn_of_older_releases(former, listed)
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


def _text_of(argument: str) -> str:
    """A line, or a piece of one that the shell has split; or the content of a file."""
    if PREFIX in argument or not os.path.isfile(argument):  # noqa: PTH113 - it takes names that are too long
        return argument
    max_bytes = 4 * MAX_MEMBERS * MAX_REQUEST_CHARS
    with Path(argument).open("rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ConfigError(f"{argument} is oversized: it should only hold the lines that `accept` printed")
    return decode(content, argument, error=ConfigError)


def _warn_of_addresses(listed: MemberList) -> None:
    """Say so if the sites cannot do without one member. Two sites need each other anyway."""
    reachable = [member.name for member in listed.members if member.address]
    others = [member.name for member in listed.members if not member.address and not member.only_relays]
    if len(reachable) == 1 and len(others) > 1:
        tell(
            f"Warning: only {reachable[0]} has an address. While its node is off, the other sites cannot reach each other. "
            "To avoid that, one of them accepts again with --address, or you admit a relay."
        )


def _warn_of_older_releases(former: MemberList, listed: MemberList) -> None:
    if (listed.retired or listed.handovers) and not (former.retired or former.handovers):
        tell(
            "A node of a release without `revoke --keep` and `hand-over` cannot follow this list or later ones, and says "
            "so. Update such nodes."
        )
