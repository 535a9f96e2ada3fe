"""A `Trainer` in a run with a budget of tokens: the progress of the run drives its scheduler and ends its loop.

The trainer's `max_steps`, or the steps of its epochs, then only give the schedule its shape.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sized
from typing import Any

import torch
from torch import Tensor
from transformers import DefaultFlowCallback
from transformers.trainer_utils import has_length

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.schedule import advance, check_scheduler
from p2pcodistill.errors import ConfigError

ENDLESS = sys.maxsize
"""The epochs of a loop that something else ends, as in the trainer itself."""


class TokenCount:
    """The tokens of the present update, without padding. A batch with one label for each row counts its rows.

    With tensor or context parallelism, `num_sharing_ranks` train on each batch together.
    """

    def __init__(self, num_sharing_ranks: int = 1) -> None:
        self._num_sharing_ranks = num_sharing_ranks
        self._num_tokens: Tensor | int = 0
        self.has_sequences = False
        """Whether a batch has had tokens to count, and not only rows."""

    def add(self, batch: Any) -> None:
        """This rank trains on one more batch."""
        num_tokens = _tokens_of(batch)
        self.has_sequences |= num_tokens is not None
        self._num_tokens = self._num_tokens + (_rows_of(batch) if num_tokens is None else num_tokens)

    def take(self, codistiller: Codistiller) -> int:
        """On every rank: the tokens of all ranks since the last call. Without a budget, an estimate does."""
        ranks, num_tokens, self._num_tokens = codistiller.context.ranks, int(self._num_tokens), 0
        if not codistiller.has_budget:
            return num_tokens * ranks.world_size // self._num_sharing_ranks
        total = torch.tensor([num_tokens], device="cpu")
        ranks.all_reduce(total)
        return int(total) // self._num_sharing_ranks


def _has_row_labels(batch: Mapping[str, Any]) -> bool:
    labels = batch.get("labels")
    return isinstance(labels, Tensor) and labels.ndim > 0 and (labels.ndim == 1 or labels.is_floating_point())


def _tokens_of(batch: Any) -> Tensor | int | None:
    if not isinstance(batch, Mapping) or _has_row_labels(batch):
        return None
    mask, tokens = batch.get("attention_mask"), batch.get("input_ids")
    if not isinstance(tokens, Tensor):
        return None
    return mask.count_nonzero() if isinstance(mask, Tensor) and mask.shape == tokens.shape else tokens.numel()


def _rows_of(batch: Any) -> int:
    if not isinstance(batch, Mapping):
        return len(batch) if isinstance(batch, Sized) else 1
    values = [batch["labels"]] if _has_row_labels(batch) else batch.values()
    return next((len(value) for value in values if isinstance(value, Tensor) and value.ndim), 1)


class Budget:
    """Create it on every rank when training begins, once the site has the present model. Raises ConfigError."""

    def __init__(self, trainer: Any, codistiller: Codistiller) -> None:
        self._trainer, self._codistiller = trainer, codistiller
        self._scheduler = getattr(trainer.lr_scheduler, "driven", trainer.lr_scheduler)
        if type(self._scheduler).__name__ == "LayerWiseDummyScheduler":
            raise ConfigError(
                "a layer-wise optimizer cannot follow a budget of tokens: choose another `optim`"
            )
        check_scheduler(self._scheduler)
        trainer.lr_scheduler = _HeldScheduler(self._scheduler)
        self._schedule_steps: int = trainer.state.max_steps
        self._first_step, self._first_progress = trainer.state.global_step, codistiller.progress
        self.follow()

    @property
    def is_spent(self) -> bool:
        """Whether no update follows."""
        return self._codistiller.progress >= 1

    def follow(self) -> None:
        """After each update: set the next learning rate, and tell the trainer how many steps it has left."""
        trainer, state, progress = self._trainer, self._trainer.state, self._codistiller.progress
        advance(self._scheduler, progress, self._schedule_steps)
        num_made, done_share = state.global_step - self._first_step, progress - self._first_progress
        steps_per_run = num_made / done_share if done_share > 0 else self._schedule_steps
        # The trainer ends by itself at `max_steps`, which the next update must not reach by a wrong estimate.
        num_left = 0 if self.is_spent else max(2, math.ceil((1 - progress) * steps_per_run))
        state.max_steps = state.global_step + num_left
        for callback in trainer.callback_handler.callbacks:
            if (bar := getattr(callback, "training_bar", None)) is not None:
                bar.total = state.max_steps
        if self.is_spent and num_made:  # the last evaluation and checkpoint
            DefaultFlowCallback().on_step_end(trainer.args, state, trainer.control)

    def epoch_keywords(self, keywords: dict[str, Any]) -> dict[str, Any]:
        """The `keywords` of the trainer's epoch. It would begin a stream anew after `max_steps`, and repeat its data."""
        if has_length(keywords["train_dataloader"]):
            return keywords
        num_read = self._first_step * self._trainer.args.gradient_accumulation_steps
        lengths = {"steps_in_epoch": ENDLESS, "num_update_steps_per_epoch": ENDLESS}
        return keywords | lengths | {"steps_trained_in_current_epoch": num_read}

    def release(self) -> None:
        """Give the trainer its scheduler back."""
        self._trainer.lr_scheduler = self._scheduler


class _HeldScheduler:
    """The scheduler as the trainer sees it: it can be read and saved, but does not step."""

    def __init__(self, driven: Any) -> None:
        self.driven = driven

    def step(self) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driven, name)
