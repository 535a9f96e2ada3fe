"""The command `admit`: the lead signs the next list, with new members or their new addresses."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.signing import signing, warn_of_addresses
from p2pcodistill.consortium.members import MAX_MEMBERS, fingerprint
from p2pcodistill.consortium.request import MAX_REQUEST_CHARS, PREFIX, is_unfinished, parse_requests, terms_of
from p2pcodistill.core.files.encoding import decode
from p2pcodistill.errors import ConfigError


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
            if lead.revocations.applied_to(lead.former).has_revoked(member.identity):
                raise ConfigError(
                    f"the line of {member.name} is replayed: its key has been revoked. It needs a new one"
                )
            if known is not None and not (known.identity == member.identity and known.has_role_of(member)):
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
        warn_of_addresses(listed)
        lead.spread()


def escape_pieces(arguments: Sequence[str]) -> list[str]:
    """Keep argparse from taking a piece of a wrapped line for an option, by a space before its dash.

    A piece may spell any option. Only the line's signature tells where it ends, and where options may follow.
    """
    escaped, text = [], ""
    for argument in arguments:
        is_within = is_unfinished(text)
        escaped.append(f" {argument}" if is_within and argument.startswith("-") else argument)
        text += argument
        if os.path.isfile(argument):  # noqa: PTH113 - as in `_text_of`
            text = ""
        elif not is_unfinished(text):
            text = text[-len(PREFIX) :]  # the prefix may be wrapped, too
    return escaped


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
