"""A site's membership in its run: what it has agreed to, and the newest list of members that it accepts.

Lists reach a site in its copy of the run's file, and from its peers, through the store. The newest that the lead has signed
counts, so neither an old file nor an old message can bring back a member that was revoked. That also holds at a site which
has not agreed to all of it: it keeps its settings, and takes no member that it has not pinned, but whoever is out is out.
Nor does a newer list bring a key back: see `revocations`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.config import ConsortiumConfig, consortium_in
from p2pcodistill.consortium.members import MemberList, fingerprint, with_members
from p2pcodistill.consortium.revocations import Revocations
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.consortium.signed_list import LATER_TOPIC, TOPIC, SignedList
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Topic, verify_statement
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.statement_store import StatementStore, read_statement, write_statement
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError, RefusedError, UserError
from p2pcodistill.federated.global_model.config import MAX_MEMBERS as MAX_GLOBAL_MEMBERS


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
    """Raise ConfigError unless the file at `path` is signed by the key that the site trusts, or by a successor."""
    if PublicIdentity.parse(consortium.lead) not in run_file.signed.vouchers:
        raise ConfigError(
            f"{path} is forged, or of another run: it is signed by the key {fingerprint(run_file.signed.signer)}, but this "
            f"site's lead has {fingerprint(PublicIdentity.parse(consortium.lead))}. Accept another run in another folder"
        )


def with_run_file(table: Mapping[str, Any], base_folder: Path, *, source: str) -> dict[str, Any]:
    """A site's `table`, together with the settings of the run's file if it names one. Raises ConfigError."""
    if (consortium := consortium_in(table, source)) is None:
        return dict(table)
    settings = read_run_file(consortium, base_folder).settings
    run_source = str(base_folder / consortium.run_file)
    return merge_settings(settings, table, base_folder=base_folder, source=source, run_source=run_source)


def among_members(config: NodeConfig, base_folder: Path) -> NodeConfig:
    """`config` as a node starts with it: if it has a lead, with the newest list's members as its peers. Raises UserError."""
    if config.consortium is None:
        return config
    membership = MembershipState(config, base_folder)
    require_own_part(config, membership.run_file)
    listed = membership.revocations.applied_to(membership.newest.listed)
    known = {member.name for member in (*listed.members, *listed.revoked, *listed.retired)}
    for key, names in (("revoked", config.revoked), ("retired", config.retired)):
        if unknown := [name for name in names if name not in known]:
            raise ConfigError(
                f"{key} lists {unknown[0]!r}, which is no member of the run: they are {', '.join(sorted(known))}"
            )
    return membership.among_members(config)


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
    config.require_script_for_cross_site()
    # A share of the data that comes with a task would change with each new member.
    if config.uses_task and not (config.task.data or config.task.shards):
        raise ConfigError(f"{config.name} needs data of its own: give --data, or set task.data")


def require_place(config: NodeConfig, identity: Identity, listed: MemberList, number: int) -> None:
    """Raise ConfigError if this site is not in the list of this `number`, and cannot be admitted as it is."""
    lead, own = listed.lead_name, listed.find(config.name)
    if listed.has_revoked(identity.public):
        raise ConfigError(
            f"{lead} has revoked {config.name} (list {number}), so it is no member of the run {config.run} any "
            "more. To join again with a new key, accept the run's file in another folder"
        )
    if own is not None and not (own.identity == identity.public and own.has_role_of(config)):
        other = "key" if own.identity != identity.public else "value of only_relays or only_tests"
        raise ConfigError(
            f"the run has a member {config.name} with another {other} (list {number}): choose another name, or "
            f"ask {lead} to revoke that member (with --keep, if its key was only lost) and to send the run's file again"
        )


def require_fit(settings: Mapping[str, Any], listed: MemberList) -> None:
    """Raise UserError unless a run with these `settings` can have these members."""
    if "global_model" in settings and len(listed.members) + len(listed.absent) > MAX_GLOBAL_MEMBERS:
        raise ConfigError(
            f"a run with a global model can have at most {MAX_GLOBAL_MEMBERS} members, with those whose contribution is kept"
        )
    build_topology(topology_of(settings), listed.training_names)


def topology_of(settings: Mapping[str, Any]) -> str:
    """The topology that a run's `settings` name, or else the default."""
    return str(settings.get("topology", NodeConfig.model_fields["topology"].default))


def _beside(copy: Path) -> Path:
    """Where the newest list outlasts the run folder if the site's `copy` of the run's file cannot vouch for it."""
    return copy.with_suffix(".newest")


