"""The command `revoke`: the lead signs the next list, without some members."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence

from p2pcodistill.cli.consortium.list_warnings import warn_of_addresses, warn_of_older_releases
from p2pcodistill.cli.consortium.signing import signing
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.errors import ConfigError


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
        warn_of_older_releases(former, run_file.listed)
        warn_of_addresses(run_file.listed)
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
