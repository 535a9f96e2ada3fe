"""Decides which earlier training a launch may build on. An *attempt* is a training from step 0, with all restarts that
resume it. The teachers, the global model and the result files all use this module.

Only the ranks can determine whether they resume or begin at step 0. Their node records how the last attempt ended, and
which attempts the other sites are running (`gossip.attempts`). Only rank 0's instance is used.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal

from p2pcodistill.core.codistill.exchange import AttemptExchange, Exchange
from p2pcodistill.core.run_state import LastAttempt


class TrainingAttempt:
    """The attempt that this launch belongs to. It is a new attempt, unless an earlier one is resumed before `begin`."""

    def __init__(self, exchange: Exchange | None = None, teachers: Collection[str] = ()) -> None:
        self._exchange: AttemptExchange | None = exchange if isinstance(exchange, AttemptExchange) else None
        self._inbox = None if exchange is None else exchange.inbox
        self._teachers = frozenset(teachers)
        self._last: LastAttempt | None = self._exchange.last_attempt if self._exchange else None
        self.number: int = self._exchange.attempt if self._exchange else 0
        """The number of the attempt, or 0 if it is not known."""
        self.is_resumed = False
        """Whether this launch resumes an earlier attempt. It is the same on every rank."""
        self._is_expected = False
        self.trust(())
        if not self._may_resume:
            self.expect_update()

    @property
    def _may_resume(self) -> bool:
        return self._last is None or self._last.may_resume

    def expect_update(self) -> None:
        """Call this before the first update, once the script has loaded its training checkpoint, if any.

        If the script restarts from step 0 after a change or after Ctrl-C, its user probably wants to discard the earlier
        training. This warns them that the teachers have learnt from that training, and will pass it back."""
        if self._is_expected or self._exchange is None or self._last is None:
            return
        self._is_expected = True
        is_correction = self.is_changed or self._last.was_interrupted
        if self._teachers and is_correction and not (self.is_resumed or self.has_finished):
            self._exchange.report_earlier_training(was_interrupted=not self.is_changed)

    def begin(self) -> None:
        """Record at the node that this attempt is running, because the site trains or resumes its earlier training. Only the
        first call has an effect."""
        self.expect_update()
        if self._exchange is not None:
            self._exchange.begin_attempt(self.number, is_resumed=self.is_resumed)

    def resume_last(self) -> None:
        """Resume the last attempt without a training checkpoint, because its training is stored elsewhere."""
        self.number, self.is_resumed = self._last.number if self._last else 0, True

    def state_dict(self, loaded: Collection[str]) -> dict[str, Any]:
        """Return the state for a training checkpoint. `loaded` names the teachers that the student has loaded."""
        return {"number": self.number, "trusted": sorted(self._trusted.union(loaded))}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Resume within the same run. Checkpoints from before 0.11.0 have no `state`."""
        self.number, self.is_resumed = state["number"] if state else 0, True
        self.trust(state["trusted"] if state else self._teachers)

    # --- the training of other sites ---------------------------------------------------------------------------------

    def trust(self, teachers: Collection[str]) -> None:
        """Accept any checkpoint that the node has stored of these `teachers`. From the other teachers, only accept
        checkpoints of attempts that they have not aborted."""
        self._trusted = self._teachers.intersection(teachers)
        if self._exchange is not None:
            self._exchange.doubt(self._teachers - self._trusted)

    def is_carried_on(self, members: Collection[str]) -> bool:
        """Whether any of these `members` is still running its attempt, or has finished it."""
        return self._exchange is not None and any(map(self._exchange.is_proven, members))

    # --- the site's own earlier training -----------------------------------------------------------------------------

    def has_made(self, number: int | None = None) -> bool:
        """Whether this launch resumes the attempt with this `number`, which defaults to that of the last launch that has
        trained. An unknown number matches any attempt."""
        if number is None:
            number = self._last.number if self._last else 0
        return self.is_resumed and (number == self.number or not (number and self.number))

    @property
    def published_steps(self) -> Sequence[int]:
        """The steps of the checkpoints that earlier launches have published, and that the node still stores."""
        return self._last.published_steps if self._last else ()

    @property
    def changes_contribution(self) -> bool:
        """Whether the script or its arguments have changed, while the global model keeps the earlier program's
        contribution."""
        is_refused = self.claim(starts_over=False) == "aborted"
        return self.is_changed and any(self.published_steps) and not (is_refused or self.has_finished)

    @property
    def repeats_last(self) -> bool:
        """Whether this launch only repeats updates of the last one with the same program: from its training checkpoint, or
        from step 0 after a crash."""
        has_crashed = self._last is not None and not self._last.was_stopped
        return not self.is_changed and (self.has_made() if self.is_resumed else has_crashed)

    @property
    def program(self) -> str:
        """The digest of this launch's script and arguments; empty if it is not known."""
        return self._exchange.program if self._exchange else ""

    @property
    def has_finished(self) -> bool:
        """Whether the run has finished before."""
        return (self._inbox().run_finished if self._inbox else None) is not None

    @property
    def is_complete(self) -> bool:
        """Whether the run has finished before, and no member has anything left to contribute."""
        finished = self._inbox().run_finished if self._inbox else None
        return finished is not None and finished.is_complete

    @property
    def is_changed(self) -> bool:
        """Whether the last launch that has trained had another script, or other arguments."""
        return (
            self._exchange is not None
            and self._last is not None
            and self._last.program != self._exchange.program
        )

    def claim(self, *, starts_over: bool) -> Literal["kept", "doubtful", "aborted"]:
        """Return whether the last attempt's contribution stays in the global model, if no training checkpoint resumes it.

        A loop either `starts_over` from step 0, or skips the steps that it has contributed. A "doubtful" contribution only
        stays if another member continues its own attempt (see `is_carried_on`). The rows say how the last launch ended:

        |                 | the same program       | a changed one          |
        | has crashed     | kept                   | doubtful from step 0   |
        | was stopped     | doubtful from step 0   | aborted                |
        | was interrupted | aborted from step 0    | aborted                |
        """
        if self._last is None:
            return "kept"
        indications = (
            self._last.was_stopped,
            self.is_changed or (starts_over and self._last.was_interrupted),
        )
        return "aborted" if all(indications) else "doubtful" if starts_over and any(indications) else "kept"
