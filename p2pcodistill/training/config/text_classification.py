"""The keys of the task `text-classification`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeAlias

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource, for_fine_tuning, model_in, require_distinct
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveInt,
)
from p2pcodistill.errors import ConfigError

Pooling: TypeAlias = Literal["model", "mean", "first", "last", "max"]
USUAL_MAX_TOKENS = 256
"""The least that follows from the data."""


class TextClassificationConfig(DataSource):
    """The text-classification task: fine-tunes a pretrained model on labelled texts."""

    local_keys = frozenset(
        {
            "text_column",
            "group_column",
            "format",
            "label_column",
            "max_tokens",
            "pooling",  # `auto` may come to the same; the model's schema tells if it does not
            "shard_by",
            "max_examples",
            "max_held_out_examples",
            "balances_classes",
        }
    )
    reads_shared_labels = True

    name: Literal["text-classification"]
    """A pretrained model that learns to tell classes of texts apart; without `data`, by docstrings of the standard library,
    whose packages are the classes."""
    pretrained: Annotated[str, Field(min_length=1)]
    """The model to start from: its name on the Hugging Face hub, or a folder."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    classes: Annotated[tuple[Annotated[str, Field(min_length=1)], ...], Field(min_length=2)]
    """The labels, in the same order at all sites. A site may lack examples of some."""
    multi_label: bool = False
    """Whether a text can have several labels, or none: a list, or one cell with `,` `;` or `|` between them."""
    text_column: str = "text"
    """Column with the texts."""
    label_column: str = "label"
    """Column with the labels."""
    group_column: str | None = None
    """Column that says whose row it is, such as a patient's id. Rows of one group are all held out, or none of them."""
    format: TableFormat = TableFormat()
    """How the tables were saved, if they leave it open; see `[task.format]`."""
    max_tokens: Annotated[int, Field(ge=8)] | None = None
    """Cut longer texts after this many tokens; by default, after 256 to 1024, depending on the site's texts. Models also
    have a limit of their own."""
    pooling: Literal["auto", Pooling] = "auto"
    """What the last layer reads of a text: the `mean` or `max` over its tokens, the `first` or `last` one, or what the
    `model`'s own classifier in transformers reads. `auto`: what an encoder of sentence-transformers was trained to, and
    otherwise `model`. All sites need the same."""
    shard_by: Literal["hash", "label", "mostly-label"] = "hash"
    """How texts are split into shards: at random (`hash`), by class (`label`), so that each has only a few classes, or nine
    tenths of them by class (`mostly-label`)."""
    max_examples: PositiveInt | None = None
    """Train on at most this many texts of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many texts."""
    balances_classes: bool = False
    """Learn to predict as if all classes were equally frequent, whatever their frequencies are at this site."""

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return True

    @property
    def is_balanced(self) -> bool:
        """See `DataSource`."""
        return self.balances_classes

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        return for_fine_tuning(self.adapter_rank, self.exchanges_predictions)

    def suggested_with_global_model(self) -> Mapping[str, Mapping[str, Any]]:
        """Sites with different labels drift apart quickly, and the adapters of a classifier are small to send."""
        return {"codistillation": {"exchange_interval_steps": 15}} if self.adapter_rank else {}

    @model_validator(mode="after")
    def _check_classes(self) -> Self:
        require_distinct("classes", self.classes)
        if self.multi_label and (self.shared is not None or self.balances_classes):
            raise ConfigError(
                "multi_label does not go with task.shared or balances_classes: remove one of them"
            )
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        located = super().located_in(base_folder)
        return located.model_copy(update={"pretrained": model_in(base_folder, self.pretrained)})
