"""The core's configuration models. `CoreConfig` is its part of a site's configuration file. `CoreSpec` and `LaunchSpec`
are the settings that a node passes to its training ranks.

Subclasses add the tables of features, and override the properties by which a feature changes what the core does.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.proxy import check_proxy, check_rule
from p2pcodistill.core.config.roster import Departures, MemberStatus, Roster, RosterEntry
from p2pcodistill.core.config.strict import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    RunName,
    SiteName,
    StrictModel,
    parse_model,
    read_by,
    with_defaults,
)
from p2pcodistill.core.identity import PublicIdentity, check_site_name, tidy_address
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY
from p2pcodistill.errors import ConfigError, IdentityError
from p2pcodistill.migrations import site_file

GROUP_SPEC_VARIABLE = "P2PCODISTILL_GROUP"
RUN_FOLDER_VARIABLE = "P2PCODISTILL_RUN_FOLDER"
START_FILE_VARIABLE = "P2PCODISTILL_START_FILE"
"""For sites on one machine that begin together: ranks wait in `join` until this file exists."""
VIRTUAL_TIME_VARIABLE = "P2PCODISTILL_VIRTUAL_TIME"
"""For a script in virtual time: the descriptor of its connection to the simulator."""
LAUNCHER_VARIABLE = "P2PCODISTILL_LAUNCHER"
"""For tests: a module and its first arguments, through which the node starts torchrun and the ranks."""
NODE_VARIABLE = "P2PCODISTILL_NODE"
JOB_KEY_VARIABLE = "P2PCODISTILL_JOB_KEY"

PublicIdentityText = Annotated[str, read_by(lambda text: str(PublicIdentity.parse(text)))]


class GroupConfig(StrictModel):
    """The site's workers."""

    num_ranks: PositiveInt = 1
    """DDP workers on this machine; with GPUs, one for each GPU."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto`: one GPU for each rank, or the CPU if there are none."""
    num_threads: PositiveInt = 1
    """CPU threads of each rank. If this is not set, an exported `OMP_NUM_THREADS` counts, as under torchrun."""
    script: Path | None = None
    """Your training script, which calls `p2pcodistill.join`, in place of a built-in task. It starts in the folder in
    which the node was started, and finds the run folder in `P2PCODISTILL_RUN_FOLDER`."""
    module: str | None = None
    """In place of `script`: a module that is started as by `python -m`, such as `lab.train`."""
    script_arguments: tuple[str, ...] = ()
    """Arguments for your script or module."""
    shared_folders: tuple[Path, ...] = ()
    """Folders in which all runs of a study, a baseline or a simulation may read each other's files, such as a cache of
    prepared data. Keep splits and checkpoints out of them."""
    saves_model: bool = True
    """Write the kept model to `kept-model.safetensors` in the run folder, for `p2pcodistill.load_weights`."""
    launch: Literal["torchrun", "plain"] = "torchrun"
    """`torchrun`: even a single rank gets `RANK` and torchrun's other variables. `plain`: it gets none of them, as when you
    start it by hand."""
    max_restarts: NonNegativeInt = 3
    """How often crashed workers are restarted before the node gives up. An hour without a crash resets the count."""
    restart_delay_s: PositiveFloat = 1.0
    """Delay before the first restart. It doubles with each further one, up to 60 s."""
    hang_timeout_s: NonNegativeFloat = 10_800.0
    """Restart workers that have not completed a step for this long. Evaluations, and everything before the first step, must
    take less. 0: never."""
    stop_grace_s: PositiveFloat = 270.0
    """How long the ranks have to agree on a step, write a checkpoint and exit before they are killed. The files in
    nodes/services allow for this default."""

    @model_validator(mode="after")
    def _check_program(self) -> Self:
        if self.launch == "plain" and self.num_ranks > 1:
            raise ConfigError('launch = "plain" starts a single process: remove it, or set num_ranks = 1')
        if self.module is not None and self.script is not None:
            raise ConfigError("script and module both say what to start: remove one")
        if self.module is not None and not re.fullmatch(r"\w[\w-]*(\.[\w-]+)*(?<!\.py)", self.module):
            raise ConfigError(
                f"{self.module!r} is no name of a module, such as lab.train: a file belongs in group.script, and "
                "arguments in group.script_arguments"
            )
        return self

    @property
    def program(self) -> Path | None:
        """The user's script, or the name of the user's module; None if the node launches neither."""
        return self.script if self.module is None else Path(self.module)

    def exported_threads(self) -> str:
        """The `OMP_NUM_THREADS` that the ranks keep; empty if `num_threads` counts."""
        return "" if "num_threads" in self.model_fields_set else os.environ.get("OMP_NUM_THREADS", "").strip()

    def with_exported_threads(self) -> Self:
        """The same, with that as its `num_threads`. The variable may list a number for each level of nesting."""
        first = self.exported_threads().partition(",")[0]
        return (
            self.model_copy(update={"num_threads": int(first)}) if first.isdecimal() and int(first) else self
        )


