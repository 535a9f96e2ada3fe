"""Tells a site whose exchanges go by the length of its run if that length is unknown, or proves far off."""

from __future__ import annotations

from p2pcodistill.core.codistill.progress import Progress
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.words import counted

FAR_OFF = 1.5
"""The factor by which the real length may differ from the planned one."""


class LengthWarnings:
    """Those of the student of `context`."""

    def __init__(self, context: Context, clock: RunClock, progress: Progress) -> None:
        self._config, self._report, self._clock, self._progress = (
            context.config,
            context.report,
            clock,
            progress,
        )
        goes_by_progress = context.config.wait_s > 0 or context.config.averaging_share == "auto"
        self._may_warn = goes_by_progress and bool(context.teachers.teachers)

    def after_update(self, step: int) -> None:
        """Call this after every update."""
        if not self._may_warn:
            return
        length = self._clock.length(step)
        if self._clock.is_assumed(step):
            self._warn(
                f"the run is assumed to have {length:.0f} steps, and sites learn less from each other if that is wrong: "
                "pass join num_steps="
            )
        elif step > FAR_OFF * length:
            self._warn(
                f"training has reached step {step}, although {length:.0f} were planned. {self._advice}"
            )

    def after_training(self, step: int) -> None:
        """Call this once, unless the site was asked to stop."""
        clock = self._clock
        length, exchanges = clock.length(step), counted(clock.num_exchanges, "exchange")
        num_put_off = clock.num_put_off + clock.is_put_off
        is_links_fault = clock.num_exchanges < min(2 * num_put_off, self._config.fewest_exchanges)
        if self._may_warn and 0 < FAR_OFF * step < length and not clock.is_assumed(step):
            why = "; the links had no time for more exchanges" * is_links_fault
            self._warn(
                f"training stopped early, after {step} of {length:.0f} planned steps and {exchanges}{why}. {self._advice}"
            )
        elif is_links_fault and not self._config.wait_s:
            self._warn(
                f"the links only had time for {exchanges}. With --wait, training takes longer, and sites learn more from "
                "each other"
            )

    @property
    def _advice(self) -> str:
        keyword = "num_tokens" if self._progress.budget_tokens else "num_steps"
        return (
            f"Sites are compared by the planned length, so they learn more if {keyword}= is near the real one"
        )

    def _warn(self, why: str) -> None:
        self._may_warn = False
        self._report(WorkerWarned(why))