def _lists_on_disk(
    config: NodeConfig, base_folder: Path, run_file: RunFile
) -> Iterator[tuple[SignedList, str]]:
    """The lists that have a key behind them in common with `run_file`, each with the name of its run. The copy comes last.

    That need not be their first: a key that has had its turn could pose as the first one of a list without handovers.
    """
    assert config.consortium is not None, "other sites list their peers themselves"
    path, vouchers, copy = base_folder / config.consortium.run_file, {*run_file.signed.vouchers}, None
    with contextlib.suppress(ConfigError):
        copy = RunFile.read(path)
    stored = StatementStore(RunPaths(run_folder_of(config, base_folder)).store).load()
    for statement in (read_statement(_beside(path)), *stored):
        if statement is not None and statement.topic in (TOPIC, LATER_TOPIC):
            for run in {config.run, copy.run if copy else config.run}:
                with contextlib.suppress(RefusedError):
                    signed = SignedList(MemberList.decode(statement.body), statement)
                    signed.verify(run)
                    if vouchers.intersection(signed.vouchers):
                        yield signed, run
    if copy is not None and vouchers.intersection(copy.signed.vouchers):
        yield copy.signed, copy.run


def _newest_of(lists: list[tuple[SignedList, str]], copy: Path) -> tuple[SignedList, Revocations]:
    """The list that counts, and all revocations up to it, with those beside the site's `copy` of the run's file. Of two
    histories of keys, the one that comes first in `lists` counts. Raises ConfigError."""
    newest = lists[0][0]
    revocations = Revocations.read(copy, newest.listed.keys[0]).with_those_of(newest.listed)
    for signed, _ in lists:
        with contextlib.suppress(RefusedError):
            _require_successor(signed, newest, [one.run for one in signed.listed.handovers], revocations)
            if signed.rank > newest.rank and signed.listed.keys[0] == newest.listed.keys[0]:
                newest, revocations = signed, revocations.with_those_of(signed.listed)
    return newest, revocations


def _require_successor(
    signed: SignedList, known: SignedList, runs: list[str], revocations: Revocations
) -> None:
    """Raise RefusedError unless `signed` is in line with the `known` list, and hands the lead to no revoked key since."""
    signed.require_in_line(known, runs)
    revocations.require_unrevoked(signed.listed.keys[len(known.listed.keys) :])


def require_newest(
    config: NodeConfig, base_folder: Path, run_file: RunFile, path: Path, *, may_be_edited: bool = False
) -> Revocations:
    """The revocations that the site knows of, with those of `run_file`.

    Raises ConfigError if the site of `config` has a list on its disk that supersedes `run_file`, which is at `path`, or
    (unless that `may_be_edited`) another one with the same number."""
    assert config.consortium is not None, "other sites list their peers themselves"
    given = run_file.signed
    lists = list(_lists_on_disk(config, base_folder, run_file)) or [(given, run_file.run)]
    known, revocations = _newest_of(lists, base_folder / config.consortium.run_file)
    if given.listed.keys[0] != known.listed.keys[0]:
        raise ConfigError(
            f"{path} is forged, or of another run: it goes back to another first key than this site's list "
            f"{known.number}. Tell {known.listed.lead_name}, or accept another run in another folder"
        )
    try:
        _require_successor(given, known, [run_file.run, *(run for _, run in lists)], revocations)
    except RefusedError as error:
        raise ConfigError(f"{path} is refused: {error}") from None
    if given.rank < known.rank:
        raise ConfigError(
            f"{path} is replayed or out of date: it has list {given.number}, and this site has {known.number}"
        )
    if given.rank == known.rank and given.listed != known.listed and not may_be_edited:
        raise ConfigError(
            f"{path} has another list {given.number} than this site: the lead has signed from an old copy of the run's "
            "file. It has to make its change again in the newest one"
        )
    return revocations.with_those_of(given.listed)


def remember(signed: SignedList, copy: Path) -> None:
    """Keep `signed` beside the site's `copy` of the run's file, where no mailed file replaces it. Raises OSError."""
    if read_statement(_beside(copy)) != signed.statement:
        write_statement(_beside(copy), signed.statement)


