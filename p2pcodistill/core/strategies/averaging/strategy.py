"""Gossip averaging, also known as decentralized SGD with local steps (D-PSGD, Lian et al. 2017; Koloskova et al. 2020).

    w_i += share * sum over teachers j of weight_ij * (w_j - w_i)

The weights are those of the topology or, under a schedule, their means over its tables. Running statistics stay at home
(FedBN, Li et al. 2021).

Here it has no rounds: each term is added when a newer checkpoint of j arrives (`moves`), and only if the gate
admits the result (`trials`). After the last step, the student may end with the mean of all (`final_mean`).

With "auto", the site counts as much as each of its teachers, its validation chooses how much of each term it takes
(`shares`), and it may take a teacher's weights whole (`adoption`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from p2pcodistill.core.strategies.averaging.final_mean import FinalMean
from p2pcodistill.core.strategies.averaging.moves import WeightAveraging
from p2pcodistill.core.strategies.averaging.shares import Shares
from p2pcodistill.core.strategies.averaging.trials import MeanTrials
from p2pcodistill.core.strategies.base import Batch, Context, Strategy


class Averaging(Strategy):
    """What `codistillation.averaging_share` selects. Without teachers, it only makes frames fit to be averaged by others."""

    name = "averaging"
    tries_weights = True
    is_tied_to_run = True
    gathers_logits = True  # it only reads their shape

    def setup(self, context: Context) -> None:
        self._context = context
        self._trials: MeanTrials | None = None
        self._final_mean: FinalMean | None = None
        self._shares = Shares(context) if context.config.averaging_share == "auto" else None
        self._has_updated = False
        config, link = context.config, context.link
        if link is None or not context.teachers.teachers:
            return
        num_teachers = len(context.teachers.teachers)
        averaging = WeightAveraging(
            context.teachers.student,
            link.start,
            context.schedule,
            share=num_teachers / (num_teachers + 1)
            if config.averaging_share == "auto"
            else config.averaging_share,
            interval_steps=config.exchange_interval_steps,
        )
        self._trials = MeanTrials(context, averaging, self._shares)

    def loss(self, batch: Batch, step: int) -> None:
        if self._shares is not None and self._trials is not None:
            self._shares.note_batch(batch, step)

    def after_update(self, step: int) -> None:
        if not self._has_updated and self._shares is not None and self._trials is not None:
            self._shares.note_start()
        self._has_updated = True

    def before_publish(self, step: int) -> bool:
        if self._trials is not None:
            self._trials.averaging.remember(step)
        return True

    def after_sync(self, step: int) -> None:
        link = self._context.link
        if self._trials is not None and link is not None and self._final_mean is None:
            self._trials.averaging.hear(link.newest, step)
            if self._has_updated:  # until then, a script may still be loading its weights and its validation
                self._trials.advance(step)

    def restart(self, step: int, *, teacher: str | None) -> None:
        if self._trials is None:
            return
        self._trials.stop()
        self._trials.recent = None
        if teacher is not None:
            self._trials.skip_present()

    @property
    def has_ending(self) -> bool:
        return self._trials is not None and self._context.config.final_average_wait_s > 0

    def finish(self, evaluate: Callable[[], float], step: int) -> bool | None:
        assert self._trials is not None, "it has an ending"
        if self._final_mean is None:
            self._trials.stop()
            self._trials.averaging.forget_snapshots()
            self._final_mean = FinalMean(self._context, self._trials, num_steps=step)
        return self._final_mean.poll(evaluate)

    def state_dict(self) -> dict[str, Any] | None:
        shares = {} if self._shares is None else {"shares": self._shares.state_dict()}
        return None if self._trials is None else self._trials.averaging.state_dict() | shares

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._trials is not None:
            self._trials.averaging.load_state_dict(state)
        if self._shares is not None:
            self._shares.load_state_dict(state.get("shares", {}))
