"""After the last step, a site may end with the mean of its own and its teachers' last weights, if that is better.

For sites that started from the same weights, one such mean often gains once more: it averages out what each has learnt by
heart. It can't be had without waiting a little for the others to finish. A mean that was taken in the very last steps, which
left no time to recover from it, is judged by held-out data, too.

Weights are changed in place, tensor by tensor, and what may have to be restored waits on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import tells_last
from p2pcodistill.core.strategies.averaging.moves import floats_of, running_statistics
from p2pcodistill.core.strategies.averaging.trials import MeanTrials
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    FinalMeanAwaited,
    FinalMeanTried,
    WeightsKept,
)


class FinalMean:
    """Tries a mean of the weights of a student, after `num_steps` updates, and of its teachers.

    Every rank has to make the same calls. Waits at most `final_average_wait_s` for teachers that are still training, and
    reports for whom. After that, it makes do with the weights that it has.
    """

    def __init__(self, context: Context, trials: MeanTrials, *, num_steps: int) -> None:
        assert context.link is not None, "there are teachers"
        self._student, self._bank, self._trials = context.teachers.student, context.teachers, trials
        self._link, self._limits, self._ranks = context.link, context.limits, context.ranks
        self._num_steps, self._clock = num_steps, context.clock
        self._wait_s, self._report = context.config.final_average_wait_s, context.report
        self._deadline_s = context.clock() + self._wait_s
        self._has_reported = False

    def poll(self, evaluate: Callable[[], float]) -> bool | None:
        """Look for the teachers' last weights. Once all have come, or time is up, this reports the result and returns
        whether the student has changed; then do not call it again.

        `evaluate` returns the student's loss on held-out data, as it is then; the value on rank 0 counts. If the mean is no
        better, the student keeps its own weights.
        """
        self._link.sync(self._num_steps)
        awaited = self._awaited()  # shortest on rank 0, which alone knows who has finished
        _, is_over = self._ranks.min_max(not awaited or self._clock() >= self._deadline_s)
        if not is_over and not self._link.stop_requested:
            if not self._has_reported:
                self._has_reported = True
                self._report(FinalMeanAwaited(awaited, self._wait_s))
            return None
        reasons = {name: self._why_not(name) for name in self._bank.teachers}
        names = [name for name, why in reasons.items() if not why]
        own_loss = evaluate() if names or self._trials.recent is not None else 0.0
        best_loss = self._take_back(evaluate, own_loss)
        own_loss = own_loss if best_loss is None else best_loss
        if names:
            loss, is_kept = self._try_mean(names, evaluate, own_loss)
            self._report(FinalMeanTried(self._num_steps, names, loss, own_loss, is_kept))
            best_loss = loss if is_kept else best_loss
        else:
            why = "; ".join(f"{name} {why}" for name, why in reasons.items())
            self._report(FinalMeanTried(self._num_steps, [], None, None, False, why))
        if best_loss is not None:  # what the script has logged is of other weights
            self._report(Evaluated(self._num_steps, best_loss, 0.0, {}))
        return best_loss is not None

    def _awaited(self) -> list[str]:
        versions, gone = self._bank.versions, self._link.finished | self._link.refused
        return [
            name
            for name, teacher in self._bank.teachers.items()
            if name not in gone
            and (name not in versions or not (self._why_never(name) or tells_last(teacher.start)))
        ]

    def _why_never(self, name: str) -> str:
        """Why it is no use to wait for later weights of this loaded teacher; empty if it is."""
        if not self._trials.is_like(name):
            return "started from other weights"
        if name in self._limits.expired:
            return "is too old by now, or not trusted any more"
        return "was left out of the last mean, too" if name in self._trials.refused else ""

    def _why_not(self, name: str) -> str:
        """Why the weights of this teacher do not go into the mean; empty if they do."""
        version = self._bank.versions.get(name)
        if version is None:
            return (
                "sent weights that were refused" if name in self._link.refused else "sent no weights in time"
            )
        is_early = version.step < self._num_steps // 2  # such weights are close to the start
        return self._why_never(name) or (f"was only at step {version.step}" if is_early else "")

    def _take_back(self, evaluate: Callable[[], float], own_loss: float) -> float | None:
        """Undo a mean of the last few steps if the student is better without it. Returns its loss then, or else None."""
        recent, self._trials.recent = self._trials.recent, None
        if recent is None:
            return None
        own = self._copy_to_host()
        self._set((name, own[name] - amount) for name, amount in recent.amounts.items())
        loss = evaluate()
        if not self._is_better(loss, own_loss):
            self._set(own.items())
            return None
        why = f"their mean of step {recent.step} was undone at the end, "
        why += f"which lowered the held-out loss by {own_loss - loss:.2g}"
        self._report(WeightsKept(self._num_steps, recent.teacher, *recent.version, why))
        return loss

    def _try_mean(
        self, names: list[str], evaluate: Callable[[], float], own_loss: float
    ) -> tuple[float, bool]:
        """The loss of the mean with these teachers, and whether the student has kept it.

        Running statistics are tried both ways: their mean suits sites with like data, the student's own unlike ones.
        """
        own, statistics = self._copy_to_host(), running_statistics(self._student)
        self._average(names)
        loss = evaluate()
        if statistics:
            means = self._copy_to_host(only=statistics)
            self._set((name, own[name]) for name in statistics)
            if self._is_better(local_loss := evaluate(), loss):
                loss = local_loss
            else:
                self._set(means.items())
        is_kept = self._is_better(loss, own_loss)
        if not is_kept:
            self._set(own.items())
        return loss, is_kept

    def _is_better(self, loss: float, other_loss: float) -> bool:
        """As rank 0 sees it."""
        return bool(self._ranks.min_max(self._ranks.rank == 0 and loss < other_loss)[1])

    @torch.no_grad()
    def _average(self, teachers: list[str]) -> None:
        with in_training_mode(self._student.module), ExitStack() as opened:
            # No copies: teachers whose weights are averaged are not packed.
            states = [opened.enter_context(self._bank.opened(teacher)) for teacher in teachers]
            for name, tensor in floats_of(self._student).items():
                total = tensor.to(torch.promote_types(tensor.dtype, torch.float32))
                for theirs in states:
                    total += theirs[name]
                tensor.copy_(total.div_(1 + len(states)))

    def _copy_to_host(self, only: Collection[str] | None = None) -> dict[str, Tensor]:
        with in_training_mode(self._student.module):
            own = floats_of(self._student)
            return {
                name: tensor.to("cpu", copy=True)
                for name, tensor in own.items()
                if only is None or name in only
            }

    @torch.no_grad()
    def _set(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        with in_training_mode(self._student.module):
            own = floats_of(self._student)
            for name, tensor in tensors:
                own[name].copy_(tensor)
