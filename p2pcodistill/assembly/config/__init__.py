"""A site's whole file, and all that a node tells its ranks: the core's keys, joined with the tables of the features.

`NodeConfig` lists those tables, and each feature checks what its own mean for the others. `simulation/scenario/model.py`
embeds the same tables in scenario files. One file describes a run completely. The names of fields include their unit,
and `docs/reference/configuration.md` lists them with their docstrings.
"""

from __future__ import annotations

from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

from pydantic import Field, PrivateAttr, model_validator

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.base import take_suggestions
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.assembly.features import feature, used_by
from p2pcodistill.core.config.site import CoreConfig, CoreSpec, GroupConfig, LaunchSpec
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveInt,
    StrictModel,
    late,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.results.events import ResultSpec


def _table(folder: str, name: str) -> type:
    """A type that imports the feature in `folder` when a file has a value for it."""
    return late(lambda _: feature(folder).tables[name])


if TYPE_CHECKING:
    from p2pcodistill.cards.config import CardsConfig as _CardsConfig
    from p2pcodistill.consortium.config import ConsortiumConfig as _ConsortiumConfig
    from p2pcodistill.consortium.study.config import PartOfStudy
    from p2pcodistill.consortium.study.config import StudyConfig as _StudyConfig
    from p2pcodistill.core.runfolder import RunPaths
    from p2pcodistill.federated.cross_site.folder import CrossSiteSpec as _CrossSiteSpec
    from p2pcodistill.federated.global_model.config import GlobalModelConfig as _GlobalModelConfig
    from p2pcodistill.federated.privacy.config import PrivacyConfig as _PrivacyConfig
    from p2pcodistill.federated.privacy.config import PrivacySpec as _PrivacySpec
    from p2pcodistill.federated.sums.config import SumsConfig as _SumsConfig
else:
    _CardsConfig = _table("cards", "cards")
    _ConsortiumConfig = _table("consortium", "consortium")
    _StudyConfig = _table("consortium", "study")
    _CrossSiteSpec = _table("federated.cross_site", "spec")
    _GlobalModelConfig = _table("federated.global_model", "global_model")
    _PrivacyConfig = _table("federated.privacy", "privacy")
    _PrivacySpec = _table("federated.privacy", "spec")
    _SumsConfig = _table("federated.sums", "sums")


class NodeConfig(CoreConfig):
    """A site's file: `p2pcodistill node FILE`. Paths are relative to the folder of the file."""

    last_day: date | None = None
    """When this day has ended (UTC), such as `2027-03-31`, the node stops and does not start again; none: no limit."""
    trains_baseline: bool = False
    """After the run, train a local-only baseline with the same task or script, to see whether this site has gained.
    This doubles its training time."""
    cross_site: bool = False
    """After the run, send this site's final weights to all members that set this key or only test, and not just to its
    neighbours. The site then tests their models. It also saves the average of those that were trained with averaging,
    which is the consensus model."""
    cards: _CardsConfig | None = None
    consortium: _ConsortiumConfig | None = None
    study: _StudyConfig | None = None
    task: TaskConfig = LanguageModelConfig()
    training: TrainingConfig = TrainingConfig()
    global_model: _GlobalModelConfig | None = None
    sums: _SumsConfig | None = None
    privacy: _PrivacyConfig | None = None

    passes_cards_on: ClassVar[bool] = True
    """Even a site without `[cards]` passes on those of others, and shows them."""

    _part_of_study: PartOfStudy | None = PrivateAttr(None)

    _take_suggestions = model_validator(mode="after")(take_suggestions)

    @model_validator(mode="after")
    def _check_features(self) -> Self:
        if self.trains_baseline and (self.only_relays or self.job.listen is not None):
            raise ConfigError(
                "trains_baseline needs a site whose node launches the training itself: remove it"
            )
        for each in used_by(self):
            each.check(self)
        return self

    def require_script_for_cross_site(self) -> None:
        """Raises ConfigError. This is no validator, since a run's file has the key and names no script."""
        if self.cross_site and self.uses_task:
            raise ConfigError(
                "cross_site (--cross-site) is for scripts: set group.script, or leave it out, and score the models of "
                "a built-in task with `p2pcodistill evaluate`"
            )

    def result_in(self, run_folder: Path) -> ResultSpec | None:
        """What the ranks have to know to write the kept model there; None if they are not to."""
        if not self.group.saves_model:
            return None
        return ResultSpec(
            run_folder=run_folder.resolve(), run=self.run, site=self.name, is_alone=not self.peers
        )

    @property
    def has_cross_site(self) -> bool:
        """Whether the site gets the members' kept weights."""
        return self.only_tests or (self.cross_site and not self.only_relays)

    @property
    def part_of_study(self) -> PartOfStudy | None:
        """None unless this is one run of a study."""
        return self._part_of_study

    def as_part(self, part: PartOfStudy, run_folder: Path, group: GroupConfig) -> Self:
        """One run of this study. It is named like its folder."""
        config = self.model_copy(update={"run": run_folder.name, "run_folder": run_folder, "group": group})
        config._part_of_study = part
        return config

    @property
    def hello_run(self) -> str:
        """All runs of a study name the study."""
        return self.run if self._part_of_study is None else self._part_of_study.study

    @property
    def restarting_keys(self) -> frozenset[str]:
        """The ranks of a global model are told at their launch whose contributions count."""
        return frozenset(() if self.global_model is None else ("revoked", "retired"))

    @property
    def training_basis(self) -> object:
        """A global model is trained again after a revocation or a rollback."""
        return None if self.global_model is None else (self.roster.withdrawals, self.global_model.rollback)

    @property
    def public_address(self) -> str | None:
        """The address that the site has told its lead."""
        return None if self.consortium is None else self.consortium.address

    @property
    def may_gain_members(self) -> bool:
        """Whether the run has a lead, who admits members."""
        return self.consortium is not None

    @property
    def starts_alike(self) -> bool:
        """Whether all sites derive the same initial weights from `training.seed`."""
        return self.task.starts_alike or self.global_model is not None

    @property
    def could_average(self) -> bool:
        """Whether the site receives weights that it might average, and its file says nothing of that."""
        table = self.codistillation
        is_settled = "averaging_share" in table.model_fields_set or table.averaging_share or self.consortium
        has_no_weights = not self.trains or (self.uses_task and self.task.exchanges_predictions)
        is_unfit = has_no_weights or self.global_model is not None or table.teacher_precision != "float32"
        return any(peer.task is None for peer in self.peers) and not (is_settled or is_unfit)

    @property
    def has_task_keys(self) -> bool:
        """Whether `task` and `training` apply, or the file has them all the same."""
        return self.uses_task or not self.model_fields_set.isdisjoint(("task", "training"))

    @property
    def uses_task(self) -> bool:
        """Whether the reference loop trains `task` here."""
        return not (self.has_own_training or self.only_relays)


