"""The command `revoke`: the lead signs the next list, without some members."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.rollback import WayBack
from p2pcodistill.consortium.commands.signing import Signing, signing, warn_of_addresses
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import RollbackConfig


def revoke(options: argparse.Namespace) -> None:
    """The command. Without --keep, it also takes out the contribution of a name that was revoked with it."""
    with signing(options.file, options.key) as lead:
        former, names = lead.former, dict.fromkeys(options.names)
        for name in names:
            _require_revocable(former, name, keeps=options.keep)
        gone = [member for member in former.members if member.name in names]
        has_model = "global_model" in lead.run_file.settings and "study" not in lead.run_file.settings
        kept = [member for member in gone if options.keep and has_model and member.trains]
        unkept = [member for member in former.retired if member.name in names and not options.keep]
        if len(gone) == len(former.members):
            raise ConfigError("no member would be left: stop the nodes instead")
        trained = [member.name for member in (*gone, *unkept) if member.trains]
        start = former.start
        if has_model and trained and not options.keep:
            start = _way_back(options, lead, trained)
        elif options.checkpoint is not None:
            raise ConfigError("this revocation takes nothing out of a global model: leave out --from")
        elif options.dry_run:
            tell("This revocation abandons no training.")
        if options.dry_run:
            tell("Nothing has been signed.")
            return
        run_file = lead.sign(
            start=start,
            members=tuple(member for member in former.members if member not in gone),
            revoked=(*former.revoked, *unkept, *(member for member in gone if member not in kept)),
            retired=(*(member for member in former.retired if member not in unkept), *kept),
        )
        for member in gone:
            tell(f"Revoked {member}. It keeps what it has received so far.")
        for sentence in _consequences(run_file, [*dict.fromkeys(trained)], keeps=options.keep):
            tell(sentence)
        warn_of_addresses(run_file.listed)
        lead.spread()


def _way_back(options: argparse.Namespace, lead: Signing, names: Sequence[str]) -> RollbackConfig | None:
    """The rollback that takes out the work of these members. This says what it costs, and asks a user at a terminal."""
    present = lead.former.start or RollbackConfig()
    way = WayBack(lead.run_folder, present, [*lead.revocations.applied_to(lead.former).withdrawn, *names])
    digest = way.last_clean() if options.checkpoint is None else way.named(options.checkpoint)
    if digest is None and options.checkpoint is None:
        tell(
            f"No checkpoint here is without {', '.join(dict.fromkeys(names))}. If a member has one, give it as --from, "
            "here or later to `continue`."
        )
    tell(way.cost(digest))
    if (giver := lead.run_file.settings["global_model"].get("initial_weights_from")) in names:
        tell(
            f"The initial weights of {named(giver)} stay the run's start. To be rid of them, begin a run with another name."
        )
    if options.dry_run:
        return None
    if not options.yes and sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty():
        tell("A revocation cannot be undone. With --keep, no training is abandoned. Revoke? [y/N]")
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise ConfigError("nobody is revoked")
    way.choose(digest)
    if digest is None and present.checkpoint is None:  # members begin again by themselves
        return lead.former.start
    return present.model_copy(update={"rollback": present.rollback + 1, "checkpoint": digest})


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
    if "study" in run_file.settings:
        yield f"Complete runs keep what has come from {who}. Open runs with {who} become incomplete: repeat them."
    elif "global_model" not in run_file.settings:
        yield f"This run has no global model: the others stop learning from {who}, and keep what they have learnt so far."
    elif keeps:
        yield f"The global model keeps what has come from {who}, and nobody trains again."
        yield f"To take that out later: revoke {' '.join(names)} again, without --keep."
    else:
        yield (
            f"The others train again without {who}, so that the global model owes nothing to {who}. Sites that have "
            "finished have to start their nodes again: until then, their models still have "
            f"what came from {who}, as do all copies that were made of them."
        )
        yield "Nothing is deleted. To erase that work, each site later runs: p2pcodistill checkpoints RUN --erase revoked"
