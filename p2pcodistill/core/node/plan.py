"""Derives a node's fixed plan from its configuration: the members, its teachers and students, the peers that it connects
to, and the settings for its ranks."""

from __future__ import annotations

import contextlib
import functools
import os
from pathlib import Path
from typing import Any

from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.proxy import choose_proxy
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import (
    CoreConfig,
    CoreSpec,
    LaunchSpec,
    identity_file_of,
    run_folder_of,
)
from p2pcodistill.core.config.strict import StrictModel, defaults_of, with_defaults
from p2pcodistill.core.gossip.handshake import MismatchAdvice
from p2pcodistill.core.gossip.messages import MODEL_DIGEST_BYTES
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.runfolder import (
    RunFolder,
    RunPaths,
    fixed_weight_of,
    is_locked,
    require_own,
    require_same_run,
    takes_correction,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.flooded import FloodedTopology, flooded_neighbours
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.topology.named import plain_names
from p2pcodistill.core.transport.base import check_address, is_loopback, split_address
from p2pcodistill.core.transport.dialling import PeerEndpoint
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT, UploadCaps
from p2pcodistill.core.transport.zeromq import RelayRoutes
from p2pcodistill.errors import ConfigError, TopologyError

UNKNOWN_MODEL = bytes(MODEL_DIGEST_BYTES)
"""The digest of a model that a user's own script makes."""
A_JOB = Path("a job")
"""Stands for the script of a site whose user launches it, and which the node does not know."""


class WorkersDescription(StrictModel):
    """The keys of `[group]` that training depends on."""

    num_ranks: int
    script: Path | None
    script_arguments: tuple[str, ...]


class CoreDescription(StrictModel):
    """The settings that define a run, stored as `config.json` in its folder. A node needs the same settings to resume it."""

    run: str
    name: str
    members: tuple[str, ...]
    """The members that train, without their keys, which can be replaced."""
    topology: str
    """Digest of the topology."""
    codistillation: CodistillationConfig
    frames: FramesConfig
    group: WorkersDescription


def upload_caps_of(config: CoreConfig) -> UploadCaps:
    """The caps on uploads in a site's file."""
    site_mbit, links = config.max_upload_mbit, {peer.name: peer.max_upload_mbit for peer in config.peers}
    return UploadCaps(
        None if site_mbit is None else BYTES_PER_MBIT * site_mbit,
        {name: BYTES_PER_MBIT * mbit for name, mbit in links.items() if mbit is not None},
    )


class CorePlan[ConfigT: CoreConfig]:
    """Everything that follows from `config` and stays the same while the node is running.

    Relative paths in `config` start from `base_folder`. Raises UserError if parts of the configuration do not fit together.
    A subclass adds what follows from the tables of features.
    """

    may_be_corrected = True
    """Whether a run that is still new accepts other settings than those of its first start."""

    def __init__(self, config: ConfigT, *, base_folder: Path) -> None:
        self._config, self._base_folder = config, base_folder
        self.identity = Identity.load(identity_file_of(config, base_folder))
        members = config.ordered_members
        self.roster = roster = config.roster
        """The members when the node starts. `Trust` has the roster in force."""
        self.training_members = config.training_members
        """The members of the topology: all but those that only relay or test."""
        self._graph = build_topology(config.topology, roster.placed, base_folder=base_folder)
        self.topology = self._topology_on(self._graph)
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
        trains = config.trains
        self.teachers = self.topology.teachers_of(config.name) if trains else ()
        self.students = self.students_of.get(config.name, ())
        self.revocable_students = self.training_members if config.may_gain_members else self.students
        """All members keep this site's frames from those of these that it revokes. A new member can make any member that
        trains a student, and other sites may be notified of the new member first."""
        gone = roster.having(MemberStatus.REVOKED, MemberStatus.RETIRED)
        self.neighbours = self.topology.neighbours_past(config.name, gone) if trains else roster.placed
        self.relays = (
            () if config.only_relays else tuple(dict.fromkeys((*config.relays, *config.relay_members)))
        )
        partners = (*self.neighbours, *(() if config.only_tests else config.testing_members))
        # Any member may connect to this site to use it as a relay, but it only dials its partners and its own relays.
        self.dialled = tuple(dict.fromkeys((*partners, *self.relays)))
        self.detours = RelayRoutes() if config.only_relays else RelayRoutes(config.relay_members, partners)
        password_file = config.proxy_password_file and (base_folder / config.proxy_password_file).absolute()
        self.proxy = choose_proxy(config.proxy, password_file, config.no_proxy, os.environ)
        self.endpoints = {
            peer.name: PeerEndpoint(keys[peer.name], peer.address if peer.name in self.dialled else None)
            for peer in roster.peers
        }
        self.stage = 1
        """With a later stage than the run folder has seen, training begins again."""
        self.run_folder = run_folder_of(config, base_folder)
        self._codistillation = config.codistillation
        if config.codistillation.fits_weights and (weight := fixed_weight_of(self.run_folder)) is not None:
            self._codistillation = with_defaults(config.codistillation, {"weight": weight})
        self.script = config.group.script and (base_folder / config.group.script).absolute()
        """The user's own training script, if there is one."""
        self.model_digest = UNKNOWN_MODEL
        """A digest of the settings that decide the model, which should be the same at all sites."""
        self._group = config.group.model_copy(update={"script": self.script})
        self.logged_at_start: dict[str, Any] = {}
        """The further fields of `NodeStarted`, to which features add theirs."""

    def _topology_on(self, graph: Topology) -> Topology:
        """Who fetches whose frames, given the `graph` of the site's file."""
        return graph

    @property
    def topology_digest(self) -> bytes:
        """What hellos state of the topology. Sites that state different digests exchange nothing."""
        return self._digest_of(self.topology)

    def _digest_of(self, topology: Topology) -> bytes:
        return topology.digest

    @property
    def mismatch_advice(self) -> MismatchAdvice:
        """What to do about a peer whose hello states other members, or another `topology_digest`."""
        return MismatchAdvice(
            topology=f"has a different topology than this site's {self._config.topology!r}: use the same one, with the "
            "same weights, on both sites",
            of_known_topology=lambda digest: self._advice_by_digest.get(digest),
        )

    @functools.cached_property
    def _advice_by_digest(self) -> dict[bytes, str]:
        """A hello only has a digest, so a peer's topology is recognised by trying the names."""
        names: dict[bytes, str] = {}
        for name in plain_names():
            with contextlib.suppress(TopologyError):  # it does not fit this number of members
                graph = build_topology(name, self.roster.placed)
                names.setdefault(self._digest_of(self._topology_on(graph)), name)
        return {
            digest: f"has a different topology, {name!r}, than this site's {self._config.topology!r}: use the same one "
            "on both sites"
            for digest, name in names.items()
        }

    @property
    def graph_notes(self) -> tuple[str, ...]:
        """What was merged, renamed or ignored in the files of the graph, a line each."""
        return self._graph.notes(
            averages=bool(self._codistillation.averaging_share),
            has_global_model=isinstance(self.topology, FloodedTopology),
        )

    @property
    def warning(self) -> str | None:
        """What the user should know at once, although the site can start."""
        weight = self._codistillation.weight
        if self.students and not self.teachers:
            name, student = self._config.name, self.students[0]
            return (
                f"{name} only teaches, and learns from nobody: the topology {self._config.topology} has no edge to it. "
                f"Edges are directed: if {name} is to learn, too, add one from {student} to {name} at all sites"
            )
        if weight == self._config.codistillation.weight or not self.teachers:
            return None
        return (
            f"this run keeps the fixed codistillation.weight of {weight} that it has had so far: to fit the distillation "
            'weights instead, set it to "fitted"'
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

    def check_identities(self, config: CoreConfig) -> None:
        """Raise ConfigError if a key of this site is listed for a peer, as after a copy-and-paste error."""
        for peer in config.peers:
            if peer.identity is not None and peer.identity.has_key_of(self.identity.public):
                raise ConfigError(
                    f"the public identity listed for {peer.name!r} is this site's own: ask {peer.name} for the one that "
                    "`p2pcodistill keygen` printed there"
                )

    def open_run_folder(self) -> RunFolder:
        """Open and lock the folder of this run. Raises UserError if the run cannot go on there with this configuration."""
        self._require_ready()
        described = self._describe().model_dump(mode="json")
        return RunFolder(
            self.run_folder, described, **self._tolerance(), may_be_corrected=self.may_be_corrected
        )

    def check_run_folder(self) -> None:
        """Raise what `open_run_folder` would raise about the configuration. Changes nothing."""
        self._require_ready()
        folder, described = self.run_folder, self._describe().model_dump(mode="json")
        require_own(folder)
        if is_locked(folder) or not (self.may_be_corrected and takes_correction(folder, described)):
            require_same_run(folder, described, **self._tolerance())

    def _require_ready(self) -> None:
        """Raise UserError if what the site keeps outside its run folder does not fit the configuration."""

    def _tolerance(self) -> dict[str, Any]:
        """The `defaults` of keys that a stored description may lack, and the keys that `may_change` at a restart.

        Nothing in the folder depends on how a site learns from others, or on the arguments of its script."""
        tables = ("codistillation", "frames", "group")
        may_change = ["codistillation", "group.script_arguments"]
        if self._config.may_gain_members:
            may_change += ["members", "topology"]
        return {
            "defaults": {table: defaults_of(getattr(self._config, table)) for table in tables},
            "may_change": may_change,
        }

    def _describe(self) -> StrictModel:
        config, group = self._config, self._config.group
        return CoreDescription(
            run=config.run,
            name=config.name,
            members=self.training_members,
            topology=self._graph.digest.hex(),
            codistillation=self._codistillation,
            frames=config.frames,
            group=WorkersDescription(
                num_ranks=group.num_ranks,
                script=group.program if config.job.listen is None else A_JOB,
                script_arguments=group.script_arguments,
            ),
        )

    def role(self) -> Role:
        """The settings of the site's gossip protocol."""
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
            is_relay=config.is_relay and not config.only_tests,
            relay_members=config.relay_members,
            model_digest=self.model_digest,
            neighbours_of=flooded_neighbours(self.topology) if config.trains else None,
            mismatch_advice=self.mismatch_advice,
            has_lead=config.may_gain_members,
            hello_run=config.hello_run,
        )

    def exchange_spec(self) -> CoreSpec:
        """The settings for any ranks."""
        config = self._config
        schedule = [{}] if config.only_tests else self.topology.schedule_of(config.name)
        return CoreSpec(
            site=config.name,
            run=config.run,
            teachers=tuple(dict(table) for table in schedule),
            members=self.roster.names,
            num_students=len(self.students),
            codistillation=self._codistillation,
            frames=config.frames,
            max_frame_bytes=config.max_frame_bytes,
            default_interval_steps=self._codistillation.exchange_interval_steps,
        )

    def group_spec(self, folder: RunPaths, *, link_address: str, link_token: str) -> LaunchSpec:
        """The specification for the ranks of one launch."""
        return LaunchSpec(
            **dict(CorePlan.exchange_spec(self)),
            link_address=link_address,
            link_token=link_token,
            outbox_folder=folder.outbox,
            training_folder=folder.training,
            model_path=folder.model,
            error_path=folder.group_error,
            group=self._group,
        )
