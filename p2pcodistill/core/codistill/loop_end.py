"""Decides how a script's training loop has ended when it calls `finish` or `close`, or exits: in order, by an exception,
or without any of the steps that it has declared. `finalization` then selects and saves the final model."""

from __future__ import annotations

import os
from collections.abc import Callable

from p2pcodistill.core.codistill.finalization import Finalizer
from p2pcodistill.core.codistill.loop_errors import LoopError, LoopErrors
from p2pcodistill.core.codistill.validations import ValidationLog
from p2pcodistill.core.codistill.wiring import CodistillerComponents
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.telemetry.training_events import LoopEnded
from p2pcodistill.errors import ConfigError


class LoopEnd:
    """The end of one rank's loop. Every `step` is the number of completed updates.

    A site `has_to_train` if it has a node and does not only test. It `may_only_teach` if calling `finish` without any update
    means that it only acts as a teacher.
    """

    def __init__(
        self,
        parts: CodistillerComponents,
        errors: LoopErrors,
        ending: Finalizer,
        validations: ValidationLog,
        write_retries: WriteRetries,
        *,
        has_to_train: bool,
        may_only_teach: bool,
    ) -> None:
        self._collaboration, self._progress, self._stop_vote = (
            parts.collaboration,
            parts.progress,
            parts.stop_vote,
        )
        self._checks, self._report = parts.checks, parts.context.report
        self._errors, self._ending, self._validations = errors, ending, validations
        self._write_retries = write_retries
        self._has_to_train, self._may_only_teach = has_to_train, may_only_teach
        self._failure: LoopError | None = None
        self._pid = os.getpid()
        self.finished_in: int | None = None
        """The id of the process in which `finish` has returned; 0 in a codistiller that was unpickled."""

    @property
    def has_budget(self) -> bool:
        """Whether the length of the run is a token budget rather than a number of steps."""
        return self._collaboration.progress is not None or bool(self._progress.budget_tokens)

    def done_share(self, step: int) -> float | None:
        """The completed fraction of the run, or None if its length is unknown."""
        of_all = self._collaboration.progress
        return self._progress.known_share(step) if of_all is None else of_all

    def find_failure(self, step: int) -> bool:
        """At `finish`: whether an exception has ended the loop before the run was trained. No later call undoes that."""
        if self._failure is None and not self._collaboration.is_trained:
            self._failure = self._error(step)
        return self._failure is not None

    def confirm(self, step: int, wait: Callable[[], None], is_held: Callable[[], bool]) -> None:
        """At `finish`, on every rank: accept the end of the loop, and report it. Raises ConfigError if the script has
        declared a length, and has made no step."""
        if self._has_never_stepped(step):
            wait()  # a global model may have the site's steps already, or no budget left
            self._stop_vote.poll()
            if self._has_never_stepped(step) and not is_held():
                raise ConfigError(
                    "the script has declared the length of its training, and calls finish() without any step: does its "
                    "loader have fewer rows than one batch? A site that only teaches passes neither num_steps nor num_tokens"
                )
        if not step and self._may_only_teach:
            self._stop_vote.poll()
            if not self._is_stopped:
                self._ending.teach_only()
        self._report_end(step)

    def note_finish(self) -> None:
        """Record that `finish` is about to return in this process."""
        self.finished_in = os.getpid()

    @property
    def closes_at_exit(self) -> bool:
        """Whether this process itself, and not the parent it was forked from, has called `finish` or has stopped for
        SIGTERM."""
        has_stopped = preemption.is_signalled() and self._is_stopped
        return self.finished_in == os.getpid() or (has_stopped and self._pid == os.getpid())

    def close(self, step: int) -> bool:
        """At `close`: save the weights that an exception keeps out of the result, and settle the last validation. Returns
        whether the loop has failed."""
        error = self._failure or self._error(step)
        self._errors.close()
        has_failed = self._failure is not None or self._has_never_stepped(step)
        is_early = self._lacks_steps(step) and not self._collaboration.is_trained
        if error is not None and (has_failed or is_early or not error.is_clean_exit):
            has_failed = True
            self._ending.save_after_error(step, error.kind)
        elif not has_failed and self.finished_in is None:
            self._report_end(step)
        if not self._validations.is_closed:
            self._ending.leave_loop(has_failed=has_failed)
        if error is None and not self._is_stopped:
            self._validations.settle(step)
            if not self._validations.is_closed:
                for check in self._checks:
                    check.before_close(step)
        self._validations.is_closed = True
        return has_failed

    @property
    def _is_stopped(self) -> bool:
        return self._stop_vote.is_carried

    def _error(self, step: int) -> LoopError | None:
        """The exception that has ended the loop. One that the script has dealt with only counts if steps are missing."""
        caught = self._errors.caught if self._lacks_steps(step) and not self._is_stopped else None
        return self._errors.under_way() or caught

    def _lacks_steps(self, step: int) -> bool:
        return (share := self.done_share(step)) is not None and share < 1

    def _has_never_stepped(self, step: int) -> bool:
        """Whether the site has declared a length and has made no step, although it was not stopped, has no earlier
        contribution, and has budget left."""
        if step or not self._has_to_train or self._is_stopped:
            return False
        is_declared = self.has_budget or self._progress.planned_steps > 0
        is_declared |= self._progress.has_given_steps and self._may_only_teach
        return (
            is_declared
            and not self._collaboration.published_steps
            and (self._collaboration.progress or 0) < 1
        )

    def _report_end(self, step: int) -> None:
        if self._write_retries.patience_s and not (self._is_stopped or self._validations.is_closed):
            self._report(LoopEnded(step, self.done_share(step), self.has_budget))
