"""Groups of keys that several tasks have. Code that serves all tasks asks for a group with `isinstance`."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.assembly.config.tasks.table_format import TableFormat


@runtime_checkable
class TakesPretrained(Protocol):
    """A task that can start from a pretrained model. A run stays at the commit that `revision` meant at its first start."""

    @property
    def pretrained(self) -> str | None:
        """Its name on the hub, or a folder; None for a new model."""

    @property
    def revision(self) -> str:
        """Its branch, tag or commit."""


@runtime_checkable
class ReadsTables(Protocol):
    """A task whose examples can be the rows of tables."""

    @property
    def format(self) -> TableFormat:
        """How these were saved."""

    @property
    def group_column(self) -> str | None:
        """Rows that agree in this column stay together."""


@runtime_checkable
class HasLabels(Protocol):
    """A task that has one label for each example."""

    @property
    def label_column(self) -> str | None:
        """Its column, if the examples are in a table."""

    @property
    def classes(self) -> tuple[str, ...]:
        """Its values; empty for a number, or if they follow from the data."""


def pretrained_of(task: DataSource) -> str | None:
    """The model that `task` starts from; None if it is a new one."""
    return task.pretrained if isinstance(task, TakesPretrained) else None


def trains_adapters(task: DataSource) -> bool:
    """Whether `task` adds adapters to a pretrained model."""
    if pretrained_of(task) is None or getattr(task, "head_only", False):
        return False
    return getattr(task, "adapter_rank", 0) > 0
