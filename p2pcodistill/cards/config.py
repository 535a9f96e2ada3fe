"""The table `[cards]` of a site's file."""

from __future__ import annotations

from typing import Literal, TypeAlias

from p2pcodistill.core.config.strict import PositiveInt, StrictModel
from p2pcodistill.metrics.scores import FEW_ROWS

CardField: TypeAlias = Literal[
    "progress", "time_left", "links", "waiting", "scores", "curve", "gain", "test", "failure", "script"
]
FIELDS: dict[CardField, str] = {
    "progress": "its state and step, and the digest of its final model",
    "time_left": "the number of steps that it will make, and its estimated time left",
    "links": "the members to which it is connected",
    "waiting": "the members for which it waits, and why",
    "scores": "the number of its validation examples (all, for an exact regression), and the loss and main metric on them",
    "curve": "that metric at earlier steps",
    "gain": "how the model compares with one that it has trained alone",
    "test": "the number of its test examples, and the metrics that its script measures on them for each model",
    "failure": "the step and the type of exception if its training fails, but never the message",
    "script": "a digest of its script",
}
"""What each field of a card tells about a site."""
FIGURES: tuple[CardField, ...] = ("scores", "curve", "gain", "test")
"""The fields that are measured on a site's data."""
OF_SCRIPTS: tuple[CardField, ...] = ("test", "script")
"""The fields that stay empty with a built-in task."""


def fields_of_flag(*, is_private: bool, has_task: bool = False) -> list[CardField]:
    """What `--cards` puts on the card of a site, which may have `[privacy]`, or be known to train a built-in task."""
    unfit = (*(FIGURES if is_private else ()), *(OF_SCRIPTS if has_task else ()))
    return [name for name in FIELDS if name not in unfit]


class CardsConfig(StrictModel):
    """What this site tells all members about itself, on a signed card. Without this table, it publishes none."""

    fields: tuple[CardField, ...]
    """What is on the card: any of `progress`, `time_left`, `links`, `waiting`, `failure`, `script`, `scores`, `curve`,
    `gain` and `test`."""
    min_rows: PositiveInt = FEW_ROWS
    """With fewer validation examples than this, or an unknown number, `scores`, `curve` and `gain` are left off the card.
    With fewer test examples, `test` is."""
