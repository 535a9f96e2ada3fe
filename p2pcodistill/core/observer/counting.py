"""Counts the optimizer updates that the weights contain: those that have happened, and that the script has not undone."""

from __future__ import annotations

from collections import deque

from p2pcodistill.core.observer.sampling import Values

_NUM_KEPT = 128


class UpdateCount:
    """The count of one launch. Steps are its calls of `Codistiller.step`, from 1."""

    def __init__(self) -> None:
        self._steps: deque[int] = deque(maxlen=_NUM_KEPT)  # those with an update
        self._step_of: dict[int, int] = {}  # the step of each recent sample, by its hash

    def note_weights(self, values_S: Values, num_steps: int, *, first_step: int = 0) -> bool:
        """Record the sample of the weights after `num_steps` steps. Returns whether an identical one was recorded at or
        after `first_step`. In that case, the updates in between were undone, and no longer count."""
        if (earlier := self._step_of.get(key := hash(values_S.tobytes()), -1)) >= first_step:
            self.forget_after(earlier)
            return True
        self._step_of[key] = num_steps
        if len(self._step_of) > _NUM_KEPT:
            del self._step_of[next(iter(self._step_of))]
        return False

    def knows(self, values_S: Values) -> bool:
        """Whether an identical sample was recorded recently."""
        return hash(values_S.tobytes()) in self._step_of

    def add(self, step: int) -> None:
        """Count an update in this step."""
        self._steps.append(step)

    def forget_after(self, step: int) -> None:
        """Stop counting the updates after `step`, because the weights no longer contain them."""
        while self._steps and self._steps[-1] > step:
            self._steps.pop()

    def after(self, step: int) -> int:
        """The number of updates after `step`, up to `_NUM_KEPT`."""
        return sum(each > step for each in self._steps)
