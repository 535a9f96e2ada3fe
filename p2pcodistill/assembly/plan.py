"""What follows from the features' tables in a site's file: digests, warnings, the task, and what the ranks are told."""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.config import ExchangeSpec, FormerMembers, GroupSpec, NodeConfig, Place, ledger_of
from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.language_model import KEYS_OF_THE_TEXT
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.assembly.features import used_by
from p2pcodistill.assembly.script import ignored_in_words
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import PeerConfig, identity_file_of
from p2pcodistill.core.config.strict import StrictModel, defaults_of, parse_model
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.gossip.handshake import MismatchAdvice
from p2pcodistill.core.group.program import digest_script
from p2pcodistill.core.node.plan import CorePlan, WorkersDescription
from p2pcodistill.core.runfolder import RunFolder, RunPaths, has_learnt, stage_of
from p2pcodistill.core.topology.flooded import FloodedTopology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.errors import ConfigError

if TYPE_CHECKING:
    from p2pcodistill.federated.cross_site.folder import CrossSiteSpec
    from p2pcodistill.federated.privacy.config import PrivacySpec

_INTERVALS = (
    "report_interval_steps",
    "evaluation_interval_steps",
    "checkpoint_interval_steps",
    "kept_checkpoint_interval_steps",
)


class RunDescription(StrictModel):
    """A run's `config.json`: the keys of `CoreDescription` and those of the features. A node with other settings is told
    the first key that differs, so keys come before those whose defaults they decide."""

    run: str
    name: str
    members: tuple[str, ...]
    topology: str
    global_model: bool = False
    """Whether the site's file has `[global_model]`. The keys of that table may change."""
    privacy: bool = False
    """Whether the site's file has `[privacy]`. The ledger holds the keys that may not change."""
    stage: int = 1
    """The stage of the global model. With a later stage, the members, the data and the training may change."""
    rollback: int = 0
    checkpoint: str | None = None
    withdrawals: tuple[str, ...] = ()
    """A name for each revocation, so that commands can tell which checkpoints hold a revoked member's work."""
    head_from_sums: bool = False
    """Whether `[sums]` gives the model its start."""
    task: TaskConfig
    training: TrainingConfig
    codistillation: CodistillationConfig
    frames: FramesConfig
    group: WorkersDescription


