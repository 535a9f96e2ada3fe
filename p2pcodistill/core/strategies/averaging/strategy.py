"""Gossip averaging, also known as decentralized SGD with local steps (D-PSGD, Lian et al. 2017; Koloskova et al. 2020).

    w_i += share * sum over teachers j of weight_ij * (w_j - w_i)

The weights are those of the topology or, under a schedule, their means over its tables. Running statistics stay at home
(FedBN, Li et al. 2021).

Here it has no rounds: each term is added when a newer checkpoint of j arrives (`moves`), and only if the gate
admits the result (`trials`). After the last step, the student may end with the mean of all (`final_mean`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from p2pcodistill.core.strategies.averaging.final_mean import FinalMean
from p2pcodistill.core.strategies.averaging.moves import WeightAveraging
from p2pcodistill.core.strategies.averaging.trials import MeanTrials
from p2pcodistill.core.strategies.base import Context, Strategy


class Averaging(Strategy):
    """What `codistillation.averaging_share` selects. Without teachers, it only makes frames fit to be averaged by others."""

    name = "averaging"
    tries_weights = True
    is_tied_to_run = True

    def setup(self, context: Context) -> None:
        self._context = context
        self._trials: MeanTrials | None = None
        self._final_mean: FinalMean | None = None
        config, link = context.config, context.link
        if link is None or not context.teachers.teachers:
            return
        averaging = WeightAveraging(
            context.teachers.student,
            link.start,
            context.schedule,
            share=config.averaging_share,
            interval_steps=config.exchange_interval_steps,
        )
        self._trials = MeanTrials(
            averaging,
            context.teachers,
            context.gate,
            max_steps=max(config.exchange_interval_steps, 4 * config.agreement_interval_steps),
            report=context.report,
            on_moved=link.note_move,
        )

    def before_publish(self, step: int) -> bool:
        if self._trials is not None:
            self._trials.averaging.remember(step)
        return True

    def after_sync(self, step: int) -> None:
        link = self._context.link
        if self._trials is not None and link is not None and self._final_mean is None:
            self._trials.averaging.hear(link.newest, step)
            self._trials.advance(step, self._context.limits.expired)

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
        return None if self._trials is None else self._trials.averaging.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._trials is not None:
            self._trials.averaging.load_state_dict(state)
