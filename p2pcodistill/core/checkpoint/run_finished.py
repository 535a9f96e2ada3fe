"""What ranks are told if the checkpoints on offer belong to a run that has finished."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.errors import SecondTrainingError


@dataclass(frozen=True, slots=True)
class RunFinished:
    """node -> rank: the site has finished this run before, as `why` says, so training must not begin at step 0. That can
    be done under the name `new_run`, which is empty if a lead names the runs. If the run `is_complete`, no member has
    anything to add or to fetch.

    A training checkpoint up to the `refused_step` may stem from a second training, so it is no better than step 0."""

    why: str
    new_run: str
    is_complete: bool = False
    refused_step: int = 0

    @property
    def refusal(self) -> SecondTrainingError:
        """What ranks raise that begin at step 0."""
        return SecondTrainingError(self.why, self.new_run)
