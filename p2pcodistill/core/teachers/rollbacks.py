"""Keeps a script's rollback to earlier weights from spreading to the sites that average with it.

The weights stay as the script has written them, but they lack the neighbours' training. So the site marks its
checkpoints, and the neighbours do not average with these, until the site's own averaging steps have restored that
training.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

MAX_MISSING = 0.1
"""A site stops marking its checkpoints once averaging has undone all but this fraction of its rollback."""
WARNING = (
    "the script has put earlier weights into the model, such as those of its best epoch, and trains on. They lack the "
    "neighbours' training, so these do not average with this site until its own averaging steps have caught up"
)


class RollbackMarks:
    """The marks of this site and its neighbours, the same on every rank. A *mark* is the fraction of the run to which a
    site has rolled back, in thousandths."""

    def __init__(self) -> None:
        self._missing = 0.0  # the fraction of the site's rollback that averaging has not made up for
        self._mark = 0
        self._marks: dict[str, int | None] = {}

    @property
    def mark(self) -> int | None:
        """The mark for the site's checkpoints. It is None if the site has not rolled back, or has caught up since."""
        return self._mark if self._missing > MAX_MISSING else None

    def after(self, progress: float | None) -> RollbackMarks:
        """Return a copy that also records a rollback to `progress`, unless that is None."""
        changed = copy.copy(self)
        changed.note_rollback(progress)
        return changed

    def note_rollback(self, progress: float | None) -> None:
        """Record that the site has rolled back to `progress`, unless that is None."""
        if progress is not None:
            mark = round(1000 * min(max(progress, 0.0), 1.0))
            self._mark, self._missing = mark if self.mark is None else min(mark, self.mark), 1.0

    def note_loaded(self, teacher: str, mark: int | None) -> None:
        """Record the `mark` of this teacher's newly loaded checkpoint."""
        self._marks[teacher] = mark

    def note_averaging(self, share: float) -> None:
        """Record an averaging step with the mixing coefficient `share`."""
        self._missing *= 1 - share

    def would_undo(self, teacher: str) -> bool:
        """Whether averaging with this teacher would undo training, because the teacher has rolled back further than this
        site."""
        theirs = self._marks.get(teacher)
        return theirs is not None and (self.mark is None or theirs < self.mark)

    def state_dict(self) -> list[float]:
        """Return the state as plain data."""
        return [self._missing, self._mark]

    def load_state_dict(self, saved: Sequence[float]) -> None:
        """Restore the state that `state_dict` returned."""
        self._missing, self._mark = saved[0], int(saved[1])
