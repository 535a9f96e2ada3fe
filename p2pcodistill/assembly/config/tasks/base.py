"""The keys that all tasks have, and what their configurations share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

from pydantic import model_validator

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.config.codistillation import USUAL_BURN_IN_STEPS, burn_in_within
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveInt,
    StrictModel,
    with_defaults,
)
from p2pcodistill.errors import ConfigError

HUB_PREFIX = "hf:"
"""Marks an entry of `data` as a data set of the Hugging Face hub instead of a path; see `data/hub.py`."""
DATA_FRAME = Path("(data frame)")
"""An entry of `data` or `held_out` that stands for the rows which `p2pcodistill.run_site` will be given."""


def is_hub_source(entry: Path) -> bool:
    """Whether an entry of `data` or `held_out` is a data set of the hub."""
    return str(entry).startswith(HUB_PREFIX)


def entry_in(base_folder: Path, entry: Path) -> Path:
    """The absolute path of an entry of `data` or `held_out`, relative to `base_folder`. Data sets of the hub stay the same,
    unless there is a folder of that name."""
    if entry == DATA_FRAME:
        return entry
    if not is_hub_source(entry):
        return (base_folder / entry).absolute()
    name, *rest = re.split("(?=[:#])", str(entry).removeprefix(HUB_PREFIX), maxsplit=1)
    folder = (base_folder / name).absolute()
    return Path(HUB_PREFIX + str(folder) + "".join(rest)) if name and folder.is_dir() else entry


class SharedExamplesConfig(StrictModel):
    """Examples that all sites know, on which they exchange predictions instead of weights."""

    data: tuple[Path, ...] = ()
    """Files or folders with these examples, the same at all sites; they need no labels. Empty: some of the task's data
    are set aside for this, if all sites have the same."""
    max_examples: PositiveInt = 1000
    """Use at most this many."""
    batch_size: NonNegativeInt = 8
    """Shared examples per step and rank, beside the site's own; 0: exchange weights all the same, for comparisons."""
    num_labelled: NonNegativeInt = 0
    """For texts: the first this many in `data` have labels, which are only used to check the neighbours' predictions.
    Label 50 or more if these have no class in common with this site."""


class DataSource(StrictModel):
    """Where a task's examples come from; the keys that all tasks have."""

    if TYPE_CHECKING:
        name: str  # each task has a literal of its own

    local_keys: ClassVar[frozenset[str]] = frozenset()
    """The task's own keys that do not decide its model, so that sites may differ in them."""
    reads_shared_labels: ClassVar[bool] = False
    """Whether the task knows `shared.num_labelled`."""
    is_built_in: ClassVar[bool] = True
    may_count_classes: ClassVar[bool] = True
    """False for a task that never offers `class_counts`, so that no site can tell how frequent classes are."""
    examples_name: ClassVar[str] = "examples"
    """What people call the examples that the task counts."""

    data: tuple[Path, ...] = ()
    """Files or folders with this site's data; empty: this site's part of the data that comes with the task."""
    held_out: tuple[Path, ...] = ()
    """Files or folders to evaluate on; empty: a part of `data`, which is then not trained on."""
    held_out_half: Literal["first", "second"] | None = None
    """Evaluate on this random half of the held-out data, and fit distillation weights on the other; none: both use all.
    Groups stay whole, except in a language model's text."""
    shards: tuple[NonNegativeInt, ...] = ()
    """Which of the `num_shards` parts of the data this site trains on, counted from 0; empty: all parts of `data`, or
    this site's part of the data that comes with the task."""
    num_shards: PositiveInt = 1
    """Number of disjoint parts that the data is split into, with equal numbers of files or examples."""
    shared: SharedExamplesConfig | None = None
    """For classifiers: exchange predictions on examples that all sites know, and no weights; see `[task.shared]`."""

    @model_validator(mode="after")
    def _check_shards(self) -> Self:
        for shard in self.shards:
            if shard >= self.num_shards:
                last = self.num_shards - 1
                raise ConfigError(
                    f"shard {shard} does not exist: with num_shards = {self.num_shards}, the last one is {last}; raise "
                    "num_shards, or choose another shard"
                )
            if self.shards.count(shard) > 1:
                raise ConfigError(f"shard {shard} is listed twice")
        if self.shared is not None and self.shared.num_labelled and not self.reads_shared_labels:
            raise ConfigError("task.shared.num_labelled is for text-classification: remove it")
        if self.shared is not None and self.data and not self.shards and not self.shared.data:
            raise ConfigError(
                "task.shared needs data: files with examples that all sites have, or name a shard of common data in shards"
            )
        return self

    @property
    def full_name(self) -> str:
        """What runs must have in common for their losses to be compared."""
        return self.name

    @property
    def has_squared_error(self) -> bool:
        """Whether that is its loss."""
        return False

    @property
    def not_of_the_model(self) -> frozenset[str]:
        """The keys that say nothing about the model: those that all tasks have, and `local_keys`."""
        return self.local_keys.union(DataSource.model_fields)

    @property
    def unused_keys(self) -> frozenset[str]:
        """Keys that decide other models of this task, but not the one that is chosen."""
        return frozenset()

    @property
    def exchanges_predictions(self) -> bool:
        """Whether sites exchange predictions on shared examples, and no weights."""
        return self.shared is not None and self.shared.batch_size > 0

    @property
    def max_set_aside(self) -> int:
        """How many examples of the data may become shared ones, on which no site trains."""
        return 0 if self.shared is None or self.shared.data else self.shared.max_examples

    @property
    def unlabelled_data(self) -> tuple[Path, ...]:
        """Files or folders that are learnt from without their labels."""
        return () if self.shared is None else self.shared.data

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        data, held_out = (
            tuple(entry_in(base_folder, path) for path in paths) for paths in (self.data, self.held_out)
        )
        shared = self.shared and self.shared.model_copy(
            update={"data": tuple(entry_in(base_folder, path) for path in self.shared.data)}
        )
        return self.model_copy(update={"data": data, "held_out": held_out, "shared": shared})

    @property
    def starts_alike(self) -> bool:
        """Whether all sites start from the same weights, as they do with a pretrained model."""
        return False

    @property
    def is_balanced(self) -> bool:
        """Whether the model is to predict as if all classes were equally frequent."""
        return False

    @property
    def exact_keys(self) -> list[str]:
        """The keys in use that only an exact fit from sums can follow, and training by steps cannot."""
        return []

    @property
    def measured_columns(self) -> tuple[str, ...] | None:
        """The columns whose type, categories or scale follow from the data; None if even the columns do. If there are none,
        the model depends on the data only through its gradients."""
        return ()

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """By table, values for keys that the user leaves out, where the usual defaults do not suit this task."""
        return {}

    def suggested_with_global_model(self) -> Mapping[str, Mapping[str, Any]]:
        """By table, values that take the place of those of `suggested` at a site with `[global_model]`."""
        return {}

    def require_fitting(self, tables: Any) -> None:
        """Raise ConfigError if the other `tables` of the file do not suit this task."""

    def with_other_half(self) -> Self:
        """This task, evaluated on the half that its `held_out_half` leaves out."""
        return self.model_copy(
            update={"held_out_half": "second" if self.held_out_half == "first" else "first"}
        )

    def of_member(self, index: int, num_members: int) -> Self:
        """This task for member `index` of `num_members`, which gets its share of the data unless it lists data or shards."""
        if self.data or self.shards:
            return self
        return self.model_copy(update={"shards": (index,), "num_shards": num_members})


