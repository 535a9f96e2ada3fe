"""Describes a site's wait for other sites: for which ones, why and until when. Its own views use the same texts as other
members do for its *card*, the status message that it sends them."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pcodistill.core.telemetry.training_events import FinalMeanAwaited, TeachersAwaited
from p2pcodistill.core.words import named

WAITS = {
    "start": "to start",
    "first": "to send a first checkpoint",
    "keyframe": "to send a first, whole checkpoint over a slow link",
    "present": "to send the present model",
    "refused": "to send a model that fits, in place of the one that was refused",
    "checkpoint": "to send a checkpoint in place of pruned steps",
    "fork": "to settle whose model the run goes on from",
    "revert": "to take back steps that were made apart",
    "pace": "to catch up",
    "link": "to complete an exchange over a slow link",
    "host": "to complete an exchange, which keeps the processor busy",
    "end": "to finish",
    "sum": "to add to a sum",
}


@dataclass(frozen=True, slots=True)
class Wait:
    """Training is paused for these `members`. `reason` is a key of `WAITS`, and the times are Unix times."""

    members: tuple[str, ...]
    reason: str
    since_s: float
    deadline_s: float | None
    """When the site gives up on them, unless they make progress; None if it never does."""
    event: TeachersAwaited | FinalMeanAwaited | None = None
    """What has reported the wait, with its configured limit; None for the wait of a feature, which has its own words."""

    def waited_s(self, now_s: float) -> float:
        """How long the wait has lasted."""
        return max(0.0, now_s - self.since_s)

    def left_s(self, now_s: float) -> float | None:
        """The time until the deadline."""
        return None if self.deadline_s is None else max(0.0, self.deadline_s - now_s)


def wait_in_words(members: Sequence[str], reason: str) -> str:
    """For whom a site waits and why, given the fields of an event or of a card."""
    return f"waits for {names_in_words(members)} {WAITS.get(reason, '')}".rstrip()


def names_in_words(names: Sequence[str]) -> str:
    """As in `berlin, lagos and lima`."""
    names = [*map(named, names)]
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))