class JobConfig(StrictModel):
    """A job that you launch yourself, on any number of machines, in place of workers that the node launches."""

    listen: Annotated[str, read_by(tidy_address)] | None = None
    """Address at which the node waits for the job, such as `tcp://0.0.0.0:5610`, with an IPv6 host in brackets; none: the
    node launches its workers."""
    stops_with_node: bool = True
    """Whether a node that is stopped asks its job to stop, and waits for that up to `group.stop_grace_s`."""


class PeerConfig(StrictModel):
    """A member of the run other than this site."""

    name: SiteName
    """The peer's name."""
    public_identity: PublicIdentityText | None = None
    """The line that `p2pcodistill keygen` printed at the peer's site; none: not known yet, so the peer cannot connect."""
    address: Annotated[str, read_by(tidy_address)] | None = None
    """Where the peer listens, `tcp://host:port`. Leave it out for a peer behind NAT, which dials this site."""
    max_upload_mbit: PositiveFloat | None = None
    """Upload cap for this peer, in megabits per second; none: no cap."""
    task: dict[str, Any] | None = None
    """How this peer's model differs from this site's: keys of its `[task]`, such as `{ hidden_size = 512 }`. Each site
    that learns from the other needs this."""
    only_relays: bool = False
    """Whether the peer trains nothing, and only forwards what others send. It has no place in the topology."""
    only_tests: bool = False
    """Whether the peer trains nothing, and only tests the models of the sites with `cross_site`. It has no place in the
    topology."""

    @property
    def identity(self) -> PublicIdentity | None:
        """The parsed public identity."""
        return None if self.public_identity is None else PublicIdentity.parse(self.public_identity)


