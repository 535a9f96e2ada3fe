"""Keeps weights that are only tried or tested out of what a `Trainer` remembers, logs and writes into its model card."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import unwrap


@contextlib.contextmanager
def on_trial(trainer: Any) -> Iterator[None]:
    """Within this context, the trainer evaluates without its callbacks, which log or even save the model that they see,
    and with a history that is then dropped."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(trainer, is_trying_weights=True))
        stack.enter_context(replaced(trainer.callback_handler, callbacks=[]))
        stack.enter_context(replaced(trainer.state, log_history=[*trainer.state.log_history]))
        # The evaluators of sentence-transformers write into the model's card and into files by themselves.
        if hasattr(card := getattr(trainer.model, "model_card_data", None), "training_logs"):
            stack.enter_context(replaced(card, eval_results_dict={}, training_logs=[]))
            for evaluator in _with_parts(getattr(trainer, "evaluator", None)):
                stack.enter_context(replaced(evaluator, write_csv=False, write_predictions=False))
        yield


def _with_parts(evaluator: Any) -> Iterator[Any]:
    if hasattr(evaluator, "write_csv"):
        yield evaluator
    for part in getattr(evaluator, "evaluators", ()):
        yield from _with_parts(part)


@contextlib.contextmanager
def past_wrappers(wrapped: nn.Module) -> Iterator[None]:
    """Within this context, a call of `wrapped` goes straight to the model. A loss may hold the wrapper of DDP, which would
    take a further call for a part of the update, and wait for the other ranks."""
    model = unwrap(wrapped)
    with contextlib.nullcontext() if model is wrapped else replaced(wrapped, forward=model.__call__):
        yield


@contextlib.contextmanager
def replaced(holder: object, **attributes: Any) -> Iterator[None]:
    """Within this context, `holder` has these attributes."""
    before = {name: vars(holder)[name] for name in attributes.keys() & vars(holder).keys()}
    vars(holder).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            del vars(holder)[name]
        vars(holder).update(before)


def copied(value: Any) -> Any:
    """`value` in dicts and lists of its own. A single number may be a counter, and is copied, too."""
    if isinstance(value, dict):
        value = copy.copy(value)
        value.update({key: copied(part) for key, part in value.items()})
    elif isinstance(value, Tensor) and not value.ndim:
        value = value.clone()
    return list(value) if type(value) is list else value
