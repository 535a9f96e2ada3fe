"""Keeps weights that are only tried or tested out of what a `Trainer` remembers, logs and writes into its model card."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator
from typing import Any


@contextlib.contextmanager
def on_trial(trainer: Any) -> Iterator[None]:
    """Within this context, the trainer evaluates without its callbacks, which log or even save the model that they see,
    and with a history that is then dropped."""
    handler, state = trainer.callback_handler, trainer.state
    callbacks, history = handler.callbacks, state.log_history
    handler.callbacks, state.log_history, trainer.is_trying_weights = [], [*history], True
    try:
        yield
    finally:
        handler.callbacks, state.log_history, trainer.is_trying_weights = callbacks, history, False


def copied(value: Any) -> Any:
    """`value` in dicts and lists of its own."""
    if isinstance(value, dict):
        value = copy.copy(value)
        value.update({key: copied(part) for key, part in value.items()})
    return list(value) if type(value) is list else value
