"""Selects a site's final weights by validation loss: its own last weights, or their average with its neighbours' last
weights.

One such average often improves the model once more, since it cancels what each site has memorised. With "auto", each
neighbour's last weights are candidates, too, even if they have another initialisation: a run may stop before the sites
have agreed on one. So are the site's own weights from before an averaging step at the very end, which left no time to
recover. The site's own weights, the average and the best few neighbours are also tried with recomputed batch norm
statistics.

Weights are changed in place, with a backup in the host memory of their owning rank.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import is_marked_final
from p2pcodistill.core.strategies.averaging.arithmetic import (
    AveragingUpdate,
    ReferenceWeights,
    assign_average,
    copy_of,
    floats_of,
    running_statistics,
)
from p2pcodistill.core.strategies.averaging.batch_norm import broadcast_statistics
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.core.strategies.averaging.steps import AveragingSteps
from p2pcodistill.core.strategies.base import Context, Evaluate
from p2pcodistill.core.strategies.divergence import has_diverged
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanAwaited,
    FinalMeanTried,
    WaitTimeoutChanged,
    WeightsAdopted,
    WeightsKept,
)
from p2pcodistill.core.words import named

_LEFT_OUT = "was left out of the last mean, too"

_NUM_RECALIBRATED = 3
"""So many neighbours' weights are tried with recomputed statistics, which takes several passes over training batches."""


def _shortlist(losses: Mapping[tuple[int, bool], float], *, has_mean: bool) -> list[int]:
    """The candidates whose statistics are recomputed: the average, which is the first if it `has_mean`, and the neighbours
    with the lowest `losses`."""
    ranked = sorted(losses, key=lambda key: math.inf if math.isnan(losses[key]) else losses[key])
    neighbours = dict.fromkeys(index for index, _ in ranked if index or not has_mean)
    return [0] * has_mean + [*neighbours][:_NUM_RECALIBRATED]


