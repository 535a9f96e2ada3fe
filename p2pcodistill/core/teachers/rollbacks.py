"""Keeps a script's rollback from reaching the sites that average with it.

The weights stay as the script has written them, but they lack the neighbours' training. So the site marks its checkpoints,
and the neighbours do not average with these, until the site's own averaging steps have brought that training back.
"""

from __future__ import annotations

MAX_MISSING = 0.1
"""The fraction of the difference to its neighbours that a site may still lack."""
WARNING = (
    "the script has put earlier weights into the model, such as those of its best epoch, and trains on. They lack the "
    "neighbours' training, so these do not average with this site until its own averaging steps have caught up"
)


class Rollbacks:
    """The same on every rank, except after the last update."""

    def __init__(self) -> None:
        self.missing = 0.0
        """The fraction of the site's last rollback that averaging has not made up for."""
        self._is_marked: dict[str, bool] = {}

    @property
    def is_behind(self) -> bool:
        """Whether the site marks its checkpoints."""
        return self.missing > MAX_MISSING

    def note_loaded(self, teacher: str, is_marked: bool) -> None:
        """A checkpoint of this teacher has been loaded."""
        self._is_marked[teacher] = is_marked

    def note_averaging(self, share: float) -> None:
        """The site has moved so much of the way to a neighbour."""
        self.missing *= 1 - share

    def would_undo(self, teacher: str) -> bool:
        """Whether averaging with this teacher would take training back. Two sites that are both behind average as usual."""
        return self._is_marked.get(teacher, False) and not self.is_behind
