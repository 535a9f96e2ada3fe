"""The keys of the task `token-classification`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks.base import require_distinct
from p2pcodistill.core.config.strict import PositiveInt
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig

OUTSIDE = "O"
"""The tag of a word that is in no entity."""


class TokenClassificationConfig(SequenceTaskConfig):
    """The token-classification task: fine-tunes a pretrained encoder to find entities (named-entity recognition)."""

    local_keys = SequenceTaskConfig.local_keys | {"tokens_column", "tags_column", "tag_names", "text_column"}

    name: Literal["token-classification"]
    """A pretrained encoder that learns to find entities in text; without `data`, the entities `parameter`, `exception` and
    `constant` in docstrings of the standard library."""
    entities: Annotated[tuple[Annotated[str, Field(min_length=1)], ...], Field(min_length=1)]
    """The kinds of entities, without `B-` and `I-`, in the same order at all sites. A site may lack examples of some."""
    tokens_column: str | None = None
    """Column of a table with each sentence's words; by default `tokens` or `words`."""
    tags_column: str | PositiveInt | None = None
    """Column of a table with their tags; by default `ner_tags`, `tags` or `labels`. Of CoNLL files, the column's number from
    1; by default the only one with tags of `entities`."""
    tag_names: tuple[str, ...] = ()
    """If the data have numbers for tags: what 0, 1, 2 and so on stand for, such as `["O", "B-PER", "I-PER"]`."""
    text_column: str = "text"
    """For `predict`: column with plain text, in a table that has none with words."""

    @property
    def tags(self) -> tuple[str, ...]:
        """The model's classes: `O`, and then `B-` and `I-` of each kind of entity."""
        return (OUTSIDE, *(f"{prefix}-{kind}" for kind in self.entities for prefix in "BI"))

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`. A site lacks kinds of entities because its texts are about other things. The model should learn
        that from the texts, so it is not corrected for as label shift."""
        return {**super().suggested(), "global_model": {"corrects_label_shift": False}}

    @model_validator(mode="after")
    def _check_entities(self) -> Self:
        require_distinct("entities", self.entities)
        for kind in self.entities:
            if kind == OUTSIDE or re.match("[BI]-", kind):
                raise ConfigError(
                    f"entities lists the tag {kind!r}: list each kind once, such as PER for B-PER and I-PER, and no O"
                )
        return self
