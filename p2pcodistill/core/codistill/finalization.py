"""Selects, saves and tests a site's final model, the *kept model*. All ranks run this sequence, the *ending*, together
after the last update of any training loop:

    choose   publish the last weights, wait for the other sites, and take the global model or try the final average;
             record the validation loss, let a trainer save the result, and publish the kept model
    write    save the kept model to a file; all later metrics refer to that model
    test     evaluate it, and report the metrics to the node
    finish   the node records that the result is final

A stop request ends all waiting and testing. If the run counts as trained by then (see `run_state`), its model is still
written. Trained weights that do not become the result are saved under another name.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, TypeAlias

from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.validations import ValidationLog
from p2pcodistill.core.run_state import RunState, after_loop, after_step
from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy, unmeasured
from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC
from p2pcodistill.core.telemetry.training_events import Evaluated, FinalMeanTried
from p2pcodistill.core.validation.metric_mode import SAME_FIGURE

MetricKind: TypeAlias = Literal["loss", "score", "nothing"]


def choose_evaluator(
    evaluate: MetricKind, validate: MetricKind, *, is_auto: bool, advice: str
) -> tuple[Literal["evaluate", "validate"] | None, str]:
    """Return which function selects the final weights: the `evaluate` of `finish`, or the `validate` of `join`. If neither
    can, return None and the reason."""
    if evaluate == "loss":
        return "evaluate", ""
    if validate == "loss" and is_auto:
        return "validate", ""
    if "score" in (evaluate, validate):
        return None, "its validation gives a score: let it give a loss, such as 1 minus the score"
    if not is_auto:
        return None, "with a fixed averaging_share, pass finish a function that returns the validation loss"
    return None, f"there is no validation to choose by: {advice}"


class FinalModelHandler:
    """Hooks that save and test the kept model, which is in the module when they are called. The defaults do nothing."""

    only_tests = False
    """Whether the site has trained nothing, so that there is nothing to choose or publish."""
    needs_others = False
    """Whether `test` exchanges models with other sites. After a stop, a restart then has to complete that exchange."""

    def note_update(self) -> None:
        """Record that the model has an update that has not been saved yet."""

    def recall(self, step: int) -> bool:
        """Load the weights that an interrupted finalization has selected after this step. Returns whether there are any."""
        return False

    def restore(self, step: int) -> bool:
        """Load the saved result if the run has finished before and this launch has only repeated it. Returns whether it was
        loaded."""
        return False

    def save_after_error(self, step: int, error: str) -> None:
        """Save the weights if they have unsaved updates, which an exception of the type `error` keeps out of the result.
        This uses no collective."""

    def save_after_stop(self, step: int, *, is_checkpointed: bool) -> None:
        """On every rank, save the unsaved updates after a stop request, unless rank 0 has taken a training checkpoint since
        the last update."""

    def save_replaced(self, step: int) -> None:
        """On every rank, save the unsaved updates before an earlier result replaces them. `recall` and `restore` do that
        themselves."""

    def save_uncontributed(self, step: int) -> None:
        """On every rank, save the weights before the global model replaces them, because it lacks their last changes."""

    def diverged(self) -> list[str]:
        """On rank 0: the members that are known to have ended without last weights."""
        return []

    def is_written(self, step: int) -> bool:
        """On rank 0: whether an earlier launch has written a model after this step."""
        return False

    def write(self, step: int, *, has_changed: bool, is_partial: bool) -> bool:
        """Save the kept model, and return whether its file exists now.

        `has_changed` means that the finalization has changed the weights, so that earlier files differ. `is_partial` means
        that a stop request came before the other sites' last weights were included."""
        return False

    def test(self, step: int) -> Iterator[None]:
        """Evaluate the kept model. This generator yields on all ranks whenever it waits for other sites."""
        yield from ()


