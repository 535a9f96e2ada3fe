"""What follows from a site's configuration: members, teachers, students, whom it dials, and what its ranks are told."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Any

from p2pcodistill.config.privacy import privacy_spec_of
from p2pcodistill.config.proxy import choose_proxy
from p2pcodistill.config.roster import Status
from p2pcodistill.config.site import (
    CodistillationConfig,
    ExchangeSpec,
    FormerMembers,
    FramesConfig,
    GroupSpec,
    NodeConfig,
    PeerConfig,
    Place,
    TrainingConfig,
    identity_file_of,
    run_folder_of,
)
from p2pcodistill.config.strict import StrictModel, defaults_of, parse_model
from p2pcodistill.config.sums import has_head, with_sums
from p2pcodistill.config.tasks import TaskConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.gossip.handshake import PLAIN_ADVICE, MismatchAdvice
from p2pcodistill.gossip.role import Role
from p2pcodistill.identity import Identity, PublicIdentity
from p2pcodistill.node.model_digest import UNKNOWN_MODEL, digest_model
from p2pcodistill.privacy.ledger import require_ready
from p2pcodistill.runfolder import RunFolder, RunPaths, require_same_run, stage_of
from p2pcodistill.topology.build import build_topology
from p2pcodistill.topology.flooded import FloodedTopology, flooded_neighbours
from p2pcodistill.transport.base import check_address, is_loopback, split_address
from p2pcodistill.transport.shaper import BYTES_PER_MBIT, UploadCaps
from p2pcodistill.transport.zeromq import Detours, PeerEndpoint

_INTERVALS = (
    "report_interval_steps",
    "evaluation_interval_steps",
    "checkpoint_interval_steps",
    "kept_checkpoint_interval_steps",
)


A_JOB = Path("a job")
"""Stands for the script of a site whose user launches it, and which the node does not know."""


class WorkersDescription(StrictModel):
    """The keys of `[group]` that training depends on."""

    num_ranks: int
    script: Path | None
    script_arguments: tuple[str, ...]


class RunDescription(StrictModel):
    """What a run is, as `config.json` in its folder: the settings that a node must have to go on with it."""

    run: str
    name: str
    members: tuple[str, ...]
    """The members that train, without their keys, which can be replaced."""
    topology: str
    """Digest of the topology."""
    global_model: bool = False
    """Whether the site's file has `[global_model]`. The keys of that table may change."""
    privacy: bool = False
    """Whether the site's file has `[privacy]`. The ledger holds the keys that may not change."""
    stage: int = 1
    """The stage of the global model. With a later stage, the members, the data and the training may change."""
    head_from_sums: bool = False
    """Whether `[sums]` gives the model its start."""
    task: TaskConfig
    training: TrainingConfig
    codistillation: CodistillationConfig
    frames: FramesConfig
    group: WorkersDescription


def upload_caps_of(config: NodeConfig) -> UploadCaps:
    """The caps on uploads in a site's file."""
    site_mbit, links = config.max_upload_mbit, {peer.name: peer.max_upload_mbit for peer in config.peers}
    return UploadCaps(
        None if site_mbit is None else BYTES_PER_MBIT * site_mbit,
        {name: BYTES_PER_MBIT * mbit for name, mbit in links.items() if mbit is not None},
    )