class MembershipState:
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
        lists = [*_lists_on_disk(config, base_folder, self.run_file), (self.run_file.signed, config.run)]
        newest, self.revocations = _newest_of(lists, self.path)
        self.newest = newest
        """The newest list that the lead has signed, whether or not the site agrees with it."""
        try:
            self.revocations.require_unrevoked(newest.listed.keys[-1:])
        except RefusedError as error:
            raise ConfigError(f"{self.path} is refused: {error}. Put the former file back") from None
        self._first_key = self.newest.listed.keys[0]
        self._pinned: set[tuple[str, str, bool | str]] | None = None
        if (digest := config.consortium.pinned) is not None:
            pinned = next((signed.listed for signed, _ in lists if signed.listed.digest == digest), None)
            if pinned is None:
                raise ConfigError(
                    f"{self.path} has other members than this site has pinned: put the former file back and `accept` the "
                    "new one, or run `p2pcodistill members --unpin`"
                )
            self._pinned = {member.entry for member in pinned.members}
        self.topics = {
            name: Topic("member list", check=self.check, precedes_agreement=True, verify=self._verify)
            for name in (TOPIC, LATER_TOPIC)
        }
        """How lists travel."""

    @classmethod
    def of_file(cls, path: Path) -> tuple[NodeConfig, MembershipState]:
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

    def _verify(self, statement: Statement) -> None:
        if statement.topic == TOPIC:  # without reading it: a format yet to come is not the messenger's fault
            verify_statement(statement, self._config.run, self._first_key)
        else:
            SignedList.read(statement, self._config.run, self._first_key)

    def check(self, statement: Statement) -> SignedList:
        """The list in `statement`. Raises RefusedError unless the lead has signed it, with a key whose turn it was."""
        signed = SignedList.read(statement, self._config.run, self._first_key)
        _require_successor(signed, self.newest, [self._config.run], self.revocations)
        return signed

    def adopt(self, statement: Statement) -> bool:
        """Let the list in `statement` count from now on if it is genuine and newer. Returns whether it is."""
        try:
            signed = self.check(statement)
        except RefusedError:
            return False
        if is_newer := signed.rank > self.newest.rank:
            self.newest, self.revocations = signed, self.revocations.with_those_of(signed.listed)
            self.save_list()
        return is_newer

    def save_list(self) -> None:
        """Write the newest list into the site's copy of the run's file, or beside it, so that it outlasts the run folder.

        A copy that is newer, has other settings or the pinned members, is being edited or cannot be written stays as it is.
        """
        listed = self.newest.listed
        fits = listed.settings == self._consortium.agreed and self._consortium.pinned in (None, listed.digest)
        with contextlib.suppress(UserError, OSError):
            self.revocations.keep(self.path)
        with contextlib.suppress(UserError, OSError):
            copy = read_run_file(self._consortium, self._base_folder)
            if fits and copy.signed.rank < self.newest.rank:
                RunFile(copy.settings, listed, self.statement).write(self.path)
            if (listed.handovers or not fits) and copy.signed.rank <= self.newest.rank:
                remember(self.newest, self.path)

    def remembered(self) -> Statement | None:
        """The list beside the site's copy of the run's file, not verified yet. Raises OSError."""
        return read_statement(_beside(self.path))

    @property
    def statement(self) -> Statement:
        """The signed form of the newest list."""
        return self.newest.statement

    @property
    def listed(self) -> MemberList:
        """The list that counts here: the newest, without members that were revoked or that the site has not pinned."""
        listed = self.revocations.applied_to(self.newest.listed)
        if (
            listed.settings != self._consortium.agreed
        ):  # its start may be for a stage that the site has not accepted
            listed = listed.model_copy(update={"start": self.run_file.listed.start})
        if self._pinned is None:
            return listed
        members = tuple(member for member in listed.members if member.entry in self._pinned)
        return listed.model_copy(update={"members": members})

    @property
    def objection(self) -> str | None:
        """What the site has not agreed to in the newest list, as a sentence; None if it has agreed to all of it."""
        listed = self.newest.listed
        if listed.settings != self._consortium.agreed:
            if self.identity.public == listed.keys[-1]:
                return f"list {self.newest.number} has this site's new settings, which count from its next run or start"
            return (
                f"list {self.newest.number} is for other settings than this site has agreed to: get the run's file from "
                f"{listed.lead_name}, and accept it"
            )
        if objection := self.revocations.objection_to(listed, self.newest.number):
            return objection
        if unpinned := [member.name for member in listed.members if member not in self.listed.members]:
            return (
                f"list {self.newest.number} has members that this site has not pinned ({', '.join(unpinned)}): to accept "
                "them, run `p2pcodistill members --unpin`"
            )
        return None

    @property
    def is_revoked(self) -> bool:
        """Whether the lead has removed this site."""
        return self.listed.has_revoked(self.identity.public)

    @property
    def is_admitted(self) -> bool:
        """Whether the list has this site as it is."""
        own = self.listed.find(self._config.name)
        return own is not None and own.identity == self.identity.public and own.has_role_of(self._config)

    @property
    def awaited(self) -> str | None:
        """What has to happen before this site can train, as the end of a sentence; None if nothing has to."""
        lead = self.newest.listed.lead_name
        if not self.is_admitted:
            return (
                f"waits to hear from {lead} that it is admitted. If you have not yet sent {lead} the line that "
                "`p2pcodistill accept` printed, do so"
            )
        if len(self.listed.training_names) < 2 and not self._goes_on_alone:
            return f"waits until {lead} has admitted a second site that trains (`p2pcodistill admit`)"
        try:
            require_fit(self.run_file.settings, self.listed)
        except UserError as error:
            return f"waits for members that fit its settings ({error}): {self.objection or f'tell {lead}'}"
        return None

    @property
    def _goes_on_alone(self) -> bool:
        """The last one who trains still has to end with a global model that is right for those who have left."""
        if "global_model" not in self.run_file.settings or not self._config.trains:
            return False
        has_begun = any((RunPaths(run_folder_of(self._config, self._base_folder)).store / "frames").glob("*"))
        return has_begun and bool(self.listed.retired or self.listed.revoked)

    def among_members(self, config: NodeConfig) -> NodeConfig:
        """`config` with the members of the list as its peers. Raises ConfigError if the site has no place in it."""
        require_place(config, self.identity, self.listed, self.statement.serial)
        config = config.model_copy(update={"topology": topology_of(self.run_file.settings)})
        return with_members(config, self.listed, is_waiting=self.awaited is not None)
