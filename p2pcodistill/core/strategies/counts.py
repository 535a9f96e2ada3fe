"""The numbers of steps and tokens that a training loop passes in, checked."""

from __future__ import annotations

import numbers

from torch import Tensor

from p2pcodistill.errors import ConfigError

UNCOUNTED_TOKENS = (
    "a budget of tokens needs those of each update: call codistiller.step(num_tokens=...) with the tokens of all ranks of "
    "this site, or, as under Lightning, call codistiller.loss(None, inputs, targets) for each batch"
)
_MAX_STEPS = 1 << 48
_MAX_TOKENS = 10**17


def steps_of(num_steps: object) -> int:
    """The `num_steps` of `join` as a whole number; 0 for None."""
    if num_steps is None:
        return 0
    if (
        not isinstance(num_steps, numbers.Real)
        or not 0 <= float(num_steps) < _MAX_STEPS
        or float(num_steps) % 1
    ):
        raise ConfigError(
            f"num_steps= is the whole number of updates that this site makes, and cannot be {num_steps}"
        )
    return int(float(num_steps))


def tokens_of(num_tokens: object) -> int:
    """The `num_tokens` of `join` or `step` as a whole number; 0 for None."""
    if num_tokens is None:
        return 0
    if isinstance(num_tokens, Tensor) and num_tokens.numel() == 1:
        num_tokens = num_tokens.item()
    if (
        not isinstance(num_tokens, numbers.Real)
        or not 0 <= float(num_tokens) <= _MAX_TOKENS
        or float(num_tokens) % 1
    ):
        raise ConfigError(f"num_tokens= is a whole number of tokens, and cannot be {num_tokens}")
    return int(float(num_tokens))
