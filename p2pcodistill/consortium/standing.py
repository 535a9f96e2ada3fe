"""Where one site stands in its run: what it has agreed to, and the newest list of members that it accepts.

Lists reach a site in its copy of the run's file, and from its peers, through the store. The one with the highest number
counts, so neither an old file nor an old message can bring back a member that was revoked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.config.consortium import ConsortiumConfig
from p2pcodistill.config.global_model import MAX_MEMBERS as MAX_GLOBAL_MEMBERS
from p2pcodistill.config.site import NodeConfig, identity_file_of, run_folder_of
from p2pcodistill.config.strict import load_toml, parse_model
from p2pcodistill.consortium.members import TOPIC, MemberList, fingerprint, with_members
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.consortium.statement_store import StatementStore
from p2pcodistill.errors import ConfigError, MalformedError, NotAgreedError, RefusedError, UserError
from p2pcodistill.gossip.messages import Statement
from p2pcodistill.gossip.statements import Topic, verify_statement
from p2pcodistill.identity import Identity, PublicIdentity
from p2pcodistill.runfolder import RunPaths
from p2pcodistill.topology.build import build_topology


def read_run_file(consortium: ConsortiumConfig, base_folder: Path) -> RunFile:
    """The site's copy of the run's file. Raises ConfigError unless it is the one to which the site has agreed."""
    path = base_folder / consortium.run_file
    run_file = RunFile.read(path)
    require_lead(run_file, consortium, path)
    if run_file.listed.settings != consortium.agreed:
        raise ConfigError(
            f"{path} has other settings than this site has agreed to: `p2pcodistill accept` shows them, and agrees"
        )
    return run_file


def require_lead(run_file: RunFile, consortium: ConsortiumConfig, path: Path) -> None:
    """Raise ConfigError unless the file at `path` has the site's lead as its first member."""
    if (lead := run_file.listed.lead).public_identity != consortium.lead:
        raise ConfigError(
            f"{path} is forged, or of another run: it is signed by the key {fingerprint(lead.identity)}, but this "
            f"site's lead has {fingerprint(PublicIdentity.parse(consortium.lead))}. Accept another run in another folder"
        )


def with_run_file(table: Mapping[str, Any], base_folder: Path, *, source: str) -> dict[str, Any]:
    """A site's `table`, together with the settings of the run's file if it names one. Raises ConfigError."""
    if not isinstance(table.get("consortium"), dict):
        return dict(table)
    consortium = parse_model(ConsortiumConfig, table["consortium"], source=f"{source}, [consortium]")
    settings, run_source = (
        read_run_file(consortium, base_folder).settings,
        str(base_folder / consortium.run_file),
    )
    return merge_settings(settings, table, base_folder=base_folder, source=source, run_source=run_source)


def among_members(config: NodeConfig, base_folder: Path) -> NodeConfig:
    """`config` as a node starts with it: if it has a lead, with the newest list's members as its peers. Raises UserError."""
    if config.consortium is None:
        return config
    standing = Standing(config, base_folder)
    require_own_part(config, standing.run_file)
    known = {member.name for member in (*standing.listed.members, *standing.listed.revoked)}
    if unknown := [name for name in config.revoked if name not in known]:
        raise ConfigError(
            f"revoked lists {unknown[0]!r}, which is no member of the run: they are {', '.join(sorted(known))}"
        )
    return standing.among_members(config)


def require_own_part(config: NodeConfig, run_file: RunFile) -> None:
    """Raise ConfigError unless the site brings what the run leaves to it: its data, or its script."""
    if config.only_relays:
        return
    if "task" not in run_file.settings and not config.has_own_training:
        raise ConfigError(
            f"in the run {config.run}, each site runs a script of its own: give --script, or set group.script"
        )
    if "task" in run_file.settings and config.has_own_training:
        raise ConfigError(f"the run {config.run} trains a built-in task: remove group.script and job.listen")
    # A share of the data that comes with a task would change with each new member.
    if config.uses_task and not (config.task.data or config.task.shards):
        raise ConfigError(f"{config.name} needs data of its own: give --data, or set task.data")


def require_place(config: NodeConfig, identity: Identity, listed: MemberList, number: int) -> None:
    """Raise ConfigError if this site is not in the list of this `number`, and cannot be admitted as it is."""
    lead, own = listed.lead.name, listed.find(config.name)
    if listed.has_revoked(identity.public):
        raise ConfigError(
            f"{lead} has revoked {config.name} (list {number}), so it is no member of the run {config.run} any "
            "more. To join again with a new key, accept the run's file in another folder"
        )
    if own is not None and (own.identity, own.only_relays) != (identity.public, config.only_relays):
        other = "key" if own.identity != identity.public else "value of only_relays"
        raise ConfigError(
            f"the run has a member {config.name} with another {other} (list {number}): choose another name, or "
            f"ask {lead} to revoke that member and to send the run's file again"
        )


def require_fit(settings: Mapping[str, Any], listed: MemberList) -> None:
    """Raise UserError unless a run with these `settings` can have these members."""
    if "global_model" in settings and len(listed.members) > MAX_GLOBAL_MEMBERS:
        raise ConfigError(f"a run with a global model can have at most {MAX_GLOBAL_MEMBERS} members")
    build_topology(_topology_of(settings), listed.training_names)


def _topology_of(settings: Mapping[str, Any]) -> str:
    return str(settings.get("topology", NodeConfig.model_fields["topology"].default))


def _stored_lists(config: NodeConfig, base_folder: Path) -> list[Statement]:
    store = StatementStore(RunPaths(run_folder_of(config, base_folder)).store)
    return [statement for statement in store.load() if statement.topic == TOPIC]


