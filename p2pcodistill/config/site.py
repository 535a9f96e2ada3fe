"""Configuration models: `NodeConfig` is a site's file (see `nodes/`), `GroupSpec` is what a node passes to its ranks.

`simulation/scenario/model.py` embeds these models in scenario files. One file describes a run completely. The names of
fields include their unit, and `docs/reference/configuration.md` lists them with their docstrings.
"""

from __future__ import annotations

import itertools
from datetime import date
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from p2pcodistill.config.cards import FIGURES, CardsConfig
from p2pcodistill.config.codistillation import CodistillationConfig as CodistillationConfig
from p2pcodistill.config.codistillation import FramesConfig as FramesConfig
from p2pcodistill.config.consortium import ConsortiumConfig, PublicIdentityText
from p2pcodistill.config.global_model import MAX_MEMBERS, GlobalModelConfig
from p2pcodistill.config.length import choose_passes
from p2pcodistill.config.privacy import PrivacyConfig, PrivacySpec, fit_to_privacy
from p2pcodistill.config.proxy import check_proxy, check_rule
from p2pcodistill.config.roster import Departures, Member, Roster, Status
from p2pcodistill.config.strict import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    SiteName,
    StrictModel,
    parse_model,
    read_by,
)
from p2pcodistill.config.sums import SumsConfig, check_sums
from p2pcodistill.config.tasks import LanguageModelConfig, TaskConfig, take_suggestions
from p2pcodistill.config.training import TrainingConfig as TrainingConfig
from p2pcodistill.errors import ConfigError, IdentityError
from p2pcodistill.identity import PublicIdentity, check_site_name, tidy_address


class GroupConfig(StrictModel):
    """The site's workers."""

    num_ranks: PositiveInt = 1
    """DDP workers on this machine; with GPUs, one for each GPU."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto`: one GPU for each rank, or the CPU if there are none."""
    num_threads: PositiveInt = 1
    """CPU threads of each rank."""
    script: Path | None = None
    """Your own training script, which calls `p2pcodistill.join`, in place of the reference loop; torchrun runs several
    ranks. It starts in the folder in which the node was started, and finds the run folder in `P2PCODISTILL_RUN_FOLDER`."""
    script_arguments: tuple[str, ...] = ()
    """Arguments for your script."""
    max_restarts: NonNegativeInt = 3
    """How often crashed workers are restarted before the node gives up. An hour without a crash resets the count."""
    restart_delay_s: PositiveFloat = 1.0
    """Delay before the first restart. It doubles with each further restart, up to 60 s."""
    hang_timeout_s: NonNegativeFloat = 10_800.0
    """Restart workers that have not completed a step for this long. Evaluations, and everything before the first step, must
    take less. 0: never."""
    stop_grace_s: PositiveFloat = 270.0
    """How long the ranks have to agree on a step, write a checkpoint and exit before they are killed. The service files in
    nodes/services allow for this default."""


class JobConfig(StrictModel):
    """A job that you launch yourself, on any number of machines, in place of workers that the node launches."""

    listen: Annotated[str, read_by(tidy_address)] | None = None
    """Address at which the node waits for the job, such as `tcp://0.0.0.0:5610`; none: the node launches its workers."""
    stops_with_node: bool = True
    """Whether a node that is stopped asks its job to stop, and waits for that up to `group.stop_grace_s`. Otherwise, the job
    trains on, and attaches again when the node is back."""


class PeerConfig(StrictModel):
    """A member of the run other than this site."""

    name: SiteName
    """The peer's name."""
    public_identity: Annotated[str, read_by(lambda text: str(PublicIdentity.parse(text)))] | None = None
    """The line that `p2pcodistill keygen` printed at the peer's site; none: not known yet, so the peer cannot connect."""
    address: Annotated[str, read_by(tidy_address)] | None = None
    """Where the peer listens, `tcp://host:port`. Leave it out for a peer behind NAT, which dials this site."""
    max_upload_mbit: PositiveFloat | None = None
    """Upload cap for this peer, in megabits per second; none: no cap."""
    task: dict[str, Any] | None = None
    """What this peer's model has other than this site's: keys of its `[task]`, such as `{ hidden_size = 512 }`. Each site
    that learns from the other needs this."""
    only_relays: bool = False
    """Whether the peer trains nothing, and only passes on what others send. It has no place in the topology."""

    @property
    def identity(self) -> PublicIdentity | None:
        """The parsed public identity."""
        return None if self.public_identity is None else PublicIdentity.parse(self.public_identity)


