"""What the lead of a run does: `admit` and `revoke` members, and `invite` again after an edit. Each signs the next list."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pcodistill.cli.accept import tell
from p2pcodistill.config.consortium import ConsortiumConfig
from p2pcodistill.config.site import NodeConfig, identity_file_of, run_folder_of
from p2pcodistill.config.strict import load_toml, parse_model
from p2pcodistill.consortium.members import MAX_MEMBERS, Member, MemberList, fingerprint
from p2pcodistill.consortium.request import MAX_REQUEST_CHARS, PREFIX, parse_requests, terms_of
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.consortium.standing import (
    Standing,
    newest_number,
    require_fit,
    require_lead,
    require_own_part,
)
from p2pcodistill.errors import ConfigError, UserError
from p2pcodistill.files.encoding import decode
from p2pcodistill.identity import Identity
from p2pcodistill.node.members import deliver
from p2pcodistill.node.plan import SitePlan
from p2pcodistill.runfolder import is_locked


def admit(options: argparse.Namespace) -> None:
    """The command. All lines are admitted, or none."""
    requests = parse_requests("".join(map(_text_of, options.lines)))
    with _leading(options.file) as (config, standing):
        members = {member.name: member for member in standing.listed.members}
        for request in requests:
            member, known = request.member, members.get(request.member.name)
            if request.terms != terms_of(standing.run_file):
                raise ConfigError(
                    f"{member.name} has accepted another run, or other settings of this one: send it {standing.path} again"
                )
            if standing.listed.has_revoked(member.identity):
                raise ConfigError(
                    f"the line of {member.name} is replayed: its key has been revoked. It needs a new one"
                )
            if known is not None and (known.identity, known.only_relays) != (
                member.identity,
                member.only_relays,
            ):
                raise ConfigError(
                    f"there is a member {member.name} already, with the key {fingerprint(known.identity)}: the new site has "
                    "to choose another name, or revoke that member first"
                )
            members[member.name] = member
        news = [member for member in members.values() if member not in standing.listed.members]
        if not news:
            tell(
                f"Nothing has changed: {', '.join(request.member.name for request in requests)} had been admitted."
            )
            return
        if not any(member.address for member in members.values()):
            raise ConfigError("no member would have an address: first admit one that has, such as a relay")
        former = _sign(standing, tuple(members.values()), standing.listed.revoked)
        for member in news:
            tell(f"{'Moved' if former.find(member.name) else 'Admitted'} {member}.")
        _warn_of_addresses(standing.listed)
        _spread(config, standing, former, options.file)


def revoke(options: argparse.Namespace) -> None:
    """The command."""
    with _leading(options.file) as (config, standing):
        listed = standing.listed
        for name in options.names:
            if name == listed.lead.name:
                raise ConfigError(f"{name} is the lead, which cannot be revoked: stop its node instead")
            if listed.find(name) is None:
                raise ConfigError(
                    f"{name!r} is not a member: they are {', '.join(one.name for one in listed.members)}"
                )
        gone = [member for member in listed.members if member.name in options.names]
        former = _sign(standing, [one for one in listed.members if one not in gone], (*listed.revoked, *gone))
        for member in gone:
            tell(f"Revoked {member}. It keeps what it has received so far.")
        _warn_of_addresses(standing.listed)
        _spread(config, standing, former, options.file)


def invite(options: argparse.Namespace) -> None:
    """The command."""
    path: Path = options.file
    table = load_toml(path)
    if not isinstance(table.get("consortium"), dict):
        raise ConfigError(f"{path} has no [consortium]: give the lead's own file, which `new --lead` wrote")
    consortium = parse_model(ConsortiumConfig, table["consortium"], source=f"{path}, [consortium]")
    run_path = path.parent / consortium.run_file
    edited = RunFile.read(run_path, may_be_edited=True)
    require_lead(edited, consortium, run_path)
    table = merge_settings(
        edited.settings, table, base_folder=path.parent, source=str(path), run_source=str(run_path)
    )
    config = parse_model(NodeConfig, table, source=str(path))
    identity = Identity.load(identity_file_of(config, path.parent))
    if identity.public != edited.listed.lead.identity:
        raise ConfigError(f"only the lead, {edited.listed.lead.name}, can sign {run_path}")
    require_own_part(config, edited)
    require_fit(edited.settings, edited.listed)
    number = edited.statement.serial
    if (known := newest_number(config, path.parent, edited)) > number:
        raise ConfigError(
            f"{run_path} is an old copy: it has list {number}, and there is a list {known}. Edit the newest one"
        )
    if RunFile.sign(edited.settings, edited.listed, number, identity) == edited:
        tell(f"{run_path} has not changed. Send it to the sites that you invite.")
        return
    RunFile.sign(edited.settings, edited.listed, number + 1, identity).write(run_path)
    set_key(path, "consortium.agreed", edited.listed.settings)
    if edited.listed.settings == consortium.agreed:
        tell(f"Signed list {number + 1} in {run_path}. The members get it from the node of {config.name}.")
        return
    tell(
        f"Signed {run_path} with new settings. Send it to all sites: each has to accept it again, and restart its node."
    )
    if run_folder_of(config, path.parent).exists():
        tell(
            "A run folder keeps the task and training of its first start. If these have changed, change `run`, too."
        )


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


@contextlib.contextmanager
def _leading(path: Path) -> Iterator[tuple[NodeConfig, Standing]]:
    """The site of this file, which has to be the lead. Two commands at once would sign different lists of one number."""
    load_toml(path)
    with path.open("rb") as lock:
        with contextlib.suppress(OSError):  # not every file system has locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        config, standing = Standing.of_file(path)
        if not standing.is_lead:
            raise ConfigError(f"only the lead, {standing.listed.lead.name}, can change the members")
        if config.consortium and config.consortium.pinned:
            raise ConfigError(f"the members are pinned: `p2pcodistill members {path} --unpin` allows changes")
        yield config, standing


def _sign(standing: Standing, members: Sequence[Member], revoked: Sequence[Member]) -> MemberList:
    """Sign the next list and write it into the run's file. Returns the one before it."""
    former, settings = standing.listed, standing.run_file.settings
    listed = former.model_copy(update={"members": tuple(members), "revoked": tuple(revoked)})
    run_file = RunFile.sign(settings, listed, standing.statement.serial + 1, standing.identity)
    require_fit(settings, run_file.listed)
    run_file.write(standing.path)
    standing.adopt(run_file.statement)
    return former