class CoreConfig(StrictModel):
    """The keys of a site's file that the core reads. Paths are relative to the folder of the file."""

    name: SiteName
    """This site's name, as its peers call it."""
    run: RunName = "run"
    """Name of the run, the same at every site. Nodes of different runs refuse each other."""
    listen: Annotated[str, read_by(tidy_address)] = "tcp://127.0.0.1:5600"
    """Address to listen on; use `tcp://0.0.0.0:PORT` to be reachable from other machines."""
    identity: Path | None = None
    """The identity file; none: `<name>.key`."""
    run_folder: Path | None = None
    """Folder for everything that this site keeps of the run; none: `runs/<run>-<name>`."""
    topology: str = DEFAULT_TOPOLOGY
    """The graph that says which sites exchange checkpoints: a name such as `ring`, a graph file, or a schedule; see
    `p2pcodistill topology --help`."""
    peers: tuple[PeerConfig, ...] = ()
    """The other members, one `[[peers]]` table each; empty for a site on its own."""
    members: tuple[SiteName, ...] = ()
    """Sites that train, in the order of a named or numbered graph; the same everywhere. Empty: sorted by name."""
    relays: tuple[SiteName, ...] = ()
    """Members to connect to besides the neighbours, so that they can relay checkpoints (between two sites behind NAT)."""
    is_relay: bool = True
    """Whether this site relays checkpoints between members that cannot connect to each other, or whose link is slow."""
    only_relays: bool = False
    """Train nothing, and only forward the encrypted connections between sites that dial this one. All others set the same
    key in their `[[peers]]` table of it."""
    only_tests: bool = False
    """Train nothing and send no weights: the script only tests the models of the sites with `cross_site`. All others set
    the same key in their `[[peers]]` table of it."""
    proxy: Annotated[str, read_by(check_proxy)] | None = None
    """Dial peers through this proxy: `http://HOST:PORT`, `https://HOST:PORT` or `socks5://HOST:PORT`, with `USER@` before
    the host if it needs a login; or `environment`, for what the variables `https_proxy` and `no_proxy` say; none: dial
    directly."""
    proxy_password_file: Path | None = None
    """A file that holds the password for the proxy. It is read again for each connection."""
    no_proxy: tuple[Annotated[str, read_by(check_rule)], ...] = ()
    """Hosts, domains and networks that are dialled without the proxy, such as `["lab.example", "10.0.0.0/8"]`."""
    revoked: tuple[SiteName, ...] = ()
    """Members whose keys are no longer trusted: they are refused, nobody waits for them, and nobody forwards this site's
    checkpoints to them. Takes effect on reload."""
    retired: tuple[SiteName, ...] = ()
    """Members that have left in good standing, or lost their keys: they are refused, and nobody waits for them, but
    what they have contributed stays in the model. Takes effect on reload."""
    former_keys: dict[SiteName, tuple[PublicIdentityText, ...]] = Field(default_factory=dict)
    """The public identities of lost keys, such as `{ tokyo = ["p2p1-..."] }`, also this site's own. They cannot connect, but
    what they have signed stays in a global model. Never list a key that was stolen."""
    max_frame_bytes: PositiveInt = 4 << 30
    """Refuse frames of teachers that are larger than this. The store may hold four times as much for the site and for each
    teacher, and at least 64 GiB."""
    max_upload_mbit: PositiveFloat | None = None
    """Upload cap for all peers together, in megabits per second, shared fairly; none: no cap."""
    max_streams: Annotated[int, Field(ge=1, le=12)] = 12
    """The most TCP connections that carry frames between this site and one peer; one more carries control messages. Lower
    it if a proxy or a firewall limits connections."""
    linger_s: NonNegativeFloat = 600.0
    """How long a finished site keeps serving its last checkpoint to students that are still training, counted from the
    last transfer. Unless it sets this key, a site that only teaches waits without a limit for students that it has never
    served."""
    metrics_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    """Port that answers HTTP requests for a page of all members (`/`), `/metrics` (Prometheus) and `/ready`; none: there
    is none."""
    metrics_host: str = "127.0.0.1"
    """Address for that port; use `0.0.0.0` to let other machines read them. They are neither encrypted nor protected."""
    group: GroupConfig = GroupConfig()
    job: JobConfig = JobConfig()
    codistillation: CodistillationConfig = CodistillationConfig()
    frames: FramesConfig = FramesConfig()

    _departures: Departures = PrivateAttr(Departures())

    @classmethod
    def upgraded(cls, table: Mapping[str, Any]) -> Mapping[str, Any]:
        """See `StrictModel`."""
        return site_file.upgraded(table)

    @model_validator(mode="after")
    def _check_job(self) -> Self:
        if self.job.listen is None:
            return self
        for key in ("script", "module", "script_arguments", "num_ranks", "launch"):
            if getattr(self.group, key) != getattr(GroupConfig(), key):
                raise ConfigError(
                    f"group.{key} is for workers that the node launches, but with job.listen, you launch them: remove one "
                    "of the two"
                )
        return self

    @model_validator(mode="after")
    def _check_relay(self) -> Self:
        if self.only_relays and self.has_own_training:
            raise ConfigError(
                "with only_relays, nothing trains here: remove group.script, group.module and job.listen"
            )
        if self.only_relays and not self.is_relay:
            raise ConfigError("with only_relays and is_relay = false, this site would do nothing: remove one")
        return self

    @model_validator(mode="after")
    def _check_testing(self) -> Self:
        if both := [name for name in self.testing_members if name in self.relay_members]:
            raise ConfigError(f"{both[0]} has both only_tests and only_relays: remove one")
        if self.only_tests and not self.has_own_training:
            raise ConfigError("only_tests needs a script that passes join test=: set group.script")
        return self

    @property
    def trains(self) -> bool:
        """Whether this site has a place in the topology."""
        return not (self.only_relays or self.only_tests)

    @property
    def testing_members(self) -> tuple[str, ...]:
        """The members that only test, by name; this site may be one."""
        others = [peer.name for peer in self.peers if peer.only_tests]
        return tuple(sorted([self.name, *others] if self.only_tests else others))

    @property
    def relay_members(self) -> tuple[str, ...]:
        """The members that only relay, by name; this site may be one."""
        others = [peer.name for peer in self.peers if peer.only_relays]
        return tuple(sorted([self.name, *others] if self.only_relays else others))

    @property
    def training_members(self) -> tuple[str, ...]:
        """The members that train, in the order in which topologies place them. Raises ConfigError."""
        others = (*self.relay_members, *self.testing_members)
        return tuple(name for name in self.ordered_members if name not in others)

    @property
    def has_own_training(self) -> bool:
        """Whether the user's code trains, as a script or a job: then `task` and `training` do not apply."""
        return self.group.program is not None or self.job.listen is not None

    @property
    def roster(self) -> Roster:
        """The members with their keys and statuses, from this file and the lead's list. `ordered_members` checks them."""
        departures, places = self._departures, {name: place for place, name in enumerate(self.members)}
        former_keys = {
            name: tuple(map(PublicIdentity.parse, keys)) for name, keys in self.former_keys.items()
        }
        former_keys.update(departures.former_keys)
        members = [
            RosterEntry(
                self.name,
                only_relays=self.only_relays,
                former_keys=former_keys.get(self.name, ()),
                only_tests=self.only_tests,
            )
        ]
        members += [
            RosterEntry(
                peer.name,
                self._status_of(peer),
                peer.identity,
                peer.address,
                peer.only_relays,
                is_placed=peer.name not in departures.unplaced,
                former_keys=former_keys.get(peer.name, ()),
                only_tests=peer.only_tests,
            )
            for peer in self.peers
        ]
        last = len(self.members) + 1
        members.sort(key=lambda one: (places.get(one.name, 0) if one.trains else last, one.name))
        return Roster(self.name, tuple(members), tuple(sorted({*self.revoked, *departures.withdrawals})))

    def _status_of(self, peer: PeerConfig) -> MemberStatus:
        if peer.name in self.revoked:
            return MemberStatus.REVOKED
        if peer.name in self.retired:
            return MemberStatus.RETIRED
        return MemberStatus.KEYLESS if peer.public_identity is None else MemberStatus.ACTIVE

    @property
    def departures(self) -> Departures:
        """What the lead's list says of former members; nothing without a lead."""
        return self._departures

    def with_departures(self, departures: Departures) -> Self:
        """This configuration, with these `departures`."""
        config = self.model_copy()
        config._departures = departures
        return config

    @property
    def ordered_members(self) -> tuple[str, ...]:
        """All members, this site included, in the order that all nodes agree on: relays come last. Raises ConfigError."""
        names = [peer.name for peer in self.peers]
        if self.name in names:
            raise ConfigError(f"the peer {self.name!r} has this site's own name: list only the other members")
        for name, count in Counter(names).items():
            if count > 1:
                raise ConfigError(f"the peer {name!r} is listed twice")
        owners: dict[tuple[int, bytes], str] = {}  # by the kind of key, and the key
        for peer in self.peers:
            identity = peer.identity
            for key in enumerate((identity.signing_key, identity.curve_key) if identity else ()):
                if (name := owners.setdefault(key, peer.name)) != peer.name:
                    raise ConfigError(
                        f"the public identities of {name!r} and {peer.name!r} have a key in common: ask each site "
                        "for its own"
                    )
        listed_as = {"relay": self.relays, "revoked member": self.revoked, "retired member": self.retired}
        for kind, members in listed_as.items():
            if strangers := [name for name in members if name not in names]:
                raise ConfigError(
                    f"the {kind} {strangers[0]!r} is not one of this site's peers ({', '.join(names) or 'it has none'})"
                )
        if unknown := [name for name in self.former_keys if name not in (self.name, *names)]:
            raise ConfigError(
                f"former_keys lists {unknown[0]!r}, which is neither this site nor one of its peers"
            )
        if both := [name for name in self.retired if name in self.revoked]:
            raise ConfigError(
                f"{both[0]!r} is both revoked and retired: leave it under `retired` if its contribution may stay, "
                "and under `revoked` if not"
            )
        relays, testing = self.relay_members, self.testing_members
        everyone = sorted(name for name in (self.name, *names) if name not in (*relays, *testing))
        listed = [name for name in self.members if name not in (*relays, *testing)]
        if testing and not everyone and not self.may_gain_members:
            raise ConfigError(
                f"{testing[0]} only tests, which takes a site that trains: list it in [[peers]]"
            )
        if relays and len(everyone) < 2 and not self.may_gain_members:
            raise ConfigError(
                f"{relays[0]} only relays, which takes at least two sites that train: list them in [[peers]]"
            )
        if self.members and sorted(listed) != everyone:
            raise ConfigError(
                f"members ({', '.join(self.members)}) must list this site and its peers ({', '.join(everyone)}), each once"
            )
        return self.roster.names

    # --- what features may override ----------------------------------------------------------------------------------

    @property
    def hello_run(self) -> str:
        """The run that hellos name. Several runs can share it, and then exchange the statements that precede agreement, if
        the digests of their topologies tell them apart."""
        return self.run

    @property
    def restarting_keys(self) -> frozenset[str]:
        """The node restarts if a reload changes one of these keys."""
        return frozenset()

    @property
    def may_gain_members(self) -> bool:
        """Whether members can be admitted during the run."""
        return False

    @property
    def training_basis(self) -> object:
        """Training that has finished is void once this changes."""
        return None

    @property
    def public_address(self) -> str | None:
        """The address at which other sites reach this site, if the site knows it."""
        return None