def model_in(base_folder: Path, pretrained: str) -> str:
    """The absolute path of a model in a local folder, or its name on the hub."""
    folder = base_folder / pretrained
    return str(folder.absolute()) if folder.is_dir() else pretrained


def for_fine_tuning(
    adapter_rank: int, exchanges_predictions: bool = False
) -> Mapping[str, Mapping[str, Any]]:
    """Defaults for pretrained models: a short run with small steps, in which teachers are useful from the start."""
    codistillation: dict[str, Any] = {
        "burn_in_steps": 0,
        "averaging_share": 0.5,
        "exchange_interval_steps": 25 if adapter_rank else 50,
    }
    if exchanges_predictions:  # weights cannot be averaged, and a model says nothing before it has learnt
        codistillation = {"burn_in_steps": 100, "exchange_interval_steps": 100}
    return {
        "training": {
            "num_steps": 300,
            "batch_size": 16,
            "learning_rate": 1e-3 if adapter_rank else 5e-5,
            "learning_rate_schedule": "linear",
            "warmup_steps": 30,
            "weight_decay": 0.01,
            "decay_norms_and_biases": False,
        },
        "codistillation": codistillation,
    }


def require_distinct(key: str, names: Iterable[str]) -> None:
    """Raise ConfigError if two of the `names` that `key` lists only differ in case and spaces."""
    seen: dict[str, str] = {}
    for name in names:
        if (plain := simplified(name)) in seen:
            raise ConfigError(
                f"{key} lists {seen[plain]!r} twice, apart from case and spaces: remove one, or rename it"
            )
        seen[plain] = name


def take_suggestions[Model: StrictModel](tables: Model) -> Model:
    """A validator for models with a `task`: let it choose the keys of their other tables that the user has left out. Raises
    ConfigError if the others do not fit it."""
    task: DataSource = tables.task  # type: ignore[attr-defined]
    suggestions = [*task.suggested().items()]
    if getattr(tables, "global_model", None) is not None:
        suggestions += task.suggested_with_global_model().items()
    for name, defaults in suggestions:
        # A default does not switch the global model on.
        if (table := getattr(tables, name, None)) is not None:
            tables.__dict__[name] = with_defaults(table, defaults)
    if (usual := task.suggested().get("codistillation", {}).get("burn_in_steps")) is not None:
        found = tables.__dict__
        table = found["codistillation"]
        others = table.averaging_share, found.get("global_model"), found["task"].exchanges_predictions
        # Teachers with fitted weights wait until they can pay, as those of a script do.
        waits = table.fits_weights and not any(others)
        num_steps = USUAL_BURN_IN_STEPS if waits else burn_in_within(usual, found["training"].num_steps)
        found["codistillation"] = with_defaults(table, {"burn_in_steps": num_steps})
    task.require_fitting(tables)
    if tables.task.exchanges_predictions:  # type: ignore[attr-defined]
        tables.codistillation.require_no_weights()  # type: ignore[attr-defined]
    return tables
