"""The keys of the task `custom`."""

from __future__ import annotations

import re
from typing import Any, Literal, Self

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.errors import ConfigError


class CustomTaskConfig(DataSource):
    """A task of your own: a class that implements `tasks.base.Task`."""

    local_keys = frozenset({"options"})  # these may decide the model, but may also hold what differs by site
    is_built_in = False

    name: Literal["custom"]
    """A task of your own."""
    task: str
    """The class, as `package.module:Class`; the site must be able to import it."""
    options: dict[str, Any] = Field(default_factory=dict)
    """A table that only your task reads."""

    @property
    def full_name(self) -> str:
        """See `DataSource`."""
        return f"custom ({self.task})"

    @model_validator(mode="after")
    def _check_task(self) -> Self:
        if not re.fullmatch(r"\w+(\.\w+)*:\w+", self.task):
            raise ConfigError(f"task {self.task!r} does not name a class: write package.module:Class")
        if self.held_out_half:
            raise ConfigError(
                "held_out_half is for built-in tasks: remove it, and let read_held_out read other data"
            )
        return self
