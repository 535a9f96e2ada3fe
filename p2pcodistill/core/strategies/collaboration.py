"""How a site works with the others, as the codistiller sees it: one protocol, of which `join` chooses one implementation.

`codistill.with_teachers.WithTeachers` publishes the student and loads its neighbours as teachers. A `CollaboratingStrategy`,
such as the global model, decides by itself what travels. `Collaboration` itself is a student on its own.

All ranks make the same calls, and all properties are the same on every rank unless they say otherwise. Every `step` is the
number of completed updates.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.core.strategies.base import Teaching


class Collaboration:
    """One rank's work with other sites. Every method does nothing by default."""

    # --- what it needs of the training loop --------------------------------------------------------------------------

    @property
    def distils(self) -> bool:
        """Whether the student may learn from the predictions of other models at any time."""
        return False

    @property
    def takes_batches(self) -> bool:
        """Whether the built-in strategies have any use for the batches that are passed to `loss`."""
        return True

    @property
    def needs_ending(self) -> bool:
        """Whether the strategies have to `finish` even if the loop has no validation data."""
        return False

    def note_held_out_loss(self, loss: float) -> None:
        """The student has this finite `loss` on held-out data."""

    # --- between two updates -----------------------------------------------------------------------------------------

    def count_tokens(self, num_tokens: int | None) -> None:
        """Called before the strategies' `after_update`, with the update's tokens at all ranks; None if they are unknown."""

    def exchange(self, step: int, *, is_last: bool) -> float | None:
        """Do what is due after the strategies' `after_update`.

        Returns the seconds that count as exchange; None if all time since the update counts, including any wait."""
        return 0.0

    @property
    def is_held(self) -> bool:
        """Whether the next update has to wait for other sites."""
        return False

    def poll(self) -> None:
        """Called again and again while the site `is_held`."""

    @property
    def progress(self) -> float | None:
        """The share of a budget of tokens that all sites together have spent; None if they share no budget."""
        return None

    @property
    def finished(self) -> frozenset[str]:
        """On rank 0: the teachers that have finished, and whose last checkpoint has been loaded or refused."""
        return frozenset()

    # --- starts and restarts -----------------------------------------------------------------------------------------

    def start_from_teacher(self, step: int, *, last_step: int) -> int | None:
        """Give the student a teacher's weights, if there are any yet. Returns the step to count on from."""
        return None

    @property
    def published_steps(self) -> int:
        """The site's updates, also of earlier launches, that other sites have built on. They must not be made again."""
        return 0

    @property
    def earliest_resumed_step(self) -> int:
        """This rank cannot go back to a training checkpoint before this step."""
        return 0

    def saved_entries(self) -> dict[str, Any]:
        """Entries for the codistiller's `state_dict`. These three keys are always in it."""
        return dict.fromkeys(("noted_held_out_loss", "average", "start"))

    def resume(self, state: Mapping[str, Any], *, had_teachers: bool) -> None:
        """Continue from the codistiller's `state`. If that `had_teachers` of this run, wait until they are loaded again."""

    # --- the end -----------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """The ranks have agreed to stop after this update."""

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop."""
        return False

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        """Publish at the end of training; see `Codistiller.publish`. Returns the seconds that count as exchange."""
        return 0.0

    def close(self) -> None:
        """Called before the connection to the node is closed: hand over what is still being worked on."""


class CollaboratingStrategy(Teaching, Collaboration):
    """A strategy that replaces the exchange with teachers. It sends and receives through `Context.exchange`, within the
    hooks of a strategy, and may hold its site back. The student has no teachers."""

    @property
    def takes_batches(self) -> bool:
        """Batches are only of use for distillation."""
        return self.distils

    @property
    def needs_ending(self) -> bool:
        """`finish` leaves the result in the student."""
        return True

    def exchange(self, step: int, *, is_last: bool) -> None:
        """`after_update` has done the exchange."""

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        """The strategy publishes in `before_last_publish`."""
        self.before_last_publish(step)
        return 0.0