def newest_number(config: NodeConfig, base_folder: Path, run_file: RunFile) -> int:
    """The highest number of a list on the site's disk that the lead of `run_file` has signed, whatever its settings."""
    assert config.consortium is not None, "other sites list their peers themselves"
    numbers, public = [0], run_file.listed.lead.identity
    with contextlib.suppress(ConfigError):
        if (copy := RunFile.read(base_folder / config.consortium.run_file)).listed.lead.identity == public:
            numbers.append(copy.statement.serial)
    for statement in _stored_lists(config, base_folder):
        with contextlib.suppress(RefusedError):
            verify_statement(statement, config.run, public)
            numbers.append(statement.serial)
    return max(numbers)


class Standing:
    """The site of `config`, which has a `[consortium]`, among the members of the newest list on its disk.

    `config` is the site's file together with the run's settings. Raises UserError if the site cannot accept any list.
    """

    def __init__(self, config: NodeConfig, base_folder: Path) -> None:
        assert config.consortium is not None, "other sites list their peers themselves"
        self._config, self._consortium, self._base_folder = config, config.consortium, base_folder
        self.path = base_folder / config.consortium.run_file
        """Of the site's copy of the run's file."""
        self.run_file = read_run_file(config.consortium, base_folder)
        self.identity = Identity.load(identity_file_of(config, base_folder))
        lead = self.run_file.listed.lead
        self.topic = Topic("member list", signers=[lead.name], check=self.check, precedes_agreement=True)
        """How lists travel."""
        refusal, lists = None, [self.run_file.statement, *_stored_lists(config, base_folder)]
        for statement in sorted(lists, key=lambda one: -one.serial):
            try:
                verify_statement(statement, config.run, lead.identity)
                self.listed, self.statement = self.check(statement), statement
                """The list that counts, and its signed form."""
                return
            except RefusedError as error:
                refusal = error if statement is self.run_file.statement else refusal
        raise ConfigError(f"{self.path}: {refusal}")

    @classmethod
    def of_file(cls, path: Path) -> tuple[NodeConfig, Standing]:
        """The site whose own file is at `path`, still without peers, and where it stands. Raises UserError."""
        table = load_toml(path)
        if not isinstance(table.get("consortium"), dict):
            raise ConfigError(
                f"{path} has no [consortium]: give the site's own file, which `accept` or `new --lead` wrote"
            )
        config = parse_model(
            NodeConfig, with_run_file(table, path.parent, source=str(path)), source=str(path)
        )
        return config, cls(config, path.parent)

    def check(self, statement: Statement) -> MemberList:
        """The list in a statement that the lead has signed. Raises RefusedError if this site does not accept it."""
        listed, lead = MemberList.decode(statement.body), self.run_file.listed.lead
        if (listed.lead.name, listed.lead.public_identity) != (lead.name, lead.public_identity):
            raise MalformedError(f"it does not begin with the lead, {lead.name}")
        if listed.settings != self._consortium.agreed:
            raise NotAgreedError(
                f"it is for other settings than this site has agreed to: get the run's file from {lead.name}, and accept it"
            )
        if self._consortium.pinned not in (None, listed.digest):
            raise NotAgreedError(
                f"its members ({', '.join(member.name for member in listed.members)}) are not those that this "
                "site has pinned: to accept them, run `p2pcodistill members --unpin`"
            )
        try:
            require_fit(self.run_file.settings, listed)
        except UserError as error:
            raise MalformedError(str(error)) from None
        return listed

    def adopt(self, statement: Statement) -> None:
        """This list, which has been verified and checked, counts from now on."""
        self.listed, self.statement = MemberList.decode(statement.body), statement
        self.save_list()

    def save_list(self) -> None:
        """Write the list that counts into the site's copy of the run's file, so that it outlasts the run folder.

        A copy that is newer, has other settings, is being edited or cannot be written stays as it is.
        """
        with contextlib.suppress(UserError, OSError):
            copy = read_run_file(self._consortium, self._base_folder)
            if copy.statement.serial < self.statement.serial:
                RunFile(copy.settings, self.listed, self.statement).write(self.path)

    @property
    def is_lead(self) -> bool:
        """Whether this site signs the lists."""
        return self.identity.public == self.listed.lead.identity

    @property
    def is_revoked(self) -> bool:
        """Whether the lead has removed this site."""
        return self.listed.has_revoked(self.identity.public)

    @property
    def is_admitted(self) -> bool:
        """Whether the list has this site as it is."""
        own = self.listed.find(self._config.name)
        return own is not None and (own.identity, own.only_relays) == (
            self.identity.public,
            self._config.only_relays,
        )

    @property
    def awaited(self) -> str | None:
        """What has to happen before this site can train, as the end of a sentence; None if nothing has to."""
        lead = self.listed.lead.name
        if not self.is_admitted:
            return (
                f"waits to hear from {lead} that it is admitted. If you have not yet sent {lead} the line that "
                "`p2pcodistill accept` printed, do so"
            )
        if len(self.listed.training_names) < 2:
            return f"waits until {lead} has admitted a second site that trains (`p2pcodistill admit`)"
        return None

    def among_members(self, config: NodeConfig) -> NodeConfig:
        """`config` with the members of the list as its peers. Raises ConfigError if the site has no place in it."""
        require_place(config, self.identity, self.listed, self.statement.serial)
        config = config.model_copy(update={"topology": _topology_of(self.run_file.settings)})
        return with_members(config, self.listed, is_waiting=self.awaited is not None)