class Finalizer:
    """Selects the final model of the student of `context`. `publish(has_changed)` sends it to the neighbours."""

    def __init__(
        self,
        context: Context,
        collaboration: Collaboration,
        strategies: Sequence[Strategy],
        validations: ValidationLog,
        publish: Callable[[bool], None],
        conclusion: FinalModelHandler,
        *,
        is_connected: bool,
        is_compared: bool,
    ) -> None:
        self._context, self._validator, self._collaboration = context, context.validator, collaboration
        self._validations, self._publish, self._is_connected = validations, publish, is_connected
        self._is_auto = context.config.averaging_share == "auto"
        self._combiners = [*collaboration.endings, *(each.finish for each in strategies if each.has_ending)]
        self._unvalidated_finishers = [each.finish_unvalidated for each in strategies if each.has_ending]
        self._averages = any(each.has_ending and each.tries_weights for each in strategies)
        self._running: Iterator[None] | None = None
        self._conclusion, self._is_compared = conclusion, is_compared
        self._is_unpublished = self._has_trainer = self._has_changed = self._has_updated = False
        self._is_checkpointed = False
        self._ended_step: int | None = None  # a restart from this step does not select again
        self._concluded_step: int | None = None
        self._state = self._reported_state = RunState.NEW
        self._is_in_loop = False  # whether the script has trained or declared steps, and is still in its loop
        self._listener: Callable[[RunState], None] = lambda _: None

    def subscribe_to_states(self, listener: Callable[[RunState], None]) -> None:
        """Call `listener` with the state in which an exit would leave the run, now and whenever that changes."""
        self._listener = listener
        listener(self._reported_state)

    def note_progress(self, step: int, done_share: float | None, *, is_last: bool = False) -> None:
        """Record that the site has made `step` updates, which are `done_share` of the planned length, if that is known."""
        self._is_in_loop = step > 0 or done_share == 0
        self._enter(after_step(done_share, is_last=is_last))

    def note_update(self) -> None:
        """Record an update of this launch. An earlier launch's file is then not its result, even if it is of the same
        step."""
        self._has_updated, self._is_checkpointed = True, False
        self._conclusion.note_update()

    def leave_loop(self, *, has_failed: bool = False) -> None:
        """Record that the script makes no more updates."""
        state = after_loop(self._state, is_stopped=self._collaboration.stop_requested, has_failed=has_failed)
        self._is_in_loop = state is RunState.BEGUN
        self._enter(state)

    def _enter(self, state: RunState) -> None:
        self._state = state
        self._collaboration.is_trained = state in (RunState.TRAINED, RunState.FINISHED)
        reported = (
            state if state is RunState.FINISHED else RunState.BEGUN if self._is_in_loop else RunState.TRAINED
        )
        if reported is not self._reported_state:
            self._reported_state = reported
            self._listener(reported)

    def save_after_error(self, step: int, error: str) -> None:
        """See `FinalModelHandler`."""
        self._conclusion.save_after_error(step, error)

    def save_replaced(self, step: int, *, is_uncounted: bool = False) -> None:
        """See `FinalModelHandler`. A trainer's updates are `is_uncounted` if it has repeated them without calling `step`."""
        if is_uncounted:
            self._conclusion.note_update()
        self._conclusion.save_replaced(step)

    @property
    def is_cut_short(self) -> bool:
        """Whether a stop request has ended the training early, so that there is no result."""
        return self._collaboration.is_cut_short

    @property
    def is_finished(self) -> bool:
        """Whether the ending has completed without an earlier stop request. No later error changes that."""
        return self._state is RunState.FINISHED

    @property
    def is_over(self) -> bool:
        """Whether the run needs no restart. That is so if it was not stopped, or only while it waited for a final
        average."""
        has_work_left = self._conclusion.needs_others or (self._combiners and self._collaboration.endings)
        return not self._collaboration.stop_requested or (
            self._concluded_step is not None and not has_work_left
        )

    def state_dict(self) -> dict[str, Any]:
        """Entries for the codistiller's state."""
        self._is_checkpointed = True
        return {} if self._ended_step is None else {"ended_step": self._ended_step}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the codistiller's `state`."""
        self._ended_step = state.get("ended_step")

    @property
    def is_compared(self) -> bool:
        """Whether the report's verdict will be based on the last validation."""
        return self._is_compared

    @property
    def has_changed(self) -> bool:
        """Whether the finalization has changed the model's weights."""
        return self._has_changed

    @property
    def is_running(self) -> bool:
        """Whether the finalization has begun, and needs further calls of `poll`."""
        return self._running is not None

    @property
    def may_combine(self) -> bool:
        """Whether `combine` may still change the student."""
        return bool(self._combiners) and not self._collaboration.stop_requested

    @property
    def needs_validate(self) -> bool:
        """Whether the run needs the `validate` of `join` anyway. Otherwise, it is not called at the end either: an untested
        function could raise just before the script saves its model."""
        return (
            self._context.fit is not None or self._is_auto or self.is_compared or self._validations.has_curve
        )

    def teach_only(self) -> None:
        """Call this before `begin` if the site only acts as a teacher. No other site's weights are then merged into its
        model."""
        self._combiners.clear()
        self._collaboration.teach_only()

    def begin(self, evaluate: Evaluate, step: int, *, has_trainer: bool, has_script: bool = True) -> None:
        """Start the finalization after `step` updates; see `Codistiller.finish`. `poll` does the work."""
        self._has_trainer = has_trainer
        self.leave_loop()
        self._running = (
            self._conclude(step)
            if self._conclusion.only_tests
            else self._sequence(evaluate, step, has_script)
        )

    def conclude(self, step: int, *, has_changed: bool = False) -> None:
        """Continue after a trainer has saved the kept model. `has_changed` means that the trainer has loaded other weights
        into the module for that. `poll` does the remaining work."""
        self._has_trainer = True
        self._is_unpublished |= has_changed
        self._running = self._conclude(step)

    def poll(self) -> None:
        """Run the finalization until it is complete, or has to wait for other sites."""
        while self._running is not None:
            if next(self._running, True):
                self._running = None
            elif not self._collaboration.stop_requested:
                return

    def _sequence(self, given: Evaluate, step: int, has_script: bool) -> Iterator[None]:
        collaboration = self._collaboration
        may_recall = self._concluded_step is None and not collaboration.stop_requested
        is_recalled = may_recall and self._conclusion.recall(step)
        # A trainer that has made no update has already loaded the result, from its own checkpoint.
        may_restore = may_recall and has_script and (self._has_updated or not self._has_trainer)
        if may_restore and not (is_recalled or collaboration.endings):
            is_recalled = self._conclusion.restore(step)
        if is_recalled:
            self._note_final(step)
        if self._ended_step == step and not collaboration.endings:
            self._combiners.clear()
        evaluate, logged, is_renewed = given, None, False
        if may_validate := self._is_connected and not collaboration.stop_requested:
            evaluate = self._choose_evaluator(given, step)
            logged = self._logged_at_end(step)
            is_unvalidated = evaluate is unmeasured and bool(self._combiners) and not collaboration.endings
            if is_renewed := is_unvalidated and sum(finish() for finish in self._unvalidated_finishers) > 0:
                self._note_final(step)
        if collaboration.has_only_repeated and not collaboration.stop_requested:
            self._conclusion.save_replaced(step)
        collaboration.before_finish()
        self._publish(is_recalled or is_renewed or collaboration.has_changed_since_publishing(step))
        has_changed: bool | None = False
        if collaboration.endings or evaluate is not unmeasured:
            while (has_changed := self.combine(evaluate, step)) is None:
                collaboration.give_up(self._conclusion.diverged())
                yield
            if may_restore and collaboration.endings and not collaboration.stop_requested:
                self._conclusion.restore(step)  # restores the site's local tensors
            if has_script:
                collaboration.after_finish()
        if self.is_cut_short:
            self._conclusion.save_after_stop(step, is_checkpointed=self._is_checkpointed)
            return
        has_chosen = self._averages and evaluate is not unmeasured and not self._combiners
        if not collaboration.endings and (has_changed or has_chosen):
            self._ended_step, self._is_unpublished = step, bool(has_changed)
        if may_validate and (
            has_changed or is_renewed or (logged is None and not collaboration.stop_requested)
        ):
            self._record(given if has_changed or is_recalled or is_renewed else unmeasured, logged, step)
        if not self._has_trainer:
            yield from self._conclude(step)

    def _note_final(self, step: int) -> None:
        self._ended_step, self._has_changed = step, True
        self._validations.note_change()

    def _conclude(self, step: int) -> Iterator[None]:
        collaboration = self._collaboration
        if self.is_cut_short:
            return
        if self._is_unpublished:
            self._is_unpublished = False
            self._publish(True)
        if self._concluded_step == step:
            return
        self._concluded_step = step
        is_partial = collaboration.stop_requested and bool(self._combiners)
        may_keep_earlier = is_partial and not self._has_updated
        if may_keep_earlier and self._context.ranks.broadcast_object(self._conclusion.is_written(step)):
            return  # the earlier file may include the other sites' last weights
        has_changed = self._has_changed and not self._has_trainer
        has_file = self._conclusion.write(step, has_changed=has_changed, is_partial=is_partial)
        if collaboration.stop_requested and self.needs_validate and not self._validations.is_current(step):
            self.record_by(unmeasured, step)  # after saving, as the grace period may end
        if has_file or self._has_trainer or collaboration.endings:
            self._validations.fix_result(step, is_scripts=not self._has_trainer)
        if is_partial and (self._averages or collaboration.endings) and self._context.ranks.rank == 0:
            advice = collaboration.advice_after_stop
            self._context.warn(
                f"the site was stopped, so its result lacks the other sites' last weights: {advice}"
            )
        if collaboration.stop_requested:
            return
        for _ in self._conclusion.test(step):
            collaboration.stop_vote.poll()
            yield
            if self._collaboration.stop_requested:
                return
        self._enter(RunState.FINISHED)

    def _choose_evaluator(self, given: Evaluate, step: int) -> Evaluate:
        validator = self._validator
        if self.needs_validate:
            validator.directions.check_function()
        evaluate = self.checked(given) if self._combiners or self.is_compared else given
        choice, why = choose_evaluator(
            "nothing" if given is unmeasured else "score" if evaluate is unmeasured else "loss",
            "loss"
            if validator.is_scripts and validator.is_available
            else "score"
            if validator.has_score
            else "nothing",
            is_auto=self._is_auto,
            advice=validator.advice,
        )
        if choice is None and self._averages and self._combiners:
            self._context.report(FinalMeanTried(step, [], None, None, False, why, is_skipped=True))
        return self.validation_loss if choice == "validate" else evaluate

    def checked(self, evaluate: Evaluate) -> Evaluate:
        """Return `evaluate`, or `unmeasured` if `evaluate` gives a metric for which higher is better."""
        return (
            unmeasured
            if evaluate is unmeasured
            else self._validator.directions.checked(evaluate) or unmeasured
        )

    def validation_loss(self) -> float:
        """Return the validation loss of the model's present weights."""
        with self._validator.asking(None):
            return self._validator.loss()

    def combine(self, evaluate: Evaluate, step: int) -> bool | None:
        """Load the global model or try the final average, and call `finish` of the script's strategies. Returns whether
        these have changed the model, or None while they wait for other sites."""
        if not self._combiners:
            return False
        while self.may_combine:
            if (has_changed := self._combiners[0](evaluate, step)) is None:
                self._collaboration.stop_vote.poll()
                return None
            del self._combiners[0]
            self._has_changed |= has_changed
        if self.has_changed:
            self._validations.note_change()
        return self.has_changed

    # --- the final loss ----------------------------------------------------------------------------------------------

    def _run_validate(self) -> float | None:
        if not (self._validator.is_scripts and self.needs_validate):
            return None
        with self._validator.asking(None):
            return self._validator.figure()

    def _logged_at_end(self, step: int) -> Evaluated | None:
        """Return the validation that the script has logged for the present weights. If the two have to be compared, its
        `validate_loss` is the result of `validate`."""
        own = self._validations.settle(step)
        if not (self._combiners or (self._validator.is_scripts and self.needs_validate)):
            return None  # nothing depends on it, so skip the collective
        loss = self._context.ranks.broadcast_object(own.val_loss if own and own.is_logged else None)
        if loss is None:
            return None
        figure = self._run_validate() if self._combiners or self.is_compared else None
        logged = replace(own or Evaluated(step, loss, 0.0), validate_loss=figure)
        if self.is_compared and figure is not None and not _matches_validate(logged):
            self._validations.add(logged)  # the baseline may end with a result of `validate`
        return logged

    def _record(self, given: Evaluate, logged: Evaluated | None, step: int) -> None:
        """Validate the final weights, and record the result. This uses `validate`, unless there is a `given` function and
        the loss that the script has `logged` for the earlier weights differs from that of `validate`."""
        is_other_kind = logged is not None and not _matches_validate(logged)
        figure = None if is_other_kind and given is not unmeasured else self._run_validate()
        if figure is None:
            if self.has_changed:
                self.record_by(given, step)
            return
        rows = logged.metrics.get(ROWS_METRIC, 0) if logged and not is_other_kind else 0
        num_rows = int(rows) if 0 < rows < math.inf else None
        self._validations.add(
            Evaluated(step, figure, 0.0, {}, num_rows, is_logged=False, validate_loss=figure)
        )
        if is_other_kind and not (self._has_trainer or self._collaboration.endings):
            self._validator.warn(
                "finish() has changed the weights since the script logged its val_loss, so the final loss is that of "
                "validate=: save the model after finish(), and log your own figures there"
            )

    def record_by(self, evaluate: Evaluate, step: int) -> None:
        """Validate the changed weights with `evaluate`, or else with `validate`, and record the result, unless a trainer is
        about to do that.

        An error in the function only loses that metric. With a sharded model, it would end the job, so no untested function
        is called there."""
        validator, is_given = self._validator, evaluate is not unmeasured
        may_try = not (validator.bank.student.is_sharded and (self._collaboration.endings or not is_given))
        if may_try and (is_given or validator.is_scripts) and not self._has_trainer:
            with validator.asking(None):
                figure = validator.try_evaluate(evaluate) if is_given else validator.try_function()
            if figure is not None and not math.isnan(figure):
                self._validations.add(Evaluated(step, figure, 0.0, is_logged=False))


def _matches_validate(logged: Evaluated) -> bool:
    figure = logged.validate_loss
    return figure is not None and math.isclose(logged.val_loss, figure, rel_tol=SAME_FIGURE)
