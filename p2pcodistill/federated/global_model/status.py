"""Derives the global model's status from a site's event log, and formats it for display."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import StatePart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupExited, NodeStopping
from p2pcodistill.core.telemetry.state.site import Shortfall
from p2pcodistill.core.telemetry.state.waits import WAITS, names_in_words, wait_in_words
from p2pcodistill.core.words import named
from p2pcodistill.federated.global_model.events import (
    BudgetSpent,
    ContributionLeftOut,
    GlobalModelFinished,
    GlobalModelJoined,
    MembersAwaited,
    MembersGivenUp,
    RolledBack,
    SetbackFound,
    TrainingBegunAgain,
    TroublesChanged,
)

if TYPE_CHECKING:
    from p2pcodistill.assembly.state import SiteState

_NUM_RECENT = 10
_MIN_KEPT_SHARE = 0.5
"""The cap shortens honest contributions a little, too."""
_TROUBLES = {
    "silent": "{} is silent, and has stopped contributing",
    "slow-link": "{} mostly sits out, because its link is too slow",
    "spike": "{} has a spike, and drops or damps its intervals",
}


@dataclass(slots=True)
class GlobalModelState:
    """The global model's state in the ranks' current launch. Text from peers in it has not been sanitised."""

    joined: GlobalModelJoined
    awaited: MembersAwaited | None = None
    left_out: dict[str, ContributionLeftOut] = field(default_factory=dict)
    """The last time that an interval of each member was dropped; this site may be among them."""
    num_dropped: int = 0
    troubles: dict[str, str] = field(default_factory=dict)
    finished: GlobalModelFinished | None = None
    setback: SetbackFound | None = None

    def update(self, event: Event) -> None:
        """Take an event into account."""
        match event:
            case MembersAwaited():
                self.awaited = event if event.members else None
            case ContributionLeftOut():
                self.left_out[event.member] = event
                self.num_dropped += 1
            case GlobalModelFinished():
                self.finished = event
                self.awaited = None
                self.troubles = {}
            case TroublesChanged():
                self.troubles = event.troubles
            case SetbackFound():
                self.setback = event if event.checkpoint or event.best_loss is not None else None

    def in_words(self, site: str) -> list[str]:
        """What holds for `site` now: whom it waits for or leaves out, and how it has ended."""
        troubles = TroublesChanged(0, self.troubles, [])
        events = self.awaited, troubles, *self.left_out.values(), self.setback, self.finished
        return [told for event in events if event is not None and (told := event_in_words(event, site))]


@dataclass(slots=True)
class BudgetState:
    """The token budget in the ranks' current launch."""

    spent: BudgetSpent
    _recent: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=_NUM_RECENT))

    def update(self, event: BudgetSpent, time_s: float) -> None:
        """Take an event of this time into account."""
        self.spent = event
        self._recent.append((time_s, event.share))

    @property
    def in_words(self) -> str:
        """As in `34 % of the tokens`. It only says 100 % at the end."""
        return f"{int(100 * self.spent.share)} % of the tokens"

    @property
    def time_left_s(self) -> float | None:
        """Seconds until the budget is spent, at the members' recent speed."""
        (first_s, first_share), (last_s, last_share) = self._recent[0], self._recent[-1]
        if last_share <= first_share:
            return None
        return max(0.0, (1 - last_share) * (last_s - first_s) / (last_share - first_share))


