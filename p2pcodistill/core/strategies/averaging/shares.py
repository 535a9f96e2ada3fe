"""How much of a teacher's weights a site takes with `averaging_share = "auto"`: as much as its validation allows.

A backtracking line search finds that, and leaves the last layer out if it does harm (FedPer, Arivazhagan et al. 2019).
The result stands for the teacher's next versions, until there is time for another search.

It compares the site's checkpoint with means of that and the teacher's. The present weights would mislead: a late difference
brings back noise that their updates have already removed, so that even the best teacher would seem to do harm.

That test is too mild for a teacher whose last layer does harm. Its task differs, so each mean dilutes the site's own work,
and hides that by removing noise. Its moves are judged by what they have lately cost on the present weights. They are taken
in full until they no longer pay, and then not at all, which leaves time for the site's own task, as in FedAvg with
fine-tuning. With small or rare moves, the models would drift apart, and each mean would do harm.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from p2pcodistill.core.strategies.averaging.batch_norm import FreshStatistics
from p2pcodistill.core.strategies.averaging.moves import Origin, WeightDelta, floats_of
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.gate import MEAN
from p2pcodistill.core.teachers.part import ModelPart

FACTORS = (1.0, 0.5, 0.2)
"""Of the share that the graph gives a teacher."""
FIRST_MARGIN = 0.5
"""Divided by the steps so far, this is the share by which a move may raise the loss: about what a few updates win back."""
MAX_CREDIT = 0.03
"""One validation is noisy. So a teacher may cost what its full share has lately gained, up to this share of the loss."""
LAST_LAYER_HARM = 0.005
"""A share of the loss. Less than this is chance, and no sign of another task."""
OTHER_TASK_MARGIN = 5.0
"""`FIRST_MARGIN` for the moving average of what a teacher with another task costs. Early features serve any task."""
OTHER_TASK_GAIN = 0.01
"""This is taken off that margin, so that later moves have to lower the loss."""
_REFUSED_COST = 0.05
"""A refusal sets that average to this. While its last layer does harm, only a clear gain brings the teacher back."""
_START_MARGIN = 0.1
OUTDATED_RATIO = 4
"""A search is repeated once the steps have grown by this factor, however long it takes."""
TIME_SHARE = 0.2
"""Of the training time, for all teachers together. That is less than the forward passes of one of them."""


class Share(NamedTuple):
    """The `factor` of a move that is taken. The losses with and without it are None unless they have just been validated."""

    factor: float
    keeps_last_layer: bool = False
    loss: float | None = None
    own_loss: float | None = None

    @property
    def cost(self) -> float:
        """The share by which the move raises the loss, if that is known."""
        if self.loss is None or self.own_loss is None:
            return 0.0
        return (self.loss - self.own_loss) / max(abs(self.own_loss), 1e-12)


UNVALIDATED = Share(1.0, keeps_last_layer=True)
"""The gate cannot see the slow harm that the last layer of a site with other classes does."""


def search(
    loss_of: Callable[[Share], float],
    factors: tuple[float, ...],
    margin: float,
    *,
    has_other_task: bool = False,
) -> Share | None:
    """The first of the `factors` at which the loss exceeds the student's by less than this share of it, or else 0.
    If the last layer does harm, only the first is tried without it. That of a teacher which `has_other_task` is always
    examined, since its whole mean passes a single validation now and then.

    None if the validation cannot tell, as when it reads a moving average in place of the student."""
    own = loss_of(Share(0.0))
    if not math.isfinite(own):
        return None
    limit = own + margin * abs(own)
    whole = loss_of(Share(factors[0]))
    if has_other_task or not whole < limit:
        body = loss_of(Share(factors[0], True))
        if body < whole - LAST_LAYER_HARM * abs(own):
            return Share(factors[0] if body < limit else 0.0, True, body, own)
    if whole == own:
        return None
    for factor in factors:
        loss = whole if factor == factors[0] else loss_of(Share(factor))
        if loss < limit:
            return Share(factor, False, loss, own)
    return Share(0.0, False, whole, own)


def judge_other_task(average: float, cost: float, step: int) -> tuple[bool, float]:
    """Whether to take a move without the last layer that has this `cost`, and the new moving `average` of such costs."""
    average = (2 * max(average, -2 * OTHER_TASK_GAIN) + cost) / 3  # an old gain does not pay for much
    is_taken = average < min(OTHER_TASK_MARGIN / step - OTHER_TASK_GAIN, MAX_CREDIT)
    return is_taken, average if is_taken else _REFUSED_COST


def last_layer(part: ModelPart, num_outputs: int | None) -> frozenset[str]:
    """The names of the last trained matrix with a row for each output, or else of the last of all, and of its bias."""
    tensors = part.read().tensors
    matrices = [name for name, each in part.parameters().items() if name in tensors and each.ndim > 1]
    if len(matrices) < 2:
        return frozenset()
    name = ([name for name in matrices if len(tensors[name]) == num_outputs] or matrices)[-1]
    return frozenset({name, name.removesuffix("weight") + "bias"})


class Shares:
    """Asks the judge of `context` about moves. All ranks have to make the same calls."""

    def __init__(self, context: Context) -> None:
        self._judge, self._bank, self._ranks = context.judge, context.teachers, context.ranks
        self._standing: dict[str, tuple[int, Share]] = {}  # with the incarnation for which it was found
        self._first_loss = math.inf
        self._credits: dict[str, float] = {}
        self._costs: dict[str, float] = {}  # of the teachers with another task
        self._searched_steps: dict[str, int] = {}
        self._statistics, self._gate = FreshStatistics(context), context.gate
        self._num_outputs: int | None = None
        self._last_layer: frozenset[str] | None = None

    def note_batch(self, batch: Batch, step: int) -> None:
        """Call this for every training batch."""
        self._statistics.note_batch(batch, step)
        if (outputs := self._gate.outputs).kind != "none":
            self._num_outputs = batch.logits.shape[outputs.class_axis] if batch.logits.ndim > 1 else 1

    def left_out(self, share: Share) -> frozenset[str]:
        """The tensors that do not move."""
        if self._last_layer is None:
            num_outputs = self._ranks.broadcast_object(self._num_outputs)
            self._last_layer = last_layer(self._bank.student, num_outputs)
        return self._last_layer if share.keeps_last_layer else frozenset()

    def has_time(self, teacher: str, step: int) -> bool:
        """Whether a search for this teacher is within its part of the time."""
        return self._judge.has_time(step, f"weights of {teacher}", TIME_SHARE / len(self._bank.teachers))

    def of_mean(self, teacher: str, move: WeightDelta, step: int) -> Share:
        """What to take of this move towards the loaded version of `teacher`."""
        incarnation = self._bank.versions[teacher].incarnation
        is_due = step >= OUTDATED_RATIO * self._searched_steps.get(teacher, 0) or self.has_time(teacher, step)
        if is_due and self._judge.is_available:
            self._searched_steps[teacher] = step
            credit = self._credits.pop(teacher, 0.0)
            move = replace(move, origin=Origin()) if teacher in self._costs else move
            if (found := self._search(teacher, move, FACTORS, FIRST_MARGIN / step + credit)) is not None:
                cost = self._costs.pop(teacher, found.cost)
                if found.keeps_last_layer:
                    is_taken, self._costs[teacher] = judge_other_task(cost, found.cost, step)
                    found = found._replace(factor=float(is_taken))
                elif found.factor == 1:
                    self._credits[teacher] = min(max(0.0, credit / 2 - found.cost), MAX_CREDIT)
                self._standing[teacher] = incarnation, Share(found.factor, found.keeps_last_layer)
                return found
            self._standing[teacher] = incarnation, self._standing.get(teacher, (0, UNVALIDATED))[1]
        known, share = self._standing.get(teacher, (incarnation, UNVALIDATED))
        # A site that has restarted may have begun from scratch.
        return Share(0.0) if known != incarnation and self._judge.is_available else share

    def note_start(self) -> None:
        """Call this after the first update of a launch."""
        if self._judge.is_available:
            with self._judge.asking("start"), self._statistics.measured():
                self._first_loss = self._judge.loss()

    def of_adoption(self, teacher: str, move: WeightDelta, margin: float) -> Share:
        """All of this move, or nothing. The `margin` may cost what the site has learnt in this launch, but not what it
        came with, since a site with few steps may have loaded a trained model."""
        share = self._search(teacher, move, (1.0,), margin) or Share(1.0)
        if share.loss is None or share.own_loss is None:
            return share
        most = self._first_loss + _START_MARGIN * abs(self._first_loss)
        return Share(0.0) if share.loss > share.own_loss and share.loss > most else share

    def state_dict(self) -> dict[str, Any]:
        """The standing shares, which have to last until a loop shows its next validation."""
        standing = self._standing.items()
        return {name: [known, *share[:2]] for name, (known, share) in standing if share is not UNVALIDATED}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`."""
        self._standing = {name: (known, Share(*share)) for name, (known, *share) in state.items()}
        self._costs = {
            name: -OTHER_TASK_GAIN if share.factor else _REFUSED_COST
            for name, (_, share) in self._standing.items()
            if share.keeps_last_layer
        }

    def _search(
        self, teacher: str, move: WeightDelta, factors: tuple[float, ...], margin: float
    ) -> Share | None:
        """See `search`. The student ends as it was, to the bit."""
        if not self._judge.is_available:
            return None
        with self._judge.asking(f"weights of {teacher}"), self._trying(teacher, move) as loss_of:
            return search(loss_of, factors, margin, has_other_task=teacher in self._costs)

    @contextlib.contextmanager
    def _trying(self, teacher: str, move: WeightDelta) -> Iterator[Callable[[Share], float]]:
        """The student's own weights wait in the model that the gate has for trials. A share of None puts them back."""
        student = self._bank.student

        def put(share: Share | None) -> None:
            left_out = frozenset() if share is None else self.left_out(share)
            with in_training_mode(student.module), self._bank.opened(MEAN) as own:
                state = floats_of(student)
                for name, amount in move.amounts(own).items():
                    is_past = share is not None and name in move.differences
                    state[name].copy_(move.origin.tensor(name, own) if is_past else own[name])
                    if share is not None and share.factor and name not in left_out:
                        state[name].add_(amount.to(state[name]), alpha=share.factor)

        def loss_of(share: Share) -> float:
            put(share)
            with self._statistics.measured():
                return self._judge.candidate_loss() if share.factor else self._judge.loss()

        with in_training_mode(student.module):
            self._bank.set_mean({}, like=teacher)
        try:
            yield loss_of
        finally:
            put(None)
