"""Says what a site will read of its data, and what it will leave out."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.training.tasks.folder import check_module


def summarise_data(task: TaskConfig, *, batch_size: int, num_ranks: int) -> list[str]:
    """Read the files of `task` as the workers will, and describe them: what is trained on and evaluated on, then what is
    left out and why. No lines for data sets of the hub.

    Paths must be absolute. Raises DataError for what the workers would refuse.
    """
    describe_data = check_module(task.name).describe_data
    if describe_data is None:
        return []
    if not task.data:
        return ["data: none is listed in task.data, so it trains on the examples that come with the task"]
    if any(map(is_hub_source, [*task.data, *task.held_out])):
        return []
    with noted_warnings() as warnings:
        summary = describe_data(task, batch_size=batch_size, num_ranks=num_ranks)
    return [f"data: {summary}", *warnings]


def example_of(task: TaskConfig) -> list[str]:
    """A line that quotes the data of `task`, if the task has one. Raises UserError."""
    show_example = check_module(task.name).show_example
    with noted_warnings():  # the summary has them
        line = show_example(task) if show_example is not None and task.data else None
    return [line] if line else []


@dataclass(frozen=True, slots=True)
class ColumnOverview:
    """`lines` say how each column of a site's tables is read, and `doubts` what the user should look at."""

    lines: list[str]
    doubts: list[str]

    @property
    def warnings(self) -> list[str]:
        """The doubts as lines to print."""
        return [f"warning: {doubt}" for doubt in self.doubts]


def overview_of(task: TaskConfig) -> ColumnOverview:
    """The columns of the files of `task`, whose paths are absolute; empty if it has no such files. Raises DataError for
    what the workers would refuse in the first rows."""
    describe_columns = check_module(task.name).describe_columns
    if describe_columns is None or not task.data or any(map(is_hub_source, task.data)):
        return ColumnOverview([], [])
    with noted_warnings():  # the workers give them
        return describe_columns(task)


@contextmanager
def noted_warnings() -> Iterator[list[str]]:
    """Afterwards, the list has each warning of this context once. They are only printed if logging is set up."""
    handler = _NotingHandler()
    logger = logging.getLogger("p2pcodistill")
    logger.addHandler(handler)
    warnings: list[str] = []
    try:
        yield warnings
    finally:
        logger.removeHandler(handler)
        warnings += handler.messages


class _NotingHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: dict[str, None] = {}

    def emit(self, record: logging.LogRecord) -> None:
        self.messages[record.getMessage()] = None
