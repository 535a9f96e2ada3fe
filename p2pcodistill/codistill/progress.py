"""How far a site's own training is, by its steps or its tokens. A global model with a budget counts all members instead."""

from __future__ import annotations

from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.global_model.training.local_training import UNCOUNTED_TOKENS, steps_of, tokens_of


class Progress:
    """Counts the tokens of one site, whose training ends after `num_tokens` or else after `num_steps`."""

    def __init__(self, num_steps: int | None = None, num_tokens: int | None = None) -> None:
        """Raises ConfigError for a `num_tokens` that is no count."""
        self._planned_steps, self._budget_tokens = num_steps, tokens_of(num_tokens)
        self.num_tokens = 0
        """The tokens of all completed updates."""
        self._num_predicted: int | None = None

    def note_predictions(self, num_predictions: int) -> None:
        """The present update has a batch with so many more predictions, at all ranks together."""
        self._num_predicted = (self._num_predicted or 0) + num_predictions

    def end_update(self, told_tokens: int | None) -> int | None:
        """The tokens of the update that has just been made: those that the loop has told, or else its predictions. None if
        neither is known. Raises ConfigError if `told_tokens` is no count."""
        num_tokens = self._num_predicted if told_tokens is None else tokens_of(told_tokens)
        self._num_predicted = None
        if num_tokens is None and self._budget_tokens:
            raise ConfigError(UNCOUNTED_TOKENS)
        self.num_tokens += num_tokens or 0
        return num_tokens

    def done_share(self, num_steps: int) -> float:
        """The share of the training that is done after `num_steps`. Raises ConfigError if its length is not known."""
        if self._budget_tokens:
            return min(1.0, self.num_tokens / self._budget_tokens)
        if not (planned_steps := steps_of(self._planned_steps)):
            raise ConfigError(
                "progress needs the length of the run: pass num_tokens= or num_steps= to p2pcodistill.join, or set "
                "global_model.num_tokens in the site's file"
            )
        return min(1.0, num_steps / planned_steps)
