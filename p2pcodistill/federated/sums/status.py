"""What a site's events say of its sums, and of the results that come from sums."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import StatePart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupStarted, NodeStarted, NodeStopped
from p2pcodistill.core.telemetry.state.site import Shortfall
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.core.words import printable
from p2pcodistill.federated.sums.events import (
    ConvergenceJudged,
    LengthChosen,
    RegressionFitted,
    RowsLacking,
    StepsJudged,
    SumAwaited,
    SumTaken,
    sum_in_words,
)

if TYPE_CHECKING:
    from p2pcodistill.assembly.state import SiteState


@dataclass
class SumsStatus(StatePart):
    """The part of a site's state that concerns sums."""

    has_summed: bool = False
    regression: RegressionFitted | None = None
    """The result of an exact fit since the workers last began."""
    convergence: ConvergenceJudged | None = None
    steps_judged: StepsJudged | None = None
    rows_lacking: RowsLacking | None = None
    """Whose rows are not in the result that the workers have last summed."""
    awaited_sum: SumAwaited | None = None
    """For whom a sum waits; None if none does."""

    def take(self, event: Event, state: SiteState) -> None:
        """See `StatePart`."""
        match event:
            case NodeStarted() | NodeStopped() | GroupExited():
                self.awaited_sum = None
            case GroupStarted():
                self.awaited_sum = self.rows_lacking = None
            case TrainingStarted():
                self.convergence = self.steps_judged = self.regression = None
            case ConvergenceJudged():
                self.convergence = event if len(event.steps) == len(event.losses) > 1 else None
            case StepsJudged():
                self.steps_judged = event
            case RegressionFitted():
                self.regression = event
            case LengthChosen():
                state.num_steps = event.num_steps
            case RowsLacking():
                self.rows_lacking = event
            case SumAwaited():
                self.awaited_sum = event
                state.note_wait(event.members, "sum", event.wait_s)
            case SumTaken():
                self.has_summed, self.awaited_sum = True, None
                if state.open_wait is not None and state.open_wait.reason == "sum":
                    state.open_wait = None

    def wait_in_words(self, state: SiteState) -> str | None:
        """`awaited_sum` in words."""
        if self.awaited_sum is None:
            return None
        return printable(sum_in_words(self.awaited_sum, is_exact=state.is_exact) or "", max_characters=600)

    def state_in_words(self, state: SiteState) -> str | None:
        """A script may only sum."""
        has_sums = self.has_summed or self.awaited_sum is not None
        return (
            "summing"
            if state.state == "training" and has_sums and not (state.step or state.num_steps)
            else None
        )

    @property
    def lacking_in_words(self) -> str:
        """Whose rows the result lacks, as a sentence; empty if it has those of all members."""
        if self.rows_lacking is None or not (self.rows_lacking.members or self.rows_lacking.retired):
            return ""
        told = self.rows_lacking.in_words
        return printable(f"{told[0].upper()}{told[1:]}.", max_characters=600)

    def exchange_shortfalls(self, state: SiteState) -> list[Shortfall] | None:
        """A script that only sums was not meant to exchange frames."""
        return [] if self.has_summed and not (state.step or state.num_published) else None

    def other_shortfalls(self) -> list[Shortfall]:
        """The members whose rows the result lacks."""
        lacking = self.rows_lacking
        if lacking is None or not lacking.members:
            return []
        advice = (
            "Have them add, or list them under `retired`, or have the lead run `p2pcodistill revoke --keep`"
        )
        return [Shortfall(f"{printable(lacking.in_words)}. {advice}", is_fault=True)]