class FinalAverage:
    """Chooses the final weights of a student that has made `num_steps` updates. Every rank has to make the same calls.

    With `wait_s`, it waits for the teachers' last weights for as long as they make progress, and otherwise for at most
    `final_average_wait_s`. After that, it uses the weights that it has.
    """

    def __init__(self, context: Context, averaging: AveragingSteps, *, num_steps: int) -> None:
        assert context.link is not None, "there are teachers"
        self._student, self._bank, self._averaging = context.teachers.student, context.teachers, averaging
        self._link, self._limits, self._ranks = context.link, context.limits, context.ranks
        self._context, self._num_steps, self._clock = context, num_steps, context.clock
        self._config, self._report = context.config, context.report
        self._deadline_s = context.clock() + context.config.final_average_wait_s
        self._has_reported = False
        with self._student.opened():
            self._names = averaging.trained.last_names()
            # Anew: a script may have moved its model by now.
            self._owners = TensorOwners.of(self._student, self._ranks, averaging.owners.ignored)
        self._statistics = running_statistics(self._student).intersection(self._names)
        self._has_diverged = has_diverged(context)
        self._recalibration = averaging.validation.statistics

    def poll(self, evaluate: Callable[[], float]) -> bool | None:
        """Check whether the teachers' final weights have arrived, and return None while the site is still waiting. Once
        all have arrived or the wait has timed out, this selects the final weights, reports the result, and returns
        whether the student has changed. Do not call it again after that.

        `evaluate` returns the loss of the student's current weights on held-out data. Only the value on rank 0 is used.
        """
        # A diverged site publishes no final weights, so two such sites would wait for each other.
        if self._has_diverged:
            why = "its own weights are not finite"
            self._report(FinalMeanTried(self._num_steps, [], None, None, False, why, is_skipped=True))
            return False
        # After its final weights, a teacher may publish its own final average. Do not load that, since it must not be
        # averaged again.
        self._link.hold([name for name in self._bank.teachers if self._has_final_weights(name)])
        self._link.sync(self._num_steps)
        self._link.hold(())
        if self._waits() and not self._link.stop_requested:
            return None
        reasons = {name: self._why_not_candidate(name) for name in self._bank.teachers}
        names = [name for name, why in reasons.items() if not why]
        has_mean = any(map(self._averaging.is_like, names))
        # A large distance does not show which of two sites has diverged. So these teachers' weights remain candidates on
        # their own, but are left out of the average.
        suspects = [name for name, why in reasons.items() if why == _LEFT_OUT and self._averaging.is_auto]
        has_choice = (
            bool(names or suspects or self._recalibration.buffers()) or self._averaging.recent is not None
        )
        has_changed = has_choice and self._choose(names, suspects, evaluate)
        if not has_mean:
            why = "; ".join(
                f"{named(name)} {why or self._averaging.why_unlike(name)}" for name, why in reasons.items()
            )
            self._report(FinalMeanTried(self._num_steps, [], None, None, False, why))
        return has_changed

    def _waits(self) -> bool:
        versions = self._bank.versions
        usable = [
            name for name in self._bank.teachers if name not in versions or not self._why_not_awaited(name)
        ]
        if self._config.wait_s:
            return self._link.awaits_last(self._num_steps, usable)
        # `finished` is only set on rank 0.
        gone = self._link.finished | self._link.refused | self._averaging.refused
        awaited = [name for name in usable if name not in gone and not self._has_final_weights(name)]
        _, is_over = self._ranks.min_max(not awaited or self._clock() >= self._deadline_s)
        if not (is_over or self._has_reported or self._link.stop_requested):
            self._has_reported = True
            self._report(FinalMeanAwaited(awaited, self._config.final_average_wait_s))
        if is_over and self._has_reported:  # validating the candidates may take long
            self._report(WaitTimeoutChanged(0.0))
        return not is_over

    def _has_final_weights(self, name: str) -> bool:
        return is_marked_final(self._bank.teachers[name].start)

    def _why_not_awaited(self, name: str) -> str:
        """Return why waiting for later checkpoints of this loaded teacher is pointless, or "" if it is worthwhile."""
        if not (self._averaging.is_like(name) or self._averaging.may_adopt(name)):
            return self._averaging.why_unlike(name)
        if name in self._limits.expired:
            return "is too old by now, or not trusted any more"
        return _LEFT_OUT if name in self._averaging.refused & self._averaging.suspected else ""

    def _why_not_candidate(self, name: str) -> str:
        """Return why this teacher's weights are not a candidate, or "" if they are one."""
        version, clock = self._bank.versions.get(name), self._link.run_clock
        if version is None:
            return (
                "sent weights that were refused"
                if name in self._link.refused
                else "had no weights that arrived in time"
            )
        is_early = clock.lead(name, version.step, self._num_steps) > clock.progress(self._num_steps) / 2
        is_early &= not self._has_final_weights(name)
        return self._why_not_awaited(name) or (f"was only at step {version.step}" if is_early else "")

    def _choose(self, names: list[str], suspects: list[str], evaluate: Evaluate) -> bool:
        """Load the candidate with the lowest validation loss into the student. Returns whether the student has
        changed."""
        step, recent = self._num_steps, self._averaging.recent
        self._broadcast_from_rank_zero()
        for name in (*names, *suspects):
            self._bank.gather(name, but=self._owners.rank_of)
        first = own = self._copy_to_host()
        first_loss = self._loss(evaluate)
        own_loss, own_fresh = self._try_recalibration(evaluate, first_loss)
        if recent is not None and self._owners.rank_of == self._averaging.owners.rank_of:
            before = {**first, **self._averaging.backup.tensors()}
            self._load(before, self._names)
            loss, fresh = self._try_recalibration(evaluate, self._loss(evaluate))
            if loss < own_loss:
                why = f"their mean of step {recent.step} was undone at the end, "
                why += f"which lowered the validation loss by {own_loss - loss:.2g}"
                self._report(WeightsKept(step, recent.teacher, *recent.version, why))
                own, own_loss, own_fresh = before, loss, fresh
        # A candidate is a list of teachers to average, and whether the student's weights are included.
        alike = [name for name in names if self._averaging.is_like(name)]
        candidates = [(alike, True)] if alike else []
        candidates += [([name], False) for name in (*names, *suspects) if self._averaging.is_auto]
        # Evaluate each candidate with its own running statistics, which suit IID data, and with the student's, which suit
        # non-IID data.
        losses, statistics = {}, {}
        for index, (teachers, has_own) in enumerate(candidates):
            self._load_mean(teachers, own if has_own else None)
            losses[index, False] = self._loss(evaluate)
            if self._statistics:
                self._load(own, self._statistics)
                losses[index, True] = self._loss(evaluate)
        for index in _shortlist(losses, has_mean=bool(alike)) if self._recalibration.buffers() else ():
            teachers, has_own = candidates[index]
            self._load_mean(teachers, own if has_own else None)
            key = index, False
            losses[key], statistics[key] = self._try_recalibration(evaluate, losses[key])
        best = min((key for key in losses if losses[key] < own_loss), key=losses.__getitem__, default=None)
        if best is None:
            self._load(own, self._names)
        else:
            teachers, has_own = candidates[best[0]]
            self._load_mean(teachers, own if has_own else None)
            if best[1]:
                self._load(own, self._statistics)
            if not has_own:
                version = self._bank.versions[teachers[0]]
                self._report(WeightsAdopted(step, teachers[0], *version, losses[best], own_loss))
            if not self._averaging.is_like(teachers[0]):
                self._link.start.adopt(self._bank.teachers[teachers[0]].start, self._student.read())
        self._set_statistics(own_fresh if best is None else statistics.get(best, []))
        broadcast_statistics(self._context)
        if alike and math.isnan(own_loss):
            why = "its validation gives no number (NaN) to choose by"
            self._report(FinalMeanTried(step, [], None, None, False, why, is_skipped=True))
        elif alike:
            loss = min(loss for (index, _), loss in losses.items() if index == 0)
            self._report(FinalMeanTried(step, alike, loss, own_loss, best is not None and best[0] == 0))
        best_loss = own_loss if best is None else losses[best]
        if not best_loss < first_loss:
            return False
        if self._link.follows_moves():
            with torch.no_grad(), self._student.opened():
                state = floats_of(self._student)
                now = {name: state[name] for name in self._names}
                self._averaging.apply_to_moving_averages(
                    AveragingUpdate(now, ReferenceWeights(first), 1.0, owners=self._owners), state
                )
        return True

    def _try_recalibration(self, evaluate: Evaluate, loss: float) -> tuple[float, list[Tensor]]:
        """Evaluate the student with recomputed batch norm statistics. If that lowers its current `loss`, return the new
        loss and those statistics, and otherwise `loss` and an empty list. The student is left unchanged."""
        with torch.no_grad(), self._recalibration.measured():
            fresh = [each.clone() for each in self._recalibration.buffers()]
        if not fresh:
            return loss, []
        present = [each.clone() for each in self._recalibration.buffers()]
        self._set_statistics(fresh)
        fresh_loss = self._loss(evaluate)
        self._set_statistics(present)
        return (fresh_loss, fresh) if fresh_loss < loss else (loss, [])

    @torch.no_grad()
    def _set_statistics(self, values: Sequence[Tensor]) -> None:
        for buffer, value in zip(self._recalibration.buffers(), values, strict=False):
            buffer.copy_(value)

    def _loss(self, evaluate: Evaluate) -> float:
        """Evaluate the student on all ranks, and return the loss of rank 0."""
        with self._context.judge.time.spending(None):
            loss = evaluate()
        return float(self._ranks.broadcast_object(float(loss) if self._ranks.rank == 0 else None))

    @torch.no_grad()
    def _load_mean(self, teachers: Sequence[str], own: Mapping[str, Tensor] | None) -> None:
        """Load the mean of these teachers' weights into the student. If `own` weights are given, the mean includes
        them."""
        with self._student.opened(), ExitStack() as opened:
            # This makes no copies, because teachers that can be averaged are not stored in packed form.
            states = [opened.enter_context(self._bank.opened(teacher)) for teacher in teachers]
            states += [] if own is None else [{**own}]
            assign_average(floats_of(self._student), states, self._names, self._owners)

    @torch.no_grad()
    def _broadcast_from_rank_zero(self) -> None:
        """Broadcast the weights of rank 0. A script may have loaded its best checkpoint only on that rank, and those
        weights must not be mixed with the tensors that other ranks own."""
        if not self._owners.rank_of:
            return
        with self._student.opened():
            from_zero = TensorOwners(dict.fromkeys(self._owners.rank_of, 0), self._ranks)
            from_zero.broadcast(floats_of(self._student), self._names)

    def _copy_to_host(self) -> dict[str, Tensor]:
        with self._student.opened():
            copy = copy_of(
                floats_of(self._student), self._owners.own(self._names), self._averaging.copy_stream
            )
        copy.wait()
        return copy.tensors

    @torch.no_grad()
    def _load(self, tensors: Mapping[str, Tensor], names: Collection[str]) -> None:
        with self._student.opened():
            assign_average(floats_of(self._student), [tensors], names, self._owners)
