"""The interface between the codistiller and a site's training mode: `TeacherCollaboration` for distillation and
averaging, or `GlobalModel`.

All ranks make the same calls, and all properties are the same on every rank unless they say otherwise. Every `step` is the
number of completed updates.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.selection import Predictions, teacher_strategies
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy


class Collaboration:
    """One rank's side of a training mode. The default methods are those of a site that trains locally only."""

    writes_weights = False
    """Whether it changes the model's weights between updates, so that master copies would undo its work."""
    endings: Sequence[Callable[[Evaluate, int], bool | None]] = ()
    """Each is like `Strategy.finish`. They are called before those, also if the script gives no `evaluate`."""
    stop_vote: StopVote
    """The codistiller sets it before `setup`, and takes it before each `step`. Whoever waits has to poll it."""
    attempt = TrainingAttempt()
    """Says whose training may be built on. `setup` replaces it at a site with a node."""
    has_start = False
    """Whether the initial weights are settled, by `fix_start` or by a training checkpoint."""
    before_replacing: Callable[[int], None] = staticmethod(lambda _step: None)
    """To be called before `step` puts the site's earlier result in place of repeated updates. The codistiller sets it."""
    is_trained = False
    """Whether the site has made all of its steps. The ending sets it."""

    def strategies(self, config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
        """The built-in strategies, which are called before those of the script. Raises ConfigError."""
        return teacher_strategies(config, shared)

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        """Called once, with a `context` that has no teachers. Returns the context for the `strategies`."""
        return context

    @property
    def distils(self) -> bool:
        """Whether the student may learn from the predictions of other models at any time."""
        return False

    @property
    def takes_batches(self) -> bool:
        """Whether the built-in strategies have any use for the batches that are passed to `loss`."""
        return True

    def note_held_out_loss(self, loss: float | None) -> None:
        """The student has this `loss` on held-out data, which may not be finite. None: its figure may be a score."""

    def note_stall(self) -> None:
        """The script has logged a validation loss that is higher than the one before, so it may stop soon."""

    def plan_steps(self, num_steps: int) -> None:
        """The site now expects to make so many updates in all; 0 if it does not know."""

    def metrics(self) -> dict[str, float]:
        """What this training mode adds to `Codistiller.metrics`. Any rank may call it alone, and it never waits."""
        return {}

    # --- between two updates -----------------------------------------------------------------------------------------

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """Send and receive what is due after an update of `num_tokens`. Returns the seconds that count as exchange."""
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

    # --- starts and restarts -----------------------------------------------------------------------------------------

    def fix_start(self, *, has_changed: bool) -> None:
        """Training begins: from the model's present weights if it `has_changed` since `setup`."""
        self.has_start = True

    @property
    def distorts_late_start(self) -> bool:
        """Whether initial weights that are loaded after `fix_start` give a wrong model. They count as training."""
        return False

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

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        """Entries for the codistiller's state. Rank 0 may be the only one to call this."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        """Continue from the codistiller's `state`, which another kind of collaboration may have saved. Unless it
        `is_same_run`, the versions of other sites have started again."""

    # --- the end -----------------------------------------------------------------------------------------------------

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop."""
        return self.stop_vote.is_carried

    @property
    def is_cut_short(self) -> bool:
        """Whether they stop before the site `is_trained`."""
        return self.stop_requested and not self.is_trained

    @property
    def advice_after_stop(self) -> str:
        """On rank 0: what to add to the warning that the result of a stopped site lacks the others' last weights."""
        return "the final averaging step was skipped"

    @property
    def has_only_repeated(self) -> bool:
        """Whether the last update has repeated one that the other sites have built on, so that it does not count."""
        return False

    def teach_only(self) -> None:
        """The site is about to finish without any update, and only offers its model."""

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        """Publish at the end of training; see `Codistiller.publish`. Returns the seconds that count as exchange."""
        return 0.0

    def has_changed_since_publishing(self, step: int) -> bool:
        """Whether this rank has published the student after `step` updates, and can detect that it has other weights now."""
        return False

    def before_finish(self) -> None:
        """`Codistiller.finish` is about to publish."""

    def give_up(self, members: Collection[str]) -> None:
        """On rank 0: these members, and no others, have ended without publishing their last weights."""

    def after_finish(self) -> None:
        """`Codistiller.finish` has run the endings."""

    def close(self) -> None:
        """Called before the connection to the node is closed: hand over what is still being worked on."""