def _warn_of_addresses(listed: MemberList) -> None:
    """Say so if the sites cannot do without one member. Two sites need each other anyway."""
    reachable = [member.name for member in listed.members if member.address]
    others = [member.name for member in listed.members if not member.address and not member.only_relays]
    if len(reachable) == 1 and len(others) > 1:
        tell(
            f"Warning: only {reachable[0]} has an address. While its node is off, the other sites cannot reach each other. "
            "To avoid that, one of them accepts again with --address, or you admit a relay."
        )


def _spread(config: NodeConfig, standing: Standing, former: MemberList, path: Path) -> None:
    """See to it that the new list reaches the members, or say how it will."""
    what = f"list {standing.statement.serial}"
    if is_locked(run_folder_of(config, path.parent)):
        tell(f"The node of {config.name} is running, and passes {what} on to the members that are connected.")
        return
    # New members cannot pass it on: the others do not know their keys yet.
    wanted = [member.name for member in standing.listed.members[1:] if former.find(member.name)]
    if not wanted:
        tell(f"The members get {what} when this site's node runs: p2pcodistill node {path}")
        return
    try:
        config = standing.among_members(config)
        told = asyncio.run(deliver(standing, config, SitePlan(config, base_folder=path.parent), wanted))
    except UserError as error:  # the list is signed all the same
        tell(f"The members cannot be called: {error}")
        told = []
    if told:
        tell(f"Sent {what} to {', '.join(told)}. The others get it from there.")
    else:
        tell(
            f"No member could be reached, so none has {what} yet. Start this site's node, or send {standing.path} to one of "
            f"{', '.join(wanted)}, to accept it there."
        )
