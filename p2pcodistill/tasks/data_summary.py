"""Says what a site will read of its data, and what it will leave out."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler

from p2pcodistill.config.tasks import (
    TaskConfig,
    is_hub_source,
)
from p2pcodistill.tasks.folder import offered

_MAX_WARNINGS = 1000


def summarise_data(task: TaskConfig, *, batch_size: int, num_ranks: int) -> list[str]:
    """Read the files of `task` as the workers will, and describe them: what is trained on and evaluated on, then what is
    left out and why. No lines for data sets of the hub.

    Paths must be absolute. Raises DataError for what the workers would refuse.
    """
    describe_data = offered(task.name, "check", "describe_data")
    if describe_data is None:
        return []
    if not task.data:
        return ["data: none is listed in task.data, so it trains on the examples that come with the task"]
    if any(map(is_hub_source, [*task.data, *task.held_out])):
        return []
    with noted_warnings() as warnings:
        summary = describe_data(task, batch_size=batch_size, num_ranks=num_ranks)
    return [f"data: {summary}", *warnings]


@contextmanager
def noted_warnings() -> Iterator[list[str]]:
    """What the readers warn of within this context; it is not printed."""
    handler = BufferingHandler(_MAX_WARNINGS)
    handler.setLevel(logging.WARNING)
    logger = logging.getLogger("p2pcodistill")
    logger.addHandler(handler)
    warnings: list[str] = []
    try:
        yield warnings
    finally:
        logger.removeHandler(handler)
        warnings += [record.getMessage() for record in handler.buffer]
