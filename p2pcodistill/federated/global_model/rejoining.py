"""Decides whether a relaunched member may continue from its contribution. No member can remove an aborted training
attempt from the global model, since the others have trained on it. So a launch that abandons the attempt is refused."""

from __future__ import annotations

from collections.abc import Callable, Collection

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TrainingRefused
from p2pcodistill.errors import AbortedAttemptError

PATIENCE_S = 20.0
"""How long a site that starts over looks for a member that has not aborted."""


class RejoinCheck:
    """Reports this launch's `attempt` to the node as soon as it is determined."""

    def __init__(
        self, attempt: TrainingAttempt, clock: Callable[[], float], report: Callable[[Event], None]
    ) -> None:
        self._attempt, self._clock, self._report = attempt, clock, report
        self._is_open = False
        self._until_s: float | None = None

    def greet(self, *, has_steps: bool, has_saved_steps: bool, has_finished: bool) -> None:
        """Before the launch publishes a contribution that `has_steps`, some of which a training checkpoint may have.
        If the run `has_finished`, the launch may still turn out to be a second training. Raises AbortedAttemptError."""
        attempt = self._attempt
        if has_steps or has_saved_steps:
            attempt.resume_last()
        if has_steps and not has_saved_steps:
            if attempt.claim(starts_over=False) == "aborted":
                self._report(TrainingRefused(0))
                raise AbortedAttemptError(
                    "this site was stopped, and comes with another script or other arguments",
                    "restore the earlier command, or let all sites go on with `p2pcodistill continue`",
                )
            self._is_open = has_finished or attempt.claim(starts_over=True) != "kept"
        if not self._is_open:
            attempt.begin()

    def holds(self, trained: Collection[str], *, is_coming: bool, starts_over: bool, goes_on: bool) -> bool:
        """Whether the site has to wait for a sign of the members that have `trained`, or because the contribution of
        another `is_coming`. Its loop either `starts_over`, or `goes_on` from the published steps, or has yet to show which.
        Raises AbortedAttemptError."""
        if not (self._is_open and (starts_over or goes_on)):
            return False
        attempt = self._attempt
        claim = attempt.claim(starts_over=starts_over)
        if claim == "aborted":
            self._report(TrainingRefused(0))
            raise AbortedAttemptError(
                "this site was stopped with Ctrl-C, and begins at step 0 again",
                "let its loop use codistiller.updates(), or let all sites go on with `p2pcodistill continue`",
            )
        if claim == "kept" or attempt.is_carried_on(trained):
            self._is_open = False
            attempt.begin()
            return False
        self._until_s = self._until_s or self._clock() + PATIENCE_S
        if (trained or is_coming) and self._clock() < self._until_s:
            return True
        self._report(TrainingRefused(0))
        raise AbortedAttemptError(
            "this site begins at step 0 again, and no other member trains on",
            "start this site while another member trains, or let its loop use codistiller.updates()",
        )