class SitePlan(CorePlan[NodeConfig]):
    """The plan of a site with all features."""

    def __init__(self, config: NodeConfig, *, base_folder: Path) -> None:
        super().__init__(config, base_folder=base_folder)
        self.may_be_corrected = config.part_of_study is None
        self.script_digest = digest_script(self.script, config.group.module)
        self.logged_at_start |= {
            "script_digest": self.script_digest,
            "testing_members": [*config.testing_members],
        }
        config.require_script_for_cross_site()
        if config.cross_site:  # any member may then pass the kept weights on to any other
            self.revocable_students = (*self.training_members, *config.testing_members)
        place = self.roster.names.index(config.name) if config.trains else 0
        self.task = config.task.located_in(base_folder).of_member(place, len(self.training_members))
        """This site's task, with absolute paths."""
        self.teacher_tasks = {
            peer.name: self._task_of(peer)
            for peer in config.peers
            if peer.task is not None and peer.name in self.teachers
        }
        """The tasks of teachers whose model is another one than this site's."""
        self.identity_file = identity_file_of(config, base_folder)
        self.privacy: PrivacySpec | None = None
        self.cross_site: CrossSiteSpec | None = None
        self.has_head_from_sums = False
        for each in used_by(config):
            each.plan(self, config)

    def _topology_on(self, graph: Topology) -> Topology:
        config = self._config
        return graph if config.global_model is None else FloodedTopology(graph, config.departures.unplaced)

    @property
    def warning(self) -> str | None:
        """See `CorePlan`."""
        other = super().warning if self._config.global_model is None else self.revocation_warning
        warnings = self.burn_in_warning or other, ignored_in_words(self._config)
        return ". ".join(filter(None, warnings)) or None

    def _digest_of(self, topology: Topology) -> bytes:
        """What hellos state of the topology. With a lead, it also stands for the run's settings and the members' keys, so
        that a site which has not agreed to a change exchanges nothing with those that have. In a global model, it stands for
        the members that the site has revoked itself, too: whoever still serves them would pass its contribution on."""
        digest = topology.digest if self._config.sums is None else self._config.sums.stated(topology.digest)
        if self._config.global_model is not None and (revoked := self.roster.having(MemberStatus.REVOKED)):
            digest = hashlib.sha256(digest + " ".join(sorted(revoked)).encode()).digest()
        if self._config.consortium is None:
            return digest
        parts = [digest.hex(), self._config.consortium.agreed, *map(str, self.keys.values())]
        if (part := self._config.part_of_study) is not None:
            parts += [self._config.run, part.digest]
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
        plain = super().mismatch_advice
        return plain._replace(
            topology=f"{plain.topology}, and the table [global_model] on both or neither, as well as [sums]. With "
            "that table, both also need the same `revoked`"
        )

    @property
    def burn_in_warning(self) -> str | None:
        """What to do if the site would finish before it may learn from its teachers. A script does not tell its steps."""
        config = self._config
        num_steps = config.training.num_steps
        burn_in_steps = config.codistillation.burn_in_of(num_steps)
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
        config, revoked = self._config, self.roster.having(MemberStatus.REVOKED)
        if (
            config.global_model is None
            or not revoked
            or self.roster.having(MemberStatus.ACTIVE) == (config.name,)
        ):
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

    def open_run_folder(self) -> RunFolder:
        """See `CorePlan`. A job tells by the folder for checkpoints whether it shares a disk with its node."""
        folder = super().open_run_folder()
        if self._config.global_model is not None:
            with contextlib.suppress(OSError):  # the ranks say what follows
                folder.checkpoints.mkdir(FOLDER_MODE, exist_ok=True)
        return folder

    def _require_ready(self) -> None:
        """Raise UserError unless all features are ready. A run with a privacy ledger needs its table."""
        config = self._config
        for each in used_by(config):
            each.require_ready(self, config)
        if (
            config.privacy is None
            and (path := ledger_of(self.identity_file, config.name, config.hello_run)).exists()
        ):
            raise ConfigError(
                f"this run has the privacy ledger {path}, but the site's file has no table [privacy]: restore the table, or "
                "begin a run with another name"
            )

    def _tolerance(self) -> dict[str, Any]:
        """How often training reports, evaluates and saves may change, too. In a later stage, all but the model may."""
        config, tolerance = self._config, super()._tolerance()
        tolerance["defaults"] |= {"task": defaults_of(config.task), "training": defaults_of(config.training)}
        tolerance["defaults"] |= {
            "global_model": False,
            "privacy": False,
            "stage": 1,
            "head_from_sums": False,
        }
        tolerance["may_change"] += [f"training.{key}" for key in _INTERVALS]
        tolerance["may_change"] += ["rollback", "checkpoint", "withdrawals", "task.may_differ"]
        if config.task.name == "table" and not has_learnt(
            self.run_folder
        ):  # it may have stopped at unlike codes
            tolerance["may_change"].append("task.format")
        if config.global_model is not None or not config.has_own_training:
            # The reference loop deals its data anew, and the state of a global model fits any number.
            tolerance["may_change"].append("group.num_ranks")
        if (
            config.task.name == "language-model"
            and config.global_model is not None
            and config.privacy is None
        ):
            tolerance["may_change"] += [f"task.{key}" for key in KEYS_OF_THE_TEXT]
        if self.stage > stage_of(self.run_folder):
            tolerance["may_change"] += ["stage", "members", "topology", "training", "frames", "group"]
            tolerance["may_change"] += [f"task.{key}" for key in self.task.not_of_the_model]
        return tolerance

    def _describe(self) -> RunDescription:
        config = self._config
        return RunDescription(
            **dict(super()._describe()),
            global_model=config.global_model is not None,
            privacy=config.privacy is not None,
            stage=self.stage,
            rollback=0 if config.global_model is None else config.global_model.rollback,
            checkpoint=config.global_model.checkpoint if config.global_model else None,
            withdrawals=self.roster.withdrawn if config.global_model else (),
            head_from_sums=self.has_head_from_sums,
            task=config.task,
            training=config.training,
        )

    def exchange_spec(self) -> ExchangeSpec:
        """See `CorePlan`."""
        config = self._config
        told: dict[str, Any] = dict(super().exchange_spec()) | {"cross_site": self.cross_site}
        if config.only_tests:
            told["codistillation"] = CodistillationConfig(local=config.codistillation.local)
            return ExchangeSpec(**told)
        return ExchangeSpec(
            **told,
            global_model=config.global_model,
            former=FormerMembers(
                revoked=self.roster.having(MemberStatus.REVOKED),
                retired=self.roster.having(MemberStatus.RETIRED),
                withdrawals=self.roster.withdrawn,
            ),
            sums=config.sums,
            result=config.result_in(self.run_folder),
            checkpoint_folder=RunPaths(self.run_folder).checkpoints.resolve(),
            asks_for_own_model=config.global_model is not None
            and "own_model_share" in config.global_model.model_fields_set,
        )

    def group_spec(self, folder: RunPaths, *, link_address: str, link_token: str) -> GroupSpec:
        """See `CorePlan`."""
        config = self._config
        launch = super().group_spec(folder, link_address=link_address, link_token=link_token)
        return GroupSpec(
            **dict(launch) | dict(self.exchange_spec()),
            task=self.task,
            training=config.training.of_site(config.name, starts_alike=config.starts_alike),
            teacher_tasks=self.teacher_tasks,
            privacy=self.privacy,
            place=Place() if config.only_relays else Place.of(config),
            trains_baseline=config.trains_baseline,
        )
