"""The command `members`: shows the run's members as this site knows them, or pins them."""

from __future__ import annotations

import argparse
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.members import fingerprint
from p2pcodistill.consortium.membership import (
    MembershipState,
)
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.core.runfolder import is_locked
from p2pcodistill.errors import ConfigError


def show_members(options: argparse.Namespace) -> None:
    """The command."""
    path: Path = options.file
    if options.unpin and isinstance(load_toml(path).get("consortium"), dict):
        set_key(path, "consortium.pinned", None)
    config, membership = MembershipState.of_file(path)
    listed = membership.listed
    if options.pin:
        if membership.awaited is not None:
            raise ConfigError(f"there are no members to pin yet: {config.name} {membership.awaited}")
        if membership.objection is not None:
            raise ConfigError(membership.objection)
        if (
            membership.statement != membership.run_file.statement
        ):  # the pinned list has to outlast the run folder
            RunFile(membership.run_file.settings, listed, membership.statement).write(membership.path)
        set_key(path, "consortium.pinned", listed.digest)
    handovers = listed.handovers
    print(
        f"run {config.run}, list {membership.statement.serial}, {'led' if handovers else 'signed'} by {listed.lead_name}"
    )
    for member in listed.members:
        print(f"  {member}")
    for member in listed.retired:
        print(f"  revoked, with its contribution kept: {member.name} (key {fingerprint(member.identity)})")
    for member in listed.revoked:
        print(f"  revoked: {member.name} (key {fingerprint(member.identity)})")
    for one, key in zip(handovers, listed.keys[1:], strict=True):
        print(f"  after list {one.number}, {one.lead} signs with the key {fingerprint(key)}")
    if config.last_day is not None:
        print(f"its last day is {config.last_day} (UTC)")
    if options.pin or (config.consortium and config.consortium.pinned):
        print(
            f"{config.name} has pinned these members: it follows revocations, but exchanges nothing with sites that go on "
            "to further members"
        )
    elif membership.awaited is not None and not membership.is_revoked:
        print(f"{config.name} {membership.awaited}")
    if membership.objection is not None:
        print(membership.objection)
    if (options.pin or options.unpin) and is_locked(run_folder_of(config, path.parent)):
        tell("Its node is running: restart it for this to take effect.")