class FormerMembers(StrictModel):
    """Those who have left a global model."""

    revoked: tuple[str, ...] = ()
    """Teachers whose contributions do not count."""
    retired: tuple[str, ...] = ()
    """Teachers whose contributions stay as they are."""
    withdrawals: tuple[str, ...] = ()
    """A name for each revocation after which the model must owe that member nothing."""


class ExchangeSpec(CoreSpec):
    """What any ranks have to be told by their node, with the tables of the features that they take part in."""

    sums: _SumsConfig | None = None
    global_model: _GlobalModelConfig | None = None
    """If given, `teachers` names the other members of the global model."""
    former: FormerMembers = FormerMembers()
    checkpoint_folder: Path | None = None
    """Where the node keeps the checkpoints of the global model."""
    asks_for_own_model: bool = False
    """Whether the site's file sets `global_model.own_model_share` itself."""
    cross_site: _CrossSiteSpec | None = None
    result: ResultSpec | None = None

    @property
    def has_cross_site(self) -> bool:
        """Whether the site gets the members' kept weights."""
        return self.cross_site is not None

    @property
    def only_tests(self) -> bool:
        """Whether the site has that key."""
        return self.cross_site is not None and self.site not in self.cross_site.members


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
        members, seed = config.training_members, cls.seed_of(config.training)
        index = (*members, *config.testing_members).index(config.name)
        return cls(index=index, num_members=len(members), seed=seed, members=members)

    @staticmethod
    def seed_of(training: TrainingConfig) -> int:
        """The `seed` of a site with this table."""
        return training.seed if training.order_seed is None else training.order_seed


class GroupSpec(ExchangeSpec, LaunchSpec):
    """What a node tells the ranks that it launches, with all that the reference loop needs."""

    default_module: ClassVar[str | None] = "p2pcodistill.training.trainer.main"

    task: TaskConfig
    training: TrainingConfig
    teacher_tasks: dict[str, TaskConfig] = Field(default_factory=dict)
    """The tasks of teachers whose model is another one, by their names."""
    privacy: _PrivacySpec | None = None
    place: Place = Place()
    trains_baseline: bool = False

    @classmethod
    def without_node(cls, config: NodeConfig, paths: RunPaths, **fields: Any) -> GroupSpec:
        """For ranks that no node launches, and that keep their files at `paths`. The `fields` replace the usual ones."""
        usual: dict[str, Any] = {
            "site": config.name,
            "teachers": ({},),
            "num_students": 0,
            "link_address": "",
            "link_token": "",
            "outbox_folder": paths.outbox,
            "training_folder": paths.training,
            "model_path": paths.model,
            "error_path": paths.group_error,
            "group": config.group,
            "task": config.task,
            "training": config.training.of_site(config.name, starts_alike=config.starts_alike),
            "codistillation": config.codistillation,
            "frames": config.frames,
        }
        return cls(**usual | fields)


def ledger_of(identity_file: Path, site: str, run: str) -> Path:
    """Where the ledger of a run is: beside the site's identity, since run folders get deleted."""
    return identity_file.with_name(f"{site}.ledgers") / f"{run}.ledger"


MAY_DIVERGE_VARIABLE = "P2PCODISTILL_MAY_DIVERGE"
"""If set, training goes on when weights are no longer finite: a diverged run is a result of a simulation, too."""