def identity_file_of(config: CoreConfig, base_folder: Path) -> Path:
    """The absolute path of the file with a site's secret identity."""
    return (base_folder / (config.identity or f"{config.name}.key")).absolute()


def run_folder_of(config: CoreConfig, base_folder: Path) -> Path:
    """The absolute path of a site's run folder."""
    return (base_folder / (config.run_folder or f"runs/{config.run}-{config.name}")).absolute()


def parse_peer(text: str) -> PeerConfig:
    """Parse a peer given on the command line: `NAME=tcp://HOST:PORT#PUBLIC-IDENTITY`, or `NAME=#PUBLIC-IDENTITY`.

    Raises ConfigError or IdentityError.
    """
    name, equals, rest = text.partition("=")
    address, hash_sign, identity = rest.rpartition("#")
    if not equals or not hash_sign:
        raise ConfigError(
            f"--peers {text!r}: write NAME=tcp://HOST:PORT#PUBLIC-IDENTITY, and quote it if your shell treats # specially"
        )
    name = check_site_name(name.strip())
    try:
        PublicIdentity.parse(identity)
    except IdentityError as error:
        raise ConfigError(f"--peers {name}: {error}") from None
    table = {"name": name, "public_identity": identity, "address": address.strip() or None}
    return parse_model(PeerConfig, table, source=f"--peers {name}")


