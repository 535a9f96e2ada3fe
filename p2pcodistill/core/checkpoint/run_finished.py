"""What ranks are told if the checkpoints on offer belong to a run that has finished."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.errors import SecondTrainingError


@dataclass(frozen=True, slots=True)
class RunFinished:
    """node -> rank: the site has finished this run before, as `why` says, so training must not begin at step 0. That can
    be done under the name `new_run`. If the run `is_complete`, no member has anything to add or to fetch.
    If it `was_elsewhere`, in another run folder, a training checkpoint may stem from a start that has been refused."""

    why: str
    new_run: str
    is_complete: bool = False
    was_elsewhere: bool = False

    @property
    def refusal(self) -> SecondTrainingError:
        """What ranks raise that begin at step 0."""
        return SecondTrainingError(self.why, self.new_run)
