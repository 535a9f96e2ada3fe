"""The progress of a site's own training, in steps or tokens. A global model with a token budget counts all members
instead."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.counts import UNCOUNTED_TOKENS, steps_of, tokens_of
from p2pcodistill.errors import ConfigError


class TrainingProgress:
    """Counts the tokens of one site, whose training ends after `num_tokens` or else after `num_steps`."""

    def __init__(self, num_steps: int | None = None, num_tokens: int | None = None) -> None:
        """Raises ConfigError if `num_tokens` is not a valid count."""
        self._num_steps = self._given_steps = num_steps
        self.has_given_steps = num_steps is not None
        """Whether the script or its trainer has declared a number of steps. That number is 0 for an empty data loader."""
        self.budget_tokens = tokens_of(num_tokens)
        """The token budget after which training ends, or 0 if the length is given in steps."""
        self.num_tokens = 0
        """The tokens of all completed updates."""
        self.counts_sequences = False
        """Whether `num_tokens` counts tokens and not examples: the loop has passed their number, or its logits have a
        sequence dimension."""
        self._num_predicted: int | None = None

    @functools.cached_property
    def planned_steps(self) -> int:
        """The `num_steps` of `join`, or else of `plan`; 0 without them."""
        return steps_of(self._num_steps)

    def plan(self, num_steps: int | None) -> None:
        """Set or update the number of steps that a trainer has computed. The number passed to `join` takes precedence."""
        self._num_steps = self._given_steps or num_steps
        self.has_given_steps |= num_steps is not None
        vars(self).pop("planned_steps", None)

    def length(self, step: int) -> float | None:
        """Return the run's total number of steps, or None if it is unknown. With a token budget, it is extrapolated from the
        first `step` updates."""
        if self.budget_tokens:
            return max(1.0, step * self.budget_tokens / self.num_tokens) if self.num_tokens else None
        return self.planned_steps or None

    def note_batch(self, logits: Tensor | None, targets: Any, class_axis: int) -> None:
        """Count a batch of the present update on this rank. Without `logits`, its size is taken from its `targets`."""
        if logits is not None:
            self.counts_sequences |= logits.ndim == 3 and class_axis == -1
            has_classes = logits.ndim > 1 and -logits.ndim <= class_axis < logits.ndim
            num_predictions = logits.numel() // max(1, logits.shape[class_axis] if has_classes else 1)
        elif isinstance(targets, Tensor):
            num_predictions = targets.numel()
        else:
            return
        self._num_predicted = (self._num_predicted or 0) + num_predictions

    def end_update(self, given_tokens: int | None, ranks: Ranks) -> int | None:
        """On every rank, count and return the tokens of the update that has just been made: `given_tokens`, or else the
        number of its predictions.

        Returns None if neither is known. Raises ConfigError if `given_tokens` is not a valid count, or if a token budget
        needs one."""
        num_predicted, self._num_predicted = self._num_predicted, None
        if given_tokens is None and num_predicted is None:
            if self.budget_tokens:
                raise ConfigError(UNCOUNTED_TOKENS)
            return None
        num_tokens = (
            (num_predicted or 0) * ranks.world_size if given_tokens is None else tokens_of(given_tokens)
        )
        if self.budget_tokens and ranks.world_size > 1:  # so that all ranks end at the same step
            own_tokens = num_predicted if given_tokens is None else num_tokens if ranks.rank == 0 else 0
            total = torch.tensor([own_tokens], device="cpu")
            ranks.all_reduce(total)
            num_tokens = int(total)
        self.num_tokens += num_tokens
        self.counts_sequences |= given_tokens is not None
        return num_tokens

    def known_share(self, num_steps: int) -> float | None:
        """The same as `done_share`, but None if the length is not known, and above 1 after more steps than planned."""
        if self.budget_tokens:
            return self.done_share(num_steps)
        return num_steps / self.planned_steps if self.planned_steps else None

    def done_share(self, num_steps: int) -> float:
        """The share of the training that is done after `num_steps`. Raises ConfigError if its length is not known."""
        if self.budget_tokens:
            return min(1.0, self.num_tokens / self.budget_tokens)
        if not self.planned_steps:
            raise ConfigError(
                "progress needs the length of the run: pass num_tokens= or num_steps= to p2pcodistill.join, or set "
                "global_model.num_tokens in the site's file"
            )
        return min(1.0, num_steps / self.planned_steps)
