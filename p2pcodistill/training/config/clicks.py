"""The keys of the task `clicks`."""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

from pydantic import Field

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveInt,
)

MalformedRows: TypeAlias = Literal["error", "skip", "pad"]
"""What to do with rows that cannot be read."""


class ClicksConfig(DataSource):
    """The click-through task: a dense network over integers and hashed categories, as in the paper (Anil et al. 2018)."""

    examples_name = "rows"
    local_keys = frozenset(
        {
            "max_examples",
            "max_held_out_examples",
            "malformed_rows",
            "num_generated_examples",
            "generator_seed",
        }
    )

    name: Literal["clicks"]
    """A dense network that predicts clicks; without `data`, it trains on generated clicks of known probability."""
    max_examples: PositiveInt | None = None
    """Train on at most this many examples of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many examples."""
    malformed_rows: MalformedRows = "error"
    """What to do with malformed rows of `data`: stop (`error`), leave them out (`skip`), or treat columns that are missing
    at the end as missing values (`pad`)."""
    num_generated_examples: PositiveInt = 80_000
    """Without `data`: number of examples to generate, before they are split."""
    generator_seed: NonNegativeInt = 0
    """Without `data`: seeds the examples and the rule that decides clicks; they do not depend on `training.seed`."""
    num_buckets: Annotated[int, Field(ge=2)] = 1000
    """Buckets into which the categories of each column are hashed, including one for missing values."""
    embedding_size: PositiveInt = 8
    """Width of the categories' embeddings."""
    hidden_sizes: tuple[PositiveInt, ...] = (128, 64, 32)
    """Widths of the hidden layers; the paper's are 2560, 1024 and 256."""
    activation: Literal["relu", "gelu", "smelu"] = "relu"
    """Activation of the hidden layers."""
