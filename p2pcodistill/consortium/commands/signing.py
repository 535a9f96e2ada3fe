"""What the lead's commands have in common: the newest run's file, the key that signs the next, and its way to the members.

A command is given either the file of a site, or the run's file alone with a key, on a machine that has no node.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.config import consortium_in
from p2pcodistill.consortium.members import MemberList, fingerprint
from p2pcodistill.consortium.membership import (
    MembershipState,
    require_fit,
    require_lead,
    require_newest,
    require_own_part,
)
from p2pcodistill.consortium.revocations import Revocations
from p2pcodistill.consortium.run_file import RunFile, is_run_file
from p2pcodistill.consortium.service import deliver
from p2pcodistill.consortium.settings import check_settings, merge_settings
from p2pcodistill.consortium.site_file import node_command, set_key
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.runfolder import is_locked
from p2pcodistill.errors import ConfigError, RefusedError, UserError


class Signing:
    """The lead at work on the file at `path`. `key_path` has the key that signs; None: it is the site's own.

    With `is_edited`, the run's file counts as it is, although its signature may no longer fit. Raises UserError unless it
    is the turn of that key.
    """

    def __init__(self, path: Path, key_path: Path | None, *, is_edited: bool = False) -> None:
        self.path = self.run_path = path
        self._table = table = load_toml(path)
        self.config: NodeConfig | None = None
        """That of the site, still without peers; None if only the run's file is given."""
        if is_run_file(table):
            self.run_file = RunFile.read(path, may_be_edited=is_edited)
            """The newest settings and list."""
            self.revocations = Revocations.read(path, self.run_file.listed.keys[0])
            """Those that are known here, which the newest list may lack."""
        elif is_edited:
            self.run_file, self.revocations = self._read_edited()
        else:
            self.config, membership = MembershipState.of_file(path)
            self.run_path, self.revocations = membership.path, membership.revocations
            newest = membership.newest
            self.run_file = RunFile(membership.run_file.settings, newest.listed, newest.statement)
            if newest.listed.settings != membership.run_file.listed.settings:
                raise ConfigError(str(membership.objection))
        self.former = self.run_file.listed
        """The list before this command."""
        self.key = self._load_key(key_path)

    def _read_edited(self) -> tuple[RunFile, Revocations]:
        if (consortium := consortium_in(self._table, self.path)) is None:
            raise ConfigError(
                f"{self.path} has no [consortium]: give the lead's own file, which `new --lead` wrote"
            )
        self.run_path = self.path.parent / consortium.run_file
        edited = RunFile.read(self.run_path, may_be_edited=True)
        require_lead(edited, consortium, self.run_path)
        self.config = self._config_with(edited.settings)
        return edited, require_newest(
            self.config, self.path.parent, edited, self.run_path, may_be_edited=True
        )

    def _config_with(self, settings: Mapping[str, Any]) -> NodeConfig:
        source = str(self.path)
        table = merge_settings(
            settings, self._table, base_folder=self.path.parent, source=source, run_source=str(self.run_path)
        )
        return parse_model(NodeConfig, table, source=source)

    def _load_key(self, path: Path | None) -> Identity:
        listed, wanted = self.former, self.former.keys[-1]
        if path is not None and not path.exists():
            raise ConfigError(f"no such file: {path}. It has to hold the lead's key {fingerprint(wanted)}")
        own = None if self.config is None else identity_file_of(self.config, self.path.parent)
        if (found := path or own) is not None and (key := Identity.load(found)).public == wanted:
            return key
        only = f"only the lead, {listed.lead_name}, can sign, with the key {fingerprint(wanted)}"
        if path is not None:
            raise ConfigError(f"{only}, but {path} holds {fingerprint(key.public)}")
        is_apart = all(member.identity != wanted for member in listed.members)
        raise ConfigError(f"{only}: give its file as --key" if is_apart or own is None else only)

    @property
    def run_folder(self) -> Path | None:
        """That of the site; None if only the run's file is given."""
        return None if self.config is None else run_folder_of(self.config, self.path.parent)

    @property
    def next_number(self) -> int:
        """The number of the list that `sign` makes."""
        return self.run_file.statement.serial + 1

    def sign(self, *, settings: Mapping[str, Any] | None = None, **entries: object) -> RunFile:
        """Sign the next list and write the run's file, to which the site (if any) agrees.

        Args:
            settings: the run's settings from now on; None: they stay.
            entries: the fields of `MemberList` that change.

        Returns:
            The new run's file.

        Raises:
            UserError: if settings, members and the site's own file do not fit together. Then nothing is written.
        """
        settings = self.run_file.settings if settings is None else settings
        check_settings(settings, source=str(self.run_path))
        listed = self.run_file.listed.model_copy(update=entries)
        try:
            self.revocations.require_unrevoked(listed.keys[-1:])
        except RefusedError as error:
            raise ConfigError(f"the next list is not signed, since {error}") from None
        listed = self.revocations.applied_to(listed)
        run_file = RunFile.sign(settings, listed, self.next_number, self.key)
        require_fit(settings, run_file.listed)
        if self.config is not None:
            self.config = config = self._config_with(settings)
            require_own_part(config, run_file)
            if config.consortium and config.consortium.pinned not in (None, run_file.listed.digest):
                raise ConfigError(
                    f"the members are pinned: `p2pcodistill members {shlex.quote(str(self.path))} --unpin` allows changes"
                )
        run_file.write(self.run_path)
        self.revocations.with_those_of(listed).keep(self.run_path)
        self.run_file = run_file
        if self.config is not None:
            set_key(self.path, "consortium.agreed", run_file.listed.settings)
        return run_file

    def spread(self) -> None:
        """See to it that the new list, whose settings are the same, reaches the members, or say how it will."""
        what, path = f"list {self.run_file.statement.serial}", self.path
        if self.config is None:
            tell(
                f"No member has {what} yet. Take {path} to one of them, and there: p2pcodistill accept "
                f"{shlex.quote(path.name)} --name NAME. Its node passes the list on."
            )
            return
        config, membership = MembershipState.of_file(path)
        membership.save_list()
        if is_locked(run_folder_of(config, path.parent)):
            tell(
                f"The node of {config.name} is running, and passes {what} on to the members that are connected."
            )
            return
        wanted = _known_to_both(membership.listed, self.former, config.name)
        if not wanted:
            tell(f"The members get {what} when this site's node runs: {node_command(path, config)}")
            return
        try:
            config = membership.among_members(config)
            told = asyncio.run(deliver(membership, config, SitePlan(config, base_folder=path.parent), wanted))
        except UserError as error:  # the list is signed all the same
            tell(f"The members cannot be called: {error}")
            told = []
        if told:
            tell(f"Sent {what} to {', '.join(told)}. The others get it from there.")
        else:
            tell(
                f"No member could be reached, so none has {what} yet. Start this site's node. Or send {self.run_path} to "
                f"{' or '.join(wanted)}, who then runs: p2pcodistill accept {shlex.quote(self.run_path.name)} --name NAME"
            )


def _known_to_both(listed: MemberList, former: MemberList, site: str) -> list[str]:
    """New members cannot pass a list on: the others do not know their keys yet."""
    return [member.name for member in listed.members if member.name != site and former.find(member.name)]


@contextlib.contextmanager
def signing(path: Path, key_path: Path | None = None, *, is_edited: bool = False) -> Iterator[Signing]:
    """A `Signing` with these arguments, for one command at a time: two would sign different lists of one number."""
    load_toml(path)
    # The folder is locked, because the files are replaced.
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # not every file system has locks
            folder = os.open(path.parent, os.O_RDONLY)
            stack.callback(os.close, folder)
            fcntl.flock(folder, fcntl.LOCK_EX)
        yield Signing(path, key_path, is_edited=is_edited)


def warn_of_addresses(listed: MemberList) -> None:
    """Say so if the sites cannot do without one member. Two sites need each other anyway."""
    reachable = [member.name for member in listed.members if member.address]
    others = [member.name for member in listed.members if not member.address and not member.only_relays]
    if len(reachable) == 1 and len(others) > 1:
        tell(
            f"Warning: only {reachable[0]} has an address. While its node is off, the other sites cannot reach each other. "
            "To avoid that, one of them accepts again with --address, or you admit a relay."
        )