@dataclass
class GlobalModelStatus(StatePart):
    """The part of a site's state that concerns the global model."""

    launch: GlobalModelState | None = None
    budget: BudgetState | None = None

    def take(self, event: Event, state: SiteState) -> None:
        """See `StatePart`."""
        match event:
            case BudgetSpent():
                self.budget = self.budget or BudgetState(event)
                self.budget.update(event, state.time_s)
            case GlobalModelJoined():
                self.launch, self.budget = GlobalModelState(event), None
                for name in state.learning.teachers.keys() - {*event.members}:  # they have been revoked
                    del state.learning.teachers[name]
            case _ if self.launch is not None:
                self.launch.update(event)
                if isinstance(event, MembersAwaited):
                    state.times.note_wait(event.members, event.reason, state.time_s)
                    state.note_wait(event.members, event.reason, event.wait_s)
                elif isinstance(event, NodeStopping | GroupExited):
                    self.launch.awaited = None
                if isinstance(event, GlobalModelFinished):  # frames that only confirm the model are no steps
                    state.step, state.open_wait = event.step, None

    def state_in_words(self, state: SiteState) -> str | None:
        """A script may report no step, but its tokens show that it trains."""
        return state.state if self.budget and self.budget.spent.own_tokens else None

    def exchange_shortfalls(self, state: SiteState) -> list[Shortfall] | None:
        """What is missing from the global model."""
        if self.launch is None:
            return None
        return [Shortfall(*found) for found in shortfalls_of(self.launch, state.site)]


def event_in_words(event: Event, site: str) -> str | None:
    """The message that `site` shows for an event of the global model; None if there is nothing to say."""
    match event:
        case MembersAwaited(reason="checkpoint" | "fork" | "revert") if event.members:
            return wait_in_words(event.members, event.reason)
        case MembersAwaited() if event.members:
            silence = (
                "" if event.silence_s is None else f", or until {event.silence_s:g} s pass without a frame"
            )
            return f"{wait_in_words(event.members, event.reason)}, for at most {event.wait_s:g} s{silence}"
        case MembersGivenUp():
            whom = f"{names_in_words(event.members)} {WAITS.get(event.reason, '')}"
            return f"has waited {event.wait_s:g} s for {whom}, and goes on"
        case ContributionLeftOut() if event.member == site:
            return f"has dropped its interval before step {event.step}, and gone on from the global model: {event.why}"
        case ContributionLeftOut():
            return f"leaves {event.member} out of the global model: {event.why}"
        case RolledBack():
            start = f"the checkpoint {event.checkpoint}" if event.checkpoint else "the initial weights"
            rate = "" if event.rate_factor == 1 else f", with {event.rate_factor:g} times its learning rate"
            return f"trains on from {start}, to which the run has been rolled back{rate}"
        case SetbackFound(checkpoint, float(best_loss), loss):
            size = "that is not finite" if loss is None or not math.isfinite(loss) else f"of {loss:.3f}"
            if not checkpoint:
                return (
                    f"has measured a validation loss {size} on its own weights, far above their best of {best_loss:.3f}. "
                    "To choose a checkpoint to go back to, see `p2pcodistill checkpoints --help`. Log val_loss within "
                    "codistiller.global_weights() to have the best one named"
                )
            return (
                f"has measured a validation loss {size}, far above the global model's best of {best_loss:.3f}. To "
                f"go back to that checkpoint: p2pcodistill continue FILE --from {checkpoint}"
            )
        case SetbackFound():
            return "has a validation loss near its best again, so there is no need to go back"
        case TroublesChanged() if event.troubles or event.recovered:
            parts = [
                _TROUBLES.get(kind, "{} is in trouble").format(name) for name, kind in event.troubles.items()
            ]
            return "finds that " + "; ".join(
                [*parts, *(f"{name} contributes again" for name in event.recovered)]
            )
        case TrainingBegunAgain():
            spent = (
                f"; {event.num_spent} of its steps are spent from its privacy budget, and are not made again"
            )
            return (
                f"trains again from the start, without {names_in_words(event.without)}, so that the global model owes "
                f"nothing to a revoked member{spent if event.num_spent else ''}"
            )
        case GlobalModelFinished():
            num_others = len(event.steps.keys() - {site, *event.retired})
            confirmed = len(event.steps.keys() & event.confirmed)
            others = (
                f"; {confirmed} of {num_others} other members have confirmed the same" if num_others else ""
            )
            trained = names_in_words([name for name in event.steps if _has_trained(event, name)]) or "nobody"
            stage = f" in stage {event.stage}" if event.stage > 1 else ""
            without = f", anew without {names_in_words(event.without)}" if event.without else ""
            if event.has_unseen_data:  # said now, as the node may serve for minutes before it ends
                others += ". It has not trained on its changed data: see `p2pcodistill continue --help`"
            return f"ends with the global model {event.digest}, trained{stage} by {trained}{without}{others}"
    return None


