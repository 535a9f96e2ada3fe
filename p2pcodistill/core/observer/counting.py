"""Counts the optimizer updates that the weights contain: those that have happened, and that the script has not undone."""

from __future__ import annotations

from collections import deque

from p2pcodistill.core.observer.sampling import Values

_NUM_KEPT = 128


class UpdateCount:
    """The count of one launch. Steps are its calls of `Codistiller.step`, from 1."""

    def __init__(self) -> None:
        self._steps: deque[int] = deque(maxlen=_NUM_KEPT)  # those with an update
        self._step_of: dict[int, int] = {}  # by the hash of a recent sample: the steps that led to it

    def note_weights(self, values_S: Values, num_steps: int, *, first_step: int = 0) -> bool:
        """The weights have changed to these, after so many steps. Returns whether they have been exactly the same before,
        from `first_step` on, in which case the updates in between no longer count."""
        if (earlier := self._step_of.get(key := hash(values_S.tobytes()), -1)) >= first_step:
            self.forget_after(earlier)
            return True
        self._step_of[key] = num_steps
        if len(self._step_of) > _NUM_KEPT:
            del self._step_of[next(iter(self._step_of))]
        return False

    def add(self, step: int) -> None:
        """This step had an update."""
        self._steps.append(step)

    def forget_after(self, step: int) -> None:
        """The updates of later steps are no longer in the weights."""
        while self._steps and self._steps[-1] > step:
            self._steps.pop()

    def after(self, step: int) -> int:
        """The updates of later steps, of which it knows the last `_NUM_KEPT`."""
        return sum(each > step for each in self._steps)
