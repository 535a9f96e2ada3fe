"""The states of a member within one launch, and all transitions between them."""

from __future__ import annotations

from enum import Enum, auto


class State(Enum):
    """A launch begins in `READING`. Whether the site has finished outlasts launches, so its metadata says that."""

    READING = auto()
    """It decodes what its earlier launches have published."""
    RESUMING = auto()
    """It has yet to publish the contribution from which it goes on."""
    JOINING = auto()
    """It waits for the other members' contributions."""
    TRAINING = auto()
    DIVERGED = auto()
    """It has dropped an interval, and the ranks have yet to reset their optimizers."""
    SITTING_OUT = auto()
    """It does not train, because its link cannot keep up with the run."""


class Trigger(Enum):
    """What can happen to a member. In a state for which `TRANSITIONS` does not list it, it is a bug."""

    OWN_FRAMES_READ = auto()
    PUBLISHED = auto()
    WAIT_OVER = auto()
    LEFT_BEHIND = auto()
    LINK_TOO_SLOW = auto()
    INTERVAL_DROPPED = auto()
    OPTIMIZERS_RESET = auto()


TRANSITIONS = {
    (State.READING, Trigger.OWN_FRAMES_READ): State.RESUMING,
    (State.RESUMING, Trigger.PUBLISHED): State.JOINING,
    (State.JOINING, Trigger.WAIT_OVER): State.TRAINING,
    (State.JOINING, Trigger.INTERVAL_DROPPED): State.DIVERGED,  # a stop has cut the wait short
    (State.TRAINING, Trigger.LEFT_BEHIND): State.JOINING,
    (State.TRAINING, Trigger.INTERVAL_DROPPED): State.DIVERGED,
    (State.TRAINING, Trigger.LINK_TOO_SLOW): State.SITTING_OUT,
    (State.SITTING_OUT, Trigger.WAIT_OVER): State.JOINING,
    (State.SITTING_OUT, Trigger.INTERVAL_DROPPED): State.SITTING_OUT,  # at a stop, or at the end
    (State.DIVERGED, Trigger.INTERVAL_DROPPED): State.DIVERGED,
    (State.DIVERGED, Trigger.OPTIMIZERS_RESET): State.TRAINING,
}