def _has_trained(end: GlobalModelFinished, name: str) -> bool:
    """Whether work of the member `name` is in the model. A model from sums has no `weights`, and needs no steps."""
    return not end.weights or (end.steps[name] > 0 and end.weights.get(name) != 0)


def shortfalls_of(state: GlobalModelState, site: str) -> list[tuple[str, bool]]:
    """What is missing from the model with which `site` has ended: a sentence each, and whether it has to be corrected."""
    end = state.finished
    if end is None:
        advice = "call codistiller.finish() after the last step, and save the model after that"
        return [(f"it has not taken the global model: {advice}", True)]
    found = [
        (f"it refused the contribution of {named(name)}: {why}", True) for name, why in end.refused.items()
    ]
    if end.unfinished:
        parts = [
            f"{named(name)} after step {end.steps[name]}"
            if end.steps.get(name) and _has_trained(end, name)
            else name
            for name in end.unfinished
        ]
        advice = "when they have finished, run the same command again to take that in"
        if end.lacks_majority:
            advice += (
                ". Until most members confirm this model, they may end with another one. If they have left for good, list "
                "them under `retired`, or have the lead run `p2pcodistill revoke --keep`"
            )
        is_fault = len(end.steps) < 2 or end.lacks_majority
        found.append((f"the global model lacks the training of {names_in_words(parts)}; {advice}", is_fault))
    elif end.lacks_majority and not end.weights:  # from sums, whose totals the same command would only repeat
        advice = (
            "to sum anew while all nodes run, see `p2pcodistill continue --help`. If the others have left for good, list "
            "them under `retired`, or have the lead run `p2pcodistill revoke --keep`"
        )
        why = "at least half of the members were missing from its sums, and may have another model"
        found.append((f"{why}; {advice}", True))
    elif end.lacks_majority and not (end.differing or end.refused):
        advice = "run the same command again while their nodes run"
        found.append(
            (f"most members have not confirmed that they have the same global model; {advice}", True)
        )
    if end.has_unseen_data:
        advice = "to go on from this model with them, see `p2pcodistill continue --help`"
        why = "its data have changed since it trained, and nothing was trained on the new ones"
        found.append((f"{why}; {advice}", True))
    # If the cap holds all who have finished, it was set by members that hardly trained.
    finished = end.steps.keys() - {*end.unfinished, *end.retired}
    holds_all = all(end.capped.get(name, 1.0) < _MIN_KEPT_SHARE for name in finished)
    for name, kept_share in end.capped.items():
        if kept_share < _MIN_KEPT_SHARE:
            advice = "check that site, and that most members have trained"
            why = f"global_model.max_share holds {name} to {kept_share:.2g} of its contribution"
            found.append((f"{why}; {advice}", holds_all))
    for name, event in state.left_out.items():
        if name == site:
            dropped = f"it dropped {state.num_dropped} of its intervals, the last before step {event.step} ({event.why})"
            if not end.has_recovered:
                dropped += ", and has not recovered; lower the learning rate, or check this site's data"
            found.append((dropped, not end.has_recovered))
        elif name in end.left_out:
            found.append((f"the training of {named(name)} has diverged, and is left out: {event.why}", False))
    if state.setback is not None and (told := event_in_words(state.setback, site)):
        found.append((f"it {told}", False))
    if end.differing:
        advice = (
            "run the same command again there while this site's node runs, and then here. List a member that has left "
            "for good under `retired`"
        )
        found.append((f"{names_in_words(end.differing)} ended with another global model; {advice}", True))
    for name, (loss, without) in end.harmful.items():
        advice = "if other members name it too, check its labels, or revoke it and run the same command again"
        evidence = f"the validation loss is {loss:.3f} with it, and {without:.3f} without"
        found.append((f"{name} makes the global model worse here: {evidence}; {advice}", False))
    return found
