"""After the last step, a site may end with the mean of its own and its teachers' last weights, if that is better.

For sites that started from the same weights, one such mean often gains once more: it averages out what each has learnt by
heart. It can't be had without waiting a little for the others to finish.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from p2pcodistill.strategies.averaging_moves import floats_of
from p2pcodistill.strategies.averaging_trials import MeanTrials
from p2pcodistill.strategies.base import Context
from p2pcodistill.teachers.copying import in_training_mode
from p2pcodistill.telemetry.training_events import FinalMeanAwaited, FinalMeanTried


class FinalMean:
    """Tries a mean of the weights of a student, after `num_steps` updates, and of its teachers.

    Every rank has to make the same calls. Waits at most `final_average_wait_s` for teachers that have made fewer steps and
    have not finished, and reports for whom.
    """

    def __init__(self, context: Context, trials: MeanTrials, *, num_steps: int) -> None:
        assert context.link is not None, "there are teachers"
        self._student, self._bank, self._trials = context.teachers.student, context.teachers, trials
        self._link, self._limits, self._ranks = context.link, context.limits, context.ranks
        self._num_steps, self._clock = num_steps, context.clock
        self._wait_s, self._report = context.config.final_average_wait_s, context.report
        self._deadline_s = context.clock() + self._wait_s
        self._has_reported = False

    def poll(self, evaluate: Callable[[], float]) -> FinalMeanTried | None:
        """Look for the teachers' last weights. Returns the result once all have come, or time is up; then do not call it
        again.

        `evaluate` returns the student's loss on held-out data, as it is then; the value on rank 0 counts. If the mean is no
        better, the student keeps its own weights.
        """
        self._link.sync(self._num_steps)
        awaited = self._awaited()  # shortest on rank 0, which alone knows who has finished
        _, is_over = self._ranks.range_of(not awaited or self._clock() >= self._deadline_s)
        if not is_over and not self._link.stop_requested:
            if not self._has_reported:
                self._has_reported = True
                self._report(FinalMeanAwaited(awaited, self._wait_s))
            return None
        # Weights of a site that has been away for long are close to the start.
        names = self._trials.averageable(self._limits.expired, self._num_steps // 2)
        if not names:
            return FinalMeanTried(self._num_steps, [], None, None, False)
        own_loss = evaluate()
        with in_training_mode(self._student.module):
            own = {name: tensor.clone() for name, tensor in floats_of(self._student).items()}
        self._set(self._mean_with(names, own))
        loss = evaluate()
        _, is_better = self._ranks.range_of(self._ranks.place[0] == 0 and loss < own_loss)
        if not is_better:
            self._set(own)
        return FinalMeanTried(self._num_steps, names, loss, own_loss, bool(is_better))

    def _awaited(self) -> list[str]:
        like = self._trials.averageable(self._limits.expired, 0)
        versions, finished = self._bank.versions, self._link.finished
        return [
            name
            for name in self._bank.teachers
            if name not in finished
            and (name not in versions or (name in like and versions[name].step < self._num_steps))
        ]

    def _mean_with(self, names: list[str], own: dict[str, Tensor]) -> dict[str, Tensor]:
        sums = {
            name: tensor.to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
            for name, tensor in own.items()
        }
        for teacher in names:
            with self._bank.opened(teacher) as theirs:
                for name, total in sums.items():
                    total += theirs[name].to(total.dtype)
        return {name: total / (1 + len(names)) for name, total in sums.items()}

    @torch.no_grad()
    def _set(self, tensors: dict[str, Tensor]) -> None:
        with in_training_mode(self._student.module):
            for name, tensor in floats_of(self._student).items():
                tensor.copy_(tensors[name])
