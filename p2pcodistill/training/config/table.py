"""The keys of the task `table`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, FiniteFloat, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource, require_distinct
from p2pcodistill.assembly.config.tasks.table_format import TableFormat, simplified
from p2pcodistill.core.config.strict import NonNegativeFloat, PositiveFloat, PositiveInt
from p2pcodistill.errors import ConfigError

MAX_CATEGORIES = 1 << 14
"""The most categories that can be listed, and the most buckets for the others. Together, they fit into 15 bits."""

DESCRIBE_VARIABLE = "P2PCODISTILL_DESCRIBE"
"""Set for the ranks by `node --describe`."""

Value = Annotated[
    str,
    BeforeValidator(lambda value: str(value).lower() if isinstance(value, int) else value),
    Field(min_length=1),
]
"""A class or a category. Whole numbers, `true` and `false` need no quotes."""


class TableConfig(DataSource):
    """The table task: predicts a class or a number from the other columns of a row."""

    examples_name = "rows"
    local_keys = frozenset(
        {
            *("label_column", "time_column", "exposure_column", "features", "ignored_columns"),
            *("group_column", "format", "shard_by", "max_examples", "max_held_out_examples", "may_differ"),
        }
    )

    name: Literal["table"]
    """A linear model or a small network for numbers, categories and missing values. Without `data`, it trains on
    scikit-learn's breast cancer data (classes `benign` and `malignant`), or without classes on its diabetes data."""
    label_column: str = "label"
    """The column to predict."""
    classes: tuple[Value, ...] = ()
    """The labels, in the same order at all sites; of two, the second is the positive one. Empty: the label is a number."""
    features: tuple[str, ...] = ()
    """The columns to predict from; empty: all but `ignored_columns` and those that other keys name, such as the label."""
    ignored_columns: tuple[str, ...] = ()
    """Columns not to predict from, such as ids, dates and notes. A table may lack them."""
    categories: dict[str, tuple[Value, ...]] = Field(default_factory=dict)
    """Columns of categories, each with all its values, or with `[]` to allow any: `{ chest_pain = [1, 2, 3, 4] }`. Other
    columns count as numbers or as categories by what their first rows hold."""
    scales: dict[str, tuple[FiniteFloat, PositiveFloat]] = Field(default_factory=dict)
    """Columns of numbers, each with a rough mean and standard deviation: `{ age = [55, 10] }`. For the others, these are
    measured, and the other sites see them. The label may be listed, too."""
    may_differ: tuple[str, ...] = ()
    """Columns whose codes, units and categories are right, however much they differ between the sites or in new data;
    `["*"]`: all. For an exact fit, all sites list the same."""
    hidden_sizes: tuple[PositiveInt, ...] = ()
    """Widths of the hidden layers, such as `[64, 64]` for many thousand rows; empty: logistic or linear regression."""
    family: Literal["gaussian", "binomial", "multinomial", "poisson", "cox"] | None = None
    """The kind of regression; none: what `classes` and `time_column` imply. For counts, write `poisson`, which needs
    `[sums]`."""
    time_column: str | None = None
    """For Cox's model, which needs `[sums]`: the time until the event or censoring. The second of `classes` is the event."""
    exposure_column: str | None = None
    """For counts, which need `[sums]`: what each was counted over, such as person-years."""
    complete_cases: bool = False
    """With `[sums]`: leave out every row with a missing value in a column of the model, as R does; false: impute
    missing values. `p2pcodistill new` writes true if `penalty` is 0."""
    penalty: NonNegativeFloat | None = None
    """With `[sums]`: the ridge penalty on standardised columns (scikit-learn's `alpha`, or 1/`C`), for predictions; none: it
    is chosen from the data."""
    site_intercepts: bool = False
    """With `[sums]`: whether each site has an intercept of its own, so that the coefficients are adjusted for the site."""
    num_buckets: Annotated[int, Field(ge=2, le=MAX_CATEGORIES)] = 4096
    """Categories that are not listed are hashed into this many buckets, so sites need not disclose theirs to each
    other."""
    group_column: str | None = None
    """A column such as the patient's id: rows that agree in it are all held out, or none of them. With `[sums]`,
    standard errors allow for these clusters."""
    shard_by: Literal["hash", "label", "mostly-label"] = "hash"
    """How rows are split into shards: at random (`hash`), by label (`label`), or nine tenths by label (`mostly-label`)."""
    max_examples: PositiveInt | None = None
    """Train on at most this many rows of each shard."""
    max_held_out_examples: PositiveInt = 20_000
    """Evaluate on at most about this many rows."""
    format: TableFormat = TableFormat()
    """How the tables were saved; see `[task.format]`."""

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return True

    @property
    def chosen_family(self) -> str:
        """`family`, or what the other keys imply."""
        if self.time_column is not None:
            return "cox"
        if self.classes:
            return "binomial" if len(self.classes) == 2 else "multinomial"
        return "poisson" if self.family == "poisson" or self.exposure_column else "gaussian"

    @property
    def has_squared_error(self) -> bool:
        """See `DataSource`."""
        return self.chosen_family == "gaussian"

    @property
    def follow_up_column(self) -> str | None:
        """The column that says for how long a row was observed: `time_column` or `exposure_column`, if there is one."""
        return self.time_column or self.exposure_column

    @property
    def exact_keys(self) -> list[str]:
        """See `DataSource`."""
        is_used = {
            "time_column": self.time_column is not None,
            "exposure_column": self.exposure_column is not None,
            "family": self.family == "poisson",
            "penalty": self.penalty is not None,
            "site_intercepts": self.site_intercepts,
            "complete_cases": self.complete_cases,
        }
        return [f"task.{key}" for key in is_used if is_used[key]]

    def lets_differ(self, column: str) -> bool:
        """Whether `may_differ` lists this column."""
        return "*" in self.may_differ or simplified(column) in map(simplified, self.may_differ)

    def refuse_exact_keys(self, why: str) -> None:
        """Raise ConfigError if any is in use, although there is no exact fit for this reason."""
        if self.exact_keys:
            raise ConfigError(
                f"{self.exact_keys[0]} needs an exact fit, but {why}: change that, or remove the key"
            )

    def require_fitting(self, tables: Any) -> None:
        """See `DataSource`."""
        if tables.training.label_smoothing and not self.classes:
            raise ConfigError("training.label_smoothing is for classes, but the label is a number: remove it")
        if getattr(tables, "privacy", None) is not None:
            self.refuse_exact_keys("a site with [privacy] trains by steps")
        if getattr(tables, "sums", True) is None:
            self.refuse_exact_keys("the file has no table [sums]")
        if getattr(tables, "peers", ()) and tables.global_model is None:
            self.refuse_exact_keys("the file has no table [global_model]")

    @property
    def measured_columns(self) -> tuple[str, ...] | None:
        """See `DataSource`."""
        if not self.features:
            return None
        listed = [*self.scales, *(name for name, values in self.categories.items() if values)]
        given = {*map(simplified, listed)}
        columns = self.features if self.classes else (*self.features, self.label_column)
        return tuple(name for name in columns if simplified(name) not in given)

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        return {
            "training": {
                "num_steps": 1000 if self.hidden_sizes else 500,
                "learning_rate": 3e-3 if self.hidden_sizes else 2e-2,
                "learning_rate_schedule": "linear",
                "weight_decay": 0.01,
                "precision": "float32",
            },
            "codistillation": {"burn_in_steps": 50, "exchange_interval_steps": 25},
            # Where a disease is more frequent, the measurements differ too, and the correction would hide that link.
            "global_model": {"corrects_label_shift": False},
        }

    @model_validator(mode="after")
    def _check_family(self) -> Self:
        if self.time_column is not None and len(self.classes) != 2:
            raise ConfigError(
                "with time_column, label_column says whether the event happened: list its two values in classes, the event "
                "last, such as [0, 1]"
            )
        if self.time_column is not None and simplified(self.time_column) == simplified(self.label_column):
            raise ConfigError(
                "time_column is also the label_column: name the column of the event in label_column"
            )
        if self.exposure_column is not None and self.classes:
            raise ConfigError("exposure_column is for a label that is a count: remove it, or classes")
        if self.exposure_column is not None and simplified(self.exposure_column) == simplified(
            self.label_column
        ):
            raise ConfigError(
                "exposure_column is also the label_column: name the column of the counts in label_column"
            )
        if self.family == "gaussian" and self.exposure_column is not None:
            raise ConfigError("exposure_column is for the family 'poisson': remove it, or family")
        if self.family not in (None, self.chosen_family):
            needs = {
                "binomial": "two classes",
                "multinomial": "three classes or more",
                "cox": "a time_column",
            }
            raise ConfigError(
                f"family {self.family!r} needs {needs.get(str(self.family), 'a number as the label, and no classes')}, but "
                f"the other keys describe {self.chosen_family!r}: correct one of them"
            )
        if self.time_column is not None and self.site_intercepts:
            raise ConfigError(
                "Cox's model already has a baseline hazard for each site: remove site_intercepts"
            )
        if self.hidden_sizes and self.exact_keys:
            raise ConfigError(f"{self.exact_keys[0]} is for regressions: remove it, or hidden_sizes")
        return self

    @model_validator(mode="after")
    def _check_columns(self) -> Self:
        if self.shared is not None:
            raise ConfigError("the task table exchanges weights, and no predictions: remove task.shared")
        if len(self.classes) == 1:
            raise ConfigError("classes needs two labels or more, even if this site has only one of them")
        require_distinct("classes", self.classes)
        require_distinct("features", self.features)
        require_distinct("categories, with scales,", [*self.categories, *self.scales])
        for name, values in self.categories.items():
            require_distinct(f"categories.{name}", values)
        if sum(len(values) + 1 for values in self.categories.values()) > MAX_CATEGORIES:
            raise ConfigError(f"categories lists more than {MAX_CATEGORIES} values: write [] for long lists")
        features = {*map(simplified, self.features)}
        others = {simplified(name): "in ignored_columns" for name in self.ignored_columns}
        others |= {simplified(self.group_column): "the group_column"} if self.group_column else {}
        others |= {simplified(self.time_column): "the time_column"} if self.time_column else {}
        others |= {simplified(self.exposure_column): "the exposure_column"} if self.exposure_column else {}
        others |= {simplified(self.label_column): "the label_column"}
        for key in ("features", "categories", "scales"):
            for name in getattr(self, key):
                plain = simplified(name)
                if key == "scales" and not self.classes and plain == simplified(self.label_column):
                    continue
                if plain in others or (features and plain not in features):
                    raise ConfigError(
                        f"{key} lists {name!r}, which is {others.get(plain, 'not in features')}: correct one of the two"
                    )
        return self
