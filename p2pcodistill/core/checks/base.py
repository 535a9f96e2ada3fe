"""The base class of the checks of a training script, with the hooks that the codistiller calls. A check raises
ConfigError, or warns."""

from __future__ import annotations

from torch import Tensor

from p2pcodistill.core.models.batch import Batch


class Check:
    """One check. Its constructor runs in `join`. All ranks call the same hooks, except for the per-batch ones. Every
    `step` is the number of completed updates."""

    def before_loss(self, batch: Batch) -> Batch:
        """With each training batch. Returns the batch that the strategies get."""
        return batch

    def after_loss(self, batch: Batch, term: Tensor | None) -> None:
        """With the script's own `batch`, and the teachers' `term` of its loss."""

    def after_update(self, step: int) -> None:
        """Before the site changes any weights."""

    def before_poll(self) -> None:
        """The site is waiting for others, and may be about to write into the weights."""

    def before_update(self) -> None:
        """The site has written all that it will before the next update, unless it polls again."""

    def after_training(self, step: int) -> None:
        """Once, unless the site was asked to stop."""

    def before_close(self, step: int) -> None:
        """Once, unless the site was asked to stop, or the script has failed."""
