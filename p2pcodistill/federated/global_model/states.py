"""The state machine of a member of the global model, within one launch of its ranks."""

from __future__ import annotations

from enum import Enum, auto


class MemberState(Enum):
    """A launch begins in `READING`. Whether the site has finished outlasts launches, so that is in its metadata instead."""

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


class MemberTrigger(Enum):
    """The inputs of the state machine. One that `TRANSITIONS` does not list for the current state is a bug."""

    OWN_FRAMES_READ = auto()
    PUBLISHED = auto()
    WAIT_OVER = auto()
    LEFT_BEHIND = auto()
    LINK_TOO_SLOW = auto()
    INTERVAL_DROPPED = auto()
    OPTIMIZERS_RESET = auto()


TRANSITIONS = {
    (MemberState.READING, MemberTrigger.OWN_FRAMES_READ): MemberState.RESUMING,
    (MemberState.RESUMING, MemberTrigger.PUBLISHED): MemberState.JOINING,
    (MemberState.JOINING, MemberTrigger.WAIT_OVER): MemberState.TRAINING,
    (
        MemberState.JOINING,
        MemberTrigger.INTERVAL_DROPPED,
    ): MemberState.DIVERGED,  # a stop has cut the wait short
    (MemberState.TRAINING, MemberTrigger.LEFT_BEHIND): MemberState.JOINING,
    (MemberState.TRAINING, MemberTrigger.INTERVAL_DROPPED): MemberState.DIVERGED,
    (MemberState.TRAINING, MemberTrigger.LINK_TOO_SLOW): MemberState.SITTING_OUT,
    (MemberState.SITTING_OUT, MemberTrigger.WAIT_OVER): MemberState.JOINING,
    (
        MemberState.SITTING_OUT,
        MemberTrigger.INTERVAL_DROPPED,
    ): MemberState.SITTING_OUT,  # at a stop, or at the end
    (MemberState.DIVERGED, MemberTrigger.INTERVAL_DROPPED): MemberState.DIVERGED,
    (MemberState.DIVERGED, MemberTrigger.OPTIMIZERS_RESET): MemberState.TRAINING,
}
