"""The keys that the tasks `token-classification` and `chat` share."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource, for_fine_tuning, model_in
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.config.strict import NonNegativeInt, PositiveInt
from p2pcodistill.errors import ConfigError


class SequenceTaskConfig(DataSource):
    """A task that fine-tunes a pretrained model on texts whose single tokens have labels."""

    local_keys = frozenset({"max_tokens", "max_examples", "max_held_out_examples", "group_column", "format"})

    name: str
    """Each task has a literal of its own."""
    pretrained: Annotated[str, Field(min_length=1)]
    """The model to start from: its name on the Hugging Face hub, or a folder."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    max_tokens: Annotated[int, Field(ge=8)] = 512
    """The model reads at most this many tokens at once, or fewer if it has a lower limit of its own."""
    max_examples: PositiveInt | None = None
    """Train on at most this many examples of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many examples."""
    group_column: str | None = None
    """Column with a patient or a document, whose rows are either all held out or all trained on."""
    format: TableFormat = TableFormat()
    """How the tables were saved; see `[task.format]`."""

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return True

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        return for_fine_tuning(self.adapter_rank)

    @model_validator(mode="after")
    def _check_shared(self) -> Self:
        if self.shared is not None:
            raise ConfigError(
                f"shared examples need one class for each example, which {self.name} lacks: remove task.shared"
            )
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        located = super().located_in(base_folder)
        return located.model_copy(update={"pretrained": model_in(base_folder, self.pretrained)})
