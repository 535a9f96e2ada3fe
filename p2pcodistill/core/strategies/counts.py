"""Converts the counts of steps, tokens and examples that a training loop passes in to integers, and rejects impossible
ones."""

from __future__ import annotations

import numbers

from torch import Tensor

from p2pcodistill.errors import ConfigError

UNCOUNTED_TOKENS = (
    "a budget of tokens needs those of each update: call codistiller.step(num_tokens=...) with the tokens of all ranks of "
    "this site, or, as under Lightning, call codistiller.loss(None, inputs, targets) for each batch"
)
_MAX_STEPS = (1 << 48) - 1
_MAX_TOKENS = 10**17


def steps_of(num_steps: object) -> int:
    """The `num_steps` of `join` as a whole number; 0 for None."""
    return _whole(num_steps, _MAX_STEPS, "num_steps= is the whole number of updates that this site makes")


def tokens_of(num_tokens: object) -> int:
    """The `num_tokens` of `join` or `step` as a whole number; 0 for None."""
    if isinstance(num_tokens, Tensor) and num_tokens.numel() == 1:
        num_tokens = num_tokens.item()
    return _whole(num_tokens, _MAX_TOKENS, "num_tokens= is a whole number of tokens")


def _whole(number: object, most: int, meaning: str) -> int:
    if number is None:
        return 0
    if not isinstance(number, numbers.Real) or not 0 <= float(number) <= most or float(number) % 1:
        raise ConfigError(f"{meaning}, and cannot be {number}")
    return int(float(number))


def counted_rows(num_rows: float | None) -> int | None:
    """Round the number of examples that a script has passed to an integer that fits into events and messages. Returns
    None if it is missing, negative, NaN or too large."""
    return round(float(num_rows)) if num_rows is not None and 0 <= num_rows < 1 << 62 else None