class SitePlan:
    """Everything that follows from `config` and stays the same while the node is running.

    Relative paths in `config` start from `base_folder`. Raises UserError if parts of the configuration do not fit together.
    """

    def __init__(self, config: NodeConfig, *, base_folder: Path) -> None:
        self._config, self._base_folder = config, base_folder
        self.identity = Identity.load(identity_file_of(config, base_folder))
        members = config.ordered_members
        self.roster = roster = config.roster
        """The members when the node starts. `Trust` has the roster in force."""
        self.training_members = config.training_members
        """The members of the topology: all but those that only relay."""
        self._graph = build_topology(config.topology, roster.placed, base_folder=base_folder)
        flooded = config.global_model and FloodedTopology(self._graph, config.departures.unplaced)
        self.topology = flooded or self._graph
        listed = {peer.name: peer.identity or PublicIdentity.of_nobody() for peer in roster.peers}
        self.check_identities(config)
        if config.job.listen is not None:
            _, port = split_address(check_address(config.job.listen, listen=True))
            if port != 0 and port == split_address(config.listen)[1]:
                raise ConfigError(f"listen and job.listen both have port {port}: give the job another one")
        keys = listed | {config.name: self.identity.public}
        self.keys: dict[str, PublicIdentity] = {member: keys[member] for member in members}
        """The keys of all members, this site included, in member order. Those of peers can be replaced during the run."""
        self.students_of = {name: self.topology.students_of(name) for name in self.training_members}
        """For each member that trains, those that may fetch its frames, also through others."""
        trains = not config.only_relays
        self.teachers = self.topology.teachers_of(config.name) if trains else ()
        self.students = self.students_of.get(config.name, ())
        self.possible_students = self.students if config.consortium is None else self.training_members
        """With a lead, the next list can make any member that trains a student, and others may hear of that list first."""
        self.neighbours = self.topology.neighbours_of(config.name) if trains else roster.placed
        if trains and flooded:
            self.neighbours = flooded.neighbours_past(
                config.name, roster.having(Status.REVOKED, Status.RETIRED)
            )
        self.relays = tuple(dict.fromkeys((*config.relays, *config.relay_members))) if trains else ()
        # Any member may connect to this site to use it as a relay, but it only dials its neighbours and its own relays.
        self.dialled = tuple(dict.fromkeys((*self.neighbours, *self.relays)))
        self.detours = Detours(config.relay_members, self.neighbours) if trains else Detours()
        password_file = config.proxy_password_file and (base_folder / config.proxy_password_file).absolute()
        self.proxy = choose_proxy(config.proxy, password_file, config.no_proxy, os.environ)
        self.endpoints = {
            peer.name: PeerEndpoint(keys[peer.name], peer.address if peer.name in self.dialled else None)
            for peer in roster.peers
        }
        self._stage = 1 if config.global_model is None else config.global_model.stage
        self.run_folder = run_folder_of(config, base_folder)
        place = members.index(config.name) if trains else 0
        self.task = config.task.located_in(base_folder).of_member(place, len(self.training_members))
        """This site's task, with absolute paths."""
        self.script = config.group.script and (base_folder / config.group.script).absolute()
        """The user's own training script, if there is one."""
        self.model_digest = digest_model(self.task) if config.uses_task else UNKNOWN_MODEL
        """A digest of the settings that decide the model, which should be the same at all sites."""
        self.teacher_tasks = {
            peer.name: self._task_of(peer)
            for peer in config.peers
            if peer.task is not None and peer.name in self.teachers
        }
        """The tasks of teachers whose model is another one than this site's."""
        self.privacy = privacy_spec_of(config, identity_file_of(config, base_folder))
        self._group = config.group.model_copy(update={"script": self.script})

    @property
    def topology_digest(self) -> bytes:
        """What hellos state of the topology. With a lead, it also stands for the run's settings and the members' keys, so
        that a site which has not agreed to a change exchanges nothing with those that have. In a global model, it stands for
        the members that the site has revoked itself, too: whoever still serves them would pass its contribution on."""
        digest = self.topology.digest if self._config.sums is None else with_sums(self.topology.digest)
        if self._config.global_model is not None and (revoked := self.roster.having(Status.REVOKED)):
            digest = hashlib.sha256(digest + " ".join(sorted(revoked)).encode()).digest()
        if self._config.consortium is None:
            return digest
        parts = (digest.hex(), self._config.consortium.agreed, *map(str, self.keys.values()))
        return hashlib.sha256(" ".join(parts).encode()).digest()

    @property
    def mismatch_advice(self) -> MismatchAdvice:
        """What to do about a peer whose hello states other members, or another `topology_digest`."""
        if self._config.consortium is not None:
            advice = (
                "has another list of members, or other settings: if that does not pass by itself, one of the two has "
                "pinned its members, has revoked one on its own, or has yet to accept the lead's newest file"
            )
            return MismatchAdvice(members=advice, topology=advice)
        return MismatchAdvice(
            topology=f"{PLAIN_ADVICE.topology}, and the table [global_model] on both or neither, as well as [sums]. With "
            "that table, both also need the same `revoked`"
        )

    @property
    def out_of_reach(self) -> dict[str, str]:
        """The neighbours that cannot connect from another machine, as far as the addresses show, and what to do."""
        if not is_loopback(self._config.listen) or any(self.endpoints[name].address for name in self.relays):
            return {}
        _, port = split_address(self._config.listen)
        return {
            name: f"{name} can only connect from this machine or through a tunnel: no address is given for {name}, and this "
            f"site listens at {self._config.listen}. If {name} is elsewhere, listen on tcp://0.0.0.0:{port} (`listen`, or "
            "--listen), or add its address"
            for name in self.neighbours
            if self.endpoints[name].address is None
        }

    @property
    def burn_in_warning(self) -> str | None:
        """What to do if the site would finish before it may learn from its teachers. A script does not tell its steps."""
        config = self._config
        num_steps, burn_in_steps = config.training.num_steps, config.codistillation.burn_in_steps
        if (
            config.has_own_training
            or config.global_model
            or not self.teachers
            or not 0 < num_steps <= burn_in_steps
        ):
            return None
        return (
            f"{config.name} will learn from nobody: all of its {num_steps} steps are burn-in; raise training.num_steps, or "
            f"lower codistillation.burn_in_steps ({burn_in_steps})"
        )

    @property
    def revocation_warning(self) -> str | None:
        """What follows if the site has revoked members of a global model on its own, and others are left."""
        config, revoked = self._config, self.roster.having(Status.REVOKED)
        if config.global_model is None or not revoked or self.roster.having(Status.ACTIVE) == (config.name,):
            return None
        names = ", ".join(revoked)
        lead = "" if config.consortium is None else ", or ask the lead to revoke"
        return (
            f"{config.name} has revoked {names}, so it exchanges nothing with a member that has not: that would pass its "
            f"contribution on. Give all sites the same `revoked`{lead}"
        )

    def _task_of(self, peer: PeerConfig) -> TaskConfig:
        """The task of a teacher with a model of its own, but with this site's data. Raises ConfigError."""
        assert peer.task is not None, "its file says what differs"
        source = f"the task of the peer {peer.name!r}"
        if self._config.has_own_training:
            raise ConfigError(
                f"{source}: a script makes the models: remove it, and give join teacher_models="
            )
        if self.task.exchanges_predictions:
            raise ConfigError(f"{source}: with shared examples, models may differ anyway: remove it")
        if not self.task.is_built_in:
            raise ConfigError(f"{source}: only the built-in tasks can make a peer's model: remove it")
        for key in peer.task:
            if key == "name" or key in self.task.not_of_the_model:
                raise ConfigError(f"{source}: {key} says nothing about its model: remove it")
        own = self.task.model_dump(mode="json", exclude_unset=True)
        task = parse_model(type(self.task), own | peer.task, source=source)
        return task.located_in(self._base_folder)

    def check_identities(self, config: NodeConfig) -> None:
        """Raise ConfigError if a key of this site is listed for a peer, as after a copy-and-paste error."""
        for peer in config.peers:
            if peer.identity is not None and peer.identity.has_key_of(self.identity.public):
                raise ConfigError(
                    f"the public identity listed for {peer.name!r} is this site's own: ask {peer.name} for the one that "
                    "`p2pcodistill keygen` printed there"
                )

    def open_run_folder(self) -> RunFolder:
        """Open and lock the folder of this run. Raises RunFolderError, or ConfigError if the privacy ledger does not fit.

        A run keeps all settings that its training depends on. Only two things may change at a restart: how it learns from
        others, because nothing in the folder depends on this, and how often it reports, evaluates and saves. In a run
        with a lead, so may the members.
        """
        require_ready(self._config, self._base_folder)
        return RunFolder(self.run_folder, self._describe().model_dump(mode="json"), **self._tolerance())

    def check_run_folder(self) -> None:
        """Raise UserError if the folder or the ledger of this run belongs to another configuration. Changes nothing."""
        require_ready(self._config, self._base_folder)
        require_same_run(self.run_folder, self._describe().model_dump(mode="json"), **self._tolerance())

    def _tolerance(self) -> dict[str, Any]:
        tables = ("task", "training", "codistillation", "frames", "group")
        of_a_stage = ["stage", "members", "topology", "training", "frames", "group"]
        of_a_stage += [f"task.{key}" for key in self.task.not_of_the_model]
        return {
            "defaults": {table: defaults_of(getattr(self._config, table)) for table in tables}
            | {"global_model": False, "privacy": False, "stage": 1, "head_from_sums": False},
            "may_change": [
                *(("members", "topology") if self._config.consortium else ()),
                "codistillation",
                "frames.format_version",
                *(of_a_stage if self._stage > stage_of(self.run_folder) else ()),
                *(f"training.{key}" for key in _INTERVALS),
            ],
        }

    def _describe(self) -> RunDescription:
        config, group = self._config, self._config.group
        return RunDescription(
            run=config.run,
            name=config.name,
            members=self.training_members,
            topology=self._graph.digest.hex(),
            global_model=config.global_model is not None,
            privacy=config.privacy is not None,
            stage=self._stage,
            head_from_sums=has_head(config),
            task=config.task,
            training=config.training,
            codistillation=config.codistillation,
            frames=config.frames,
            group=WorkersDescription(
                num_ranks=group.num_ranks,
                script=group.script if config.job.listen is None else A_JOB,
                script_arguments=group.script_arguments,
            ),
        )

    def role(self) -> Role:
        """What the site's protocol is told."""
        config = self._config
        return Role(
            name=config.name,
            run=config.run,
            identity=self.identity,
            members=self.keys,
            teachers=self.teachers,
            students=self.students,
            students_of=self.students_of,
            topology_digest=self.topology_digest,
            caps=upload_caps_of(config),
            max_frame_bytes=config.max_frame_bytes,
            is_relay=config.is_relay,
            relay_members=config.relay_members,
            relays_may_read=config.lets_relays_read,
            model_digest=self.model_digest,
            neighbours_of=flooded_neighbours(self.topology) if self.teachers else None,
            mismatch_advice=self.mismatch_advice,
        )

    def exchange_spec(self) -> ExchangeSpec:
        """What any ranks are told."""
        config = self._config
        return ExchangeSpec(
            site=config.name,
            run=config.run,
            teachers=tuple(dict(table) for table in self.topology.schedule_of(config.name)),
            num_students=len(self.students),
            codistillation=config.codistillation,
            frames=config.frames,
            global_model=config.global_model,
            former=FormerMembers(
                revoked=self.roster.having(Status.REVOKED),
                retired=self.roster.having(Status.RETIRED),
                withdrawals=self.roster.withdrawn,
            ),
            sums=config.sums,
            max_frame_bytes=config.max_frame_bytes,
            asks_for_own_model=config.global_model is not None
            and "own_model_share" in config.global_model.model_fields_set,
        )

    def group_spec(self, folder: RunPaths, *, link_address: str, link_token: str) -> GroupSpec:
        """The specification for the ranks of one launch."""
        config = self._config
        return GroupSpec(
            **dict(self.exchange_spec()),
            link_address=link_address,
            link_token=link_token,
            outbox_folder=folder.outbox,
            training_folder=folder.training,
            model_path=folder.model,
            error_path=folder.group_error,
            group=self._group,
            task=self.task,
            training=config.training.of_site(config.name, starts_alike=config.starts_alike),
            teacher_tasks=self.teacher_tasks,
            privacy=self.privacy,
            place=Place() if config.only_relays else Place.of(config),
            trains_baseline=config.trains_baseline,
        )
