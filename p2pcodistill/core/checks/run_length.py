"""Warns if the exchange schedule depends on the length of the run, and that length is unknown or turns out to be far off."""

from __future__ import annotations

import functools

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.words import counted

FAR_OFF = 1.5
"""The factor by which the real length may differ from the planned one."""


class RunLengthCheck(Check):
    """Warns once about the length, and once about too few exchanges. A run that `has_budget` is planned in tokens."""

    def __init__(self, context: Context, clock: RunClock, *, has_budget: bool) -> None:
        self._config, self._clock = context.config, clock
        self._warn = functools.partial(context.warn, topic="length")
        self._goes_by_progress = context.config.wait_s > 0 or context.config.averaging_share == "auto"
        keyword = "num_tokens" if has_budget else "num_steps"
        self._unit = "" if has_budget else ". It counts optimizer steps, not epochs"
        self._advice = (
            f"Sites are compared by the planned length, so they learn more if {keyword}= is near the real one"
        )

    def after_update(self, step: int) -> None:
        if not self._goes_by_progress:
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
                + self._unit
            )

    def after_training(self, step: int) -> None:
        clock = self._clock
        length, exchanges = clock.length(step), counted(clock.num_exchanges, "exchange")
        num_put_off = clock.num_put_off + clock.is_put_off
        were_put_off = clock.num_exchanges < min(2 * num_put_off, self._config.fewest_exchanges)
        slow = "the processor, which encodes and decodes the frames," if clock.is_host_slower else "the links"
        if self._goes_by_progress and 0 < FAR_OFF * step < length and not clock.is_assumed(step):
            why = f"; {slow} had no time for more exchanges" * were_put_off
            self._warn(
                f"training stopped early, after {step} of {length:.0f} planned steps and {exchanges}{why}. {self._advice}"
            )
        elif were_put_off and not self._config.wait_s:
            cores = "Leave each rank some spare cores. " * clock.is_host_slower
            self._warn(
                f"{slow} only had time for {exchanges}. {cores}With --wait, training takes longer, and sites learn more "
                "from each other",
                topic="links",
            )
