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
    """Whether the mode modifies the model's weights between updates. An optimizer's master weights would undo such
    changes."""
    endings: Sequence[Callable[[Evaluate, int], bool | None]] = ()
    """Functions like `Strategy.finish`. They run before those of the strategies, even if the script passes no `evaluate`."""
    stop_vote: StopVote
    """The ranks' vote on stopping. The codistiller sets it before `setup`, and runs it before each `step`. Code that blocks
    has to poll it."""
    attempt = TrainingAttempt()
    """Decides which earlier training this launch may build on. `setup` replaces it at a site with a node."""
    has_start = False
    """Whether the initial weights have been fixed, by `fix_start` or by a training checkpoint."""
    before_replacing: Callable[[int], None] = staticmethod(lambda _step: None)
    """A callback that has to run before `step` replaces repeated updates by the site's earlier result. The codistiller sets
    it."""
    is_trained = False
    """Whether the site has made all of its steps. The `Finalizer` sets it."""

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
        """Whether the built-in strategies use the batches that are passed to `loss`."""
        return True

    def note_held_out_loss(self, loss: float | None) -> None:
        """Record the student's validation `loss`, which may not be finite. None means that the logged value may be a metric
        for which higher is better."""

    def note_stall(self) -> None:
        """The script has logged a validation loss that is higher than the one before, so it may stop soon."""

    def plan_steps(self, num_steps: int) -> None:
        """Set the total number of updates that the site expects to make, or 0 if it is unknown."""

    def metrics(self) -> dict[str, float]:
        """Return this mode's entries for `Codistiller.metrics`. Any rank may call it alone, and it never blocks."""
        return {}

    # --- between two updates -----------------------------------------------------------------------------------------

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """Publish and load checkpoints as scheduled, after an update on `num_tokens` tokens. Returns the seconds spent on
        the exchange."""
        return 0.0

    def has_mixed(self, step: int) -> bool | None:
        """In a mode with synchronous rounds, whether `step` has ended with one; None in other modes. The learning curves of
        such a mode only have points after rounds, so that they do not show the local models in between."""
        return None

    @property
    def is_held(self) -> bool:
        """Whether the next update has to wait for other sites."""
        return False

    def poll(self) -> None:
        """Called repeatedly while the site `is_held`."""

    @property
    def progress(self) -> float | None:
        """The fraction of the token budget that all sites together have used, or None if they share no budget."""
        return None

    # --- starts and restarts -----------------------------------------------------------------------------------------

    def fix_start(self, *, has_changed: bool) -> None:
        """Fix the initial weights. If the model `has_changed` since `setup`, its present weights become the initial ones."""
        self.has_start = True

    @property
    def distorts_late_start(self) -> bool:
        """Whether loading initial weights after `fix_start` gives a wrong model, because the change would count as
        training."""
        return False

    def start_from_teacher(self, step: int, *, last_step: int) -> int | None:
        """Copy a teacher's weights into the student. Returns the step to continue from, or None if no teacher is loaded
        yet."""
        return None

    @property
    def published_steps(self) -> int:
        """The number of this site's updates, including those of earlier launches, that other sites already use. They must
        not be repeated."""
        return 0

    @property
    def earliest_resumed_step(self) -> int:
        """The earliest step of a training checkpoint that this rank may resume from."""
        return 0

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        """Return this mode's entries for the codistiller's state dict. Rank 0 may be the only one to call this."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        """Resume from the codistiller's `state`, which another training mode may have saved. If it is from another run, the
        other sites' checkpoint versions in it no longer apply."""

    # --- the end -----------------------------------------------------------------------------------------------------

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop."""
        return self.stop_vote.is_carried

    @property
    def is_cut_short(self) -> bool:
        """Whether the ranks stop before the site `is_trained`."""
        return self.stop_requested and not self.is_trained

    @property
    def advice_after_stop(self) -> str:
        """On rank 0, the text to append to the warning that a stopped site's result lacks the other sites' last weights."""
        return "the final averaging step was skipped"

    @property
    def has_only_repeated(self) -> bool:
        """Whether the last update has repeated one that the other sites already use, so that it is discarded."""
        return False

    def teach_only(self) -> None:
        """Called if the site is about to finish without any update, and only publishes its model as a teacher."""

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        """Publish at the end of training; see `Codistiller.publish`. Returns the seconds spent on the exchange."""
        return 0.0

    def has_changed_since_publishing(self, step: int) -> bool:
        """Whether this rank has published the student after `step` updates, and can detect that it has other weights now."""
        return False

    def before_finish(self) -> None:
        """Called before `Codistiller.finish` publishes the last weights."""

    def give_up(self, members: Collection[str]) -> None:
        """On rank 0, set the members that have ended without publishing their last weights, so that they are not waited
        for."""

    def after_finish(self) -> None:
        """Called after `Codistiller.finish` has run the `endings`."""

    def close(self) -> None:
        """Called before the connection to the node is closed, to flush the work that is still in progress."""
