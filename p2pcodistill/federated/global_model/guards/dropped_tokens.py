"""Counts what the guards cost a site: the training tokens whose updates were dropped, and how long it has contributed
nothing."""

from __future__ import annotations

from collections.abc import Collection

from p2pcodistill.federated.global_model.guards.intervals import IntervalDecision
from p2pcodistill.federated.global_model.training_stats import IntervalStats

MAX_DROPPED_INTERVALS = 16
"""With an outer optimizer, a site stops after so many in a row. With a budget, it might otherwise train for ever."""


class DroppedTokens:
    """The counts of one launch. Each sync slot of the fragments stands for an equal part of every token."""

    def __init__(self, num_turns: int, interval_steps: int) -> None:
        self._max_steps = MAX_DROPPED_INTERVALS * interval_steps
        self._open_tokens = [0] * num_turns  # since the last exchange of each turn
        self._idle_steps = 0  # since the first drop after which no whole interval has gone in
        self._num_drops = 0  # in that time
        self._sound_turns = {*range(num_turns)}  # those that have gone in since the last drop
        self.why_stop = ""
        """Empty unless the site has to stop."""

    def count(self, interval: IntervalStats, turns: Collection[int], judgement: IntervalDecision) -> int:
        """Returns the tokens that an exchange of these `turns` loses. A damped outlier loses them in proportion."""
        verdict = judgement.verdict
        num_turns = len(self._open_tokens)
        num_closed = 0
        for turn in range(num_turns):
            self._open_tokens[turn] += interval.num_tokens
            if turn in turns or not verdict.factor:  # a drop resets all weights
                num_closed += self._open_tokens[turn]
                self._open_tokens[turn] = 0
        self._idle_steps += interval.num_steps
        if not verdict.factor:
            self._num_drops += 1
            self._sound_turns.clear()
        elif judgement.size:  # right after a drop, there may be nothing to contribute
            self._sound_turns.update(turns)
        if len(self._sound_turns) == num_turns:
            self._idle_steps = 0
            self._num_drops = 0
        # Each turn may bring a drop, and a slow link may stretch one interval to all those steps.
        is_lasting = self._idle_steps >= self._max_steps and self._num_drops >= MAX_DROPPED_INTERVALS
        if not verdict.factor and is_lasting:
            self.why_stop = (
                f"this site stops, since it has dropped every interval for {self._idle_steps} steps ({verdict.why}): "
                "check its data and its learning rate, and start it again. The other members go on"
            )
        return round((1 - verdict.factor) * num_closed / num_turns) if verdict.why else 0