class CoreSpec(StrictModel):
    """The settings that any ranks need from their node to exchange checkpoints."""

    is_typed = False

    site: str
    run: str = ""
    """Name of the run. Versions of teachers are only comparable within one run."""
    teachers: Annotated[tuple[dict[str, float], ...], Field(min_length=1)]
    """This site's teachers and their weights: one table per exchange, used in turn; a single one for a fixed graph."""
    members: tuple[str, ...] = ()
    """All members of the run, this site included."""
    num_students: NonNegativeInt
    """How many sites learn from this one; if none do, nothing is published."""
    codistillation: CodistillationConfig
    frames: FramesConfig
    max_frame_bytes: PositiveInt = 4 << 30
    default_interval_steps: PositiveInt | None = None
    """The default of the task. For a site that waits, `codistillation` is only written with an interval of its file."""

    @model_validator(mode="after")
    def _take_default_interval(self) -> Self:
        if self.default_interval_steps is not None:
            interval = {"exchange_interval_steps": self.default_interval_steps}
            self.__dict__["codistillation"] = with_defaults(self.codistillation, interval)
        return self


class LaunchSpec(CoreSpec):
    """The settings that a node passes to the ranks that it launches: a JSON file whose path is in the variable
    `P2PCODISTILL_GROUP`."""

    default_module: ClassVar[str | None] = None
    """The module that the ranks run if the site has no script."""

    link_address: str
    """`ipc://` address of the link between rank 0 and the node."""
    link_token: str
    """Distinguishes this launch of the group from earlier ones."""
    outbox_folder: Path
    """Where rank 0 puts encoded frames for the node to pick up."""
    training_folder: Path
    """Where the ranks keep their training checkpoints."""
    model_path: Path
    """Where the reference loop writes the final model (safetensors)."""
    error_path: Path
    """Where a rank that gives up writes one line about what the user has to fix; see also `machine_error_path`."""
    group: GroupConfig
    attempt: NonNegativeInt = 0
    """How often training has begun again at this site. Training checkpoints of an earlier attempt are of no use."""

    @property
    def terminated_path(self) -> Path:
        """The mark that rank 0 leaves when SIGTERM has stopped the ranks in order, before training had finished."""
        return self.error_path.with_name("group-terminated")

    @property
    def unfinished_path(self) -> Path:
        """The mark that rank 0 keeps while its run has only begun, so that it outlasts any kind of exit."""
        return self.error_path.with_name("group-unfinished")

    @property
    def needs_node_path(self) -> Path:
        """The mark that a rank leaves if its site cannot run in virtual time."""
        return self.error_path.with_name("group-needs-real-node")

    @property
    def warnings_path(self) -> Path:
        """Where any rank appends its own warnings, as events, for the node to pass on."""
        return self.error_path.with_name("group-warnings.jsonl")

    @property
    def begin_again_path(self) -> Path:
        """Where a rank writes why it has to be launched anew, without its training checkpoints."""
        return self.error_path.with_name("group-begins-again.txt")

    @property
    def machine_error_path(self) -> Path:
        """Where a rank writes one line about a failure of the machine, which may be over at the next start."""
        return self.error_path.with_stem(f"{self.error_path.stem}-machine")