class NodeConfig(StrictModel):
    """A site's file: `p2pcodistill node FILE`. Paths are relative to the folder of the file."""

    name: SiteName
    """This site's name, as its peers call it."""
    run: SiteName = "run"
    """Name of the run, the same at every site. Nodes of different runs refuse each other."""
    listen: Annotated[str, read_by(tidy_address)] = "tcp://127.0.0.1:5600"
    """Address to listen on; use `tcp://0.0.0.0:PORT` to be reachable from other machines."""
    identity: Path | None = None
    """The identity file; none: `<name>.key`."""
    run_folder: Path | None = None
    """Folder for everything that this site keeps of the run; none: `runs/<run>-<name>`."""
    topology: str = "pair"
    """Who teaches whom: a name such as `ring`, a graph file, or a schedule; see `p2pcodistill topology --help`."""
    peers: tuple[PeerConfig, ...] = ()
    """The other members, one `[[peers]]` table each; empty for a site on its own."""
    members: tuple[SiteName, ...] = ()
    """Sites that train, in the order in which named topologies place them; the same everywhere. Empty: sorted by name."""
    relays: tuple[SiteName, ...] = ()
    """Members to connect to besides the neighbours, so that they can relay checkpoints (between two sites behind NAT)."""
    is_relay: bool = True
    """Whether this site relays checkpoints between members that cannot connect to each other."""
    only_relays: bool = False
    """Train nothing, and only pass on the encrypted connections between sites that dial this one. It needs neither data nor
    PyTorch. All others set the same key in their `[[peers]]` table of it."""
    relays_may_read: bool = True
    """Whether a member with `only_relays` gets this site's checkpoints and card if it, or a member behind it, runs a version
    before 0.2.0, which needs this. The node then warns. With `false`, the site exchanges nothing that way. With `[sums]`,
    which those versions lack, it never does."""
    proxy: Annotated[str, read_by(check_proxy)] | None = None
    """Dial peers through this proxy: `http://HOST:PORT`, `https://HOST:PORT` or `socks5://HOST:PORT`, with `USER@` before
    the host if it needs a login; or `environment`, for what the variables `https_proxy` and `no_proxy` say; none: dial
    directly."""
    proxy_password_file: Path | None = None
    """A file that holds the password for the proxy. It is read again for each connection."""
    no_proxy: tuple[Annotated[str, read_by(check_rule)], ...] = ()
    """Hosts, domains and networks that are dialled without the proxy, such as `["lab.example", "10.0.0.0/8"]`."""
    revoked: tuple[SiteName, ...] = ()
    """Members whose keys are no longer trusted: they are refused, nobody waits for them, and nobody passes this site's
    checkpoints on to them. In a global model, the site then only exchanges with members that have revoked the same. Takes
    effect on reload."""
    retired: tuple[SiteName, ...] = ()
    """Members that have left as friends, or lost their keys: they are refused, and nobody waits for them, but what they have
    contributed stays in the model. Takes effect on reload."""
    former_keys: dict[SiteName, tuple[PublicIdentityText, ...]] = Field(default_factory=dict)
    """The public identities of lost keys, such as `{ tokyo = ["p2p1-..."] }`, also this site's own. They cannot connect, but
    what they have signed stays in a global model. Never list a key that was stolen."""
    last_day: date | None = None
    """When this day has ended (UTC), such as `2027-03-31`, the node stops and does not start again; none: no limit. In a run
    with a lead, a site can only bring the run's own forward."""
    max_frame_bytes: PositiveInt = 4 << 30
    """Refuse frames of teachers that are larger than this. A model whose frames could outgrow it is refused at the start."""
    max_upload_mbit: PositiveFloat | None = None
    """Upload cap for all peers together, in megabits per second, shared fairly; none: no cap."""
    linger_s: NonNegativeFloat = 600.0
    """How long a finished site keeps serving its last checkpoint to students that are still training, counted from the last
    chunk that any of them received."""
    metrics_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    """Port that answers HTTP requests for a page of all members (`/`), `/metrics` (Prometheus) and `/ready`; none: there
    is none."""
    metrics_host: str = "127.0.0.1"
    """Address for that port; use `0.0.0.0` to let other machines read them. They are neither encrypted nor protected."""
    trains_baseline: bool = False
    """After the run, train the same task alone, to see whether this site has gained. This doubles its training time."""
    cards: CardsConfig | None = None
    consortium: ConsortiumConfig | None = None
    group: GroupConfig = GroupConfig()
    job: JobConfig = JobConfig()
    task: TaskConfig = LanguageModelConfig()
    training: TrainingConfig = TrainingConfig()
    codistillation: CodistillationConfig = CodistillationConfig()
    frames: FramesConfig = FramesConfig()
    global_model: GlobalModelConfig | None = None
    sums: SumsConfig | None = None
    privacy: PrivacyConfig | None = None

    _departures: Departures = PrivateAttr(Departures())

    _take_suggestions = model_validator(mode="after")(take_suggestions)
    _choose_passes = model_validator(mode="after")(choose_passes)
    _check_sums = model_validator(mode="after")(check_sums)
    _fit_to_privacy = model_validator(mode="after")(fit_to_privacy)

    @model_validator(mode="after")
    def _check_global_model(self) -> Self:
        if self.global_model is None:
            return self
        if len(self.peers) >= MAX_MEMBERS:
            raise ConfigError(
                f"a global model can have at most {MAX_MEMBERS} members, since each holds the contributions of all: for "
                "more sites, remove [global_model], and let neighbours codistil or average"
            )
        unfit = {
            "task.shared": self.uses_task and self.task.exchanges_predictions,
            "training.average_decay": self.uses_task and self.training.average_decay > 0,
            "codistillation.published_average_decay": self.codistillation.published_average_decay > 0,
            "the task of a peer": any(peer.task is not None for peer in self.peers),
        }
        for key, is_set in unfit.items():
            if is_set:
                raise ConfigError(
                    f"{key} is for sites that keep models of their own, but with [global_model], all have the same: remove "
                    "one of the two"
                )
        return self

    @model_validator(mode="after")
    def _check_figures(self) -> Self:
        if self.trains_baseline and not self.uses_task:
            raise ConfigError("trains_baseline needs a site at which the node trains [task]: remove it")
        if self.privacy is None:
            return self
        if self.trains_baseline:
            raise ConfigError("trains_baseline would save a model that [privacy] does not cover: remove it")
        if figures := [name for name in (self.cards.fields if self.cards else ()) if name in FIGURES]:
            raise ConfigError(
                f"cards.fields lists {', '.join(figures)}, but [privacy] does not cover figures of this site's data: "
                "list only progress, links and waiting"
            )
        return self

    @property
    def starts_alike(self) -> bool:
        """Whether all sites derive the same initial weights from `training.seed`."""
        return self.task.starts_alike or self.global_model is not None

    @model_validator(mode="after")
    def _check_job(self) -> Self:
        if self.job.listen is None:
            return self
        for key in ("script", "script_arguments", "num_ranks"):
            if getattr(self.group, key) != getattr(GroupConfig(), key):
                raise ConfigError(
                    f"group.{key} is for workers that the node launches, but with job.listen, you launch them: remove one "
                    "of the two"
                )
        return self

    @model_validator(mode="after")
    def _check_relay(self) -> Self:
        if self.only_relays and self.has_own_training:
            raise ConfigError("with only_relays, nothing trains here: remove group.script and job.listen")
        if self.only_relays and not self.is_relay:
            raise ConfigError("with only_relays and is_relay = false, this site would do nothing: remove one")
        return self

    @property
    def uses_task(self) -> bool:
        """Whether the reference loop trains `task` here."""
        return not (self.has_own_training or self.only_relays)

    @property
    def lets_relays_read(self) -> bool:
        """No release that needs a relay to read can be in a run with `[sums]`, so only a lie would ask for it there."""
        return self.relays_may_read and self.sums is None

    @property
    def relay_members(self) -> tuple[str, ...]:
        """The members that only relay, by name; this site may be one."""
        others = [peer.name for peer in self.peers if peer.only_relays]
        return tuple(sorted([self.name, *others] if self.only_relays else others))

    @property
    def training_members(self) -> tuple[str, ...]:
        """The members that train, in the order in which topologies place them. Raises ConfigError."""
        relays = self.relay_members
        return tuple(name for name in self.ordered_members if name not in relays)

    @property
    def has_own_training(self) -> bool:
        """Whether the user's code trains, as a script or a job: then `task` and `training` do not apply."""
        return self.group.script is not None or self.job.listen is not None

    @property
    def roster(self) -> Roster:
        """The members with their keys and statuses, from this file and the lead's list. `ordered_members` checks them."""
        departures, places = self._departures, {name: place for place, name in enumerate(self.members)}
        former_keys = {
            name: tuple(map(PublicIdentity.parse, keys)) for name, keys in self.former_keys.items()
        }
        former_keys.update(departures.former_keys)
        members = [
            Member(self.name, only_relays=self.only_relays, former_keys=former_keys.get(self.name, ()))
        ]
        members += [
            Member(
                peer.name,
                self._status_of(peer),
                peer.identity,
                peer.address,
                peer.only_relays,
                is_placed=peer.name not in departures.unplaced,
                former_keys=former_keys.get(peer.name, ()),
            )
            for peer in self.peers
        ]
        last = len(self.members) + 1
        members.sort(key=lambda one: (last if one.only_relays else places.get(one.name, 0), one.name))
        return Roster(self.name, tuple(members), tuple(sorted({*self.revoked, *departures.withdrawals})))

    def _status_of(self, peer: PeerConfig) -> Status:
        if peer.name in self.revoked:
            return Status.REVOKED
        if peer.name in self.retired:
            return Status.RETIRED
        return Status.KEYLESS if peer.public_identity is None else Status.ACTIVE

    @property
    def departures(self) -> Departures:
        """What the lead's list says of former members; nothing without a lead."""
        return self._departures

    def with_departures(self, departures: Departures) -> NodeConfig:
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
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"the peer {name!r} is listed twice")
        known = [(peer.name, peer.identity) for peer in self.peers if peer.identity is not None]
        for (name, identity), (other, its_identity) in itertools.combinations(known, 2):
            if identity.has_key_of(its_identity):
                raise ConfigError(
                    f"the public identities of {name!r} and {other!r} have a key in common: ask each site for its own"
                )
        for name in self.relays:
            if name not in names:
                raise ConfigError(
                    f"the relay {name!r} is not one of this site's peers ({', '.join(names) or 'it has none'})"
                )
        for key, gone in (("revoked", self.revoked), ("retired", self.retired)):
            for name in gone:
                if name not in names:
                    raise ConfigError(
                        f"the {key} member {name!r} is not one of this site's peers ({', '.join(names) or 'it has none'})"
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
        relays = self.relay_members
        everyone = sorted(name for name in (self.name, *names) if name not in relays)
        listed = [name for name in self.members if name not in relays]
        if relays and len(everyone) < 2 and self.consortium is None:  # otherwise it waits for them
            raise ConfigError(
                f"{relays[0]} only relays, which takes at least two sites that train: list them in [[peers]]"
            )
        if self.members and sorted(listed) != everyone:
            raise ConfigError(
                f"members ({', '.join(self.members)}) must list this site and its peers ({', '.join(everyone)}), each once"
            )
        return self.roster.names


def identity_file_of(config: NodeConfig, base_folder: Path) -> Path:
    """The absolute path of the file with a site's secret identity."""
    return (base_folder / (config.identity or f"{config.name}.key")).absolute()


def run_folder_of(config: NodeConfig, base_folder: Path) -> Path:
    """The absolute path of a site's run folder."""
    return (base_folder / (config.run_folder or f"runs/{config.run}-{config.name}")).absolute()


class FormerMembers(StrictModel):
    """Those who have left a global model."""

    revoked: tuple[str, ...] = ()
    """Teachers whose contributions do not count."""
    retired: tuple[str, ...] = ()
    """Teachers whose contributions stay as they are."""
    withdrawals: tuple[str, ...] = ()
    """A name for each revocation after which the model must owe that member nothing."""


class ExchangeSpec(StrictModel):
    """What any ranks have to be told by their node to take part in the exchange."""

    site: str
    run: str = ""
    """Name of the run. Versions of teachers are only comparable within one run."""
    teachers: Annotated[tuple[dict[str, float], ...], Field(min_length=1)]
    """This site's teachers and their weights: one table per exchange, used in turn; a single one for a fixed graph."""
    num_students: NonNegativeInt
    """How many sites learn from this one; if none do, nothing is published."""
    codistillation: CodistillationConfig
    frames: FramesConfig
    sums: SumsConfig | None = None
    global_model: GlobalModelConfig | None = None
    """If given, `teachers` names the other members of the global model."""
    former: FormerMembers = FormerMembers()
    max_frame_bytes: PositiveInt = 4 << 30
    asks_for_own_model: bool = False
    """Whether the site's file sets `global_model.own_model_share` itself."""


class Place(StrictModel):
    """Which of the members that train a site is. Sites with the same corpus divide it by this."""

    index: NonNegativeInt = 0
    num_members: PositiveInt = 1
    seed: NonNegativeInt = 0
    """The run's seed for the order of examples. Unlike that of a site's training, it is the same at all members."""
    members: tuple[str, ...] = ()
    """The names of the members that train, in their order."""

    @classmethod
    def of(cls, config: NodeConfig) -> Place:
        """The place of the site with this file."""
        members, training = config.training_members, config.training
        seed = training.seed if training.order_seed is None else training.order_seed
        return cls(index=members.index(config.name), num_members=len(members), seed=seed, members=members)


class GroupSpec(ExchangeSpec):
    """What a node tells the ranks that it launches: a JSON file whose path is in the variable `P2PCODISTILL_GROUP`."""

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
    task: TaskConfig
    training: TrainingConfig
    teacher_tasks: dict[str, TaskConfig] = Field(default_factory=dict)
    """The tasks of teachers whose model is another one, by their names."""
    privacy: PrivacySpec | None = None
    place: Place = Place()
    trains_baseline: bool = False
    attempt: NonNegativeInt = 0
    """How often training has begun again at this site. Training checkpoints of an earlier attempt are of no use."""

    @property
    def terminated_path(self) -> Path:
        """The mark that rank 0 leaves when SIGTERM has stopped the ranks in order, before training had finished."""
        return self.error_path.with_name("group-terminated")

    @property
    def begin_again_path(self) -> Path:
        """Where a rank writes why it has to be launched anew, without its training checkpoints."""
        return self.error_path.with_name("group-begins-again.txt")

    @property
    def machine_error_path(self) -> Path:
        """Where a rank writes one line about a failure of the machine, which may be over at the next start."""
        return self.error_path.with_stem(f"{self.error_path.stem}-machine")


GROUP_SPEC_VARIABLE = "P2PCODISTILL_GROUP"
RUN_FOLDER_VARIABLE = "P2PCODISTILL_RUN_FOLDER"
NODE_VARIABLE = "P2PCODISTILL_NODE"
JOB_KEY_VARIABLE = "P2PCODISTILL_JOB_KEY"
MAY_DIVERGE_VARIABLE = "P2PCODISTILL_MAY_DIVERGE"
"""If set, training goes on when weights are no longer finite: a diverged run is a result of a simulation, too."""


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
