"""How many updates a Lightning trainer has yet to make.

Its own estimate takes every batch for an update under manual optimization, counts the steps of all optimizers, and takes the
present loader and accumulation for those of the whole run.
"""

from __future__ import annotations

import math

from lightning.pytorch import Trainer


def updates_left(trainer: Trainer, num_updates: int) -> int | None:
    """At the end of the batch that has made update `num_updates`; None if no limit is known."""
    limits = []
    if trainer.max_steps > 0:
        limits.append((trainer.max_steps - trainer.global_step) * num_updates / trainer.global_step)
    loop, num_batches = trainer.fit_loop.epoch_loop, trainer.num_training_batches
    if trainer.max_epochs is not None and trainer.max_epochs > 0 and math.isfinite(num_batches):
        num_epochs, in_this_epoch = (
            trainer.max_epochs - trainer.current_epoch - 1,
            num_batches - loop.batch_idx - 1,
        )
        if trainer.lightning_module.automatic_optimization:
            size = trainer.accumulate_grad_batches
            limits.append(math.ceil(in_this_epoch / size) + num_epochs * math.ceil(num_batches / size))
        else:
            limits.append(
                (in_this_epoch + num_epochs * num_batches) * num_updates / (loop.total_batch_idx + 1)
            )
    return max(0, round(min(limits))) if limits else None
