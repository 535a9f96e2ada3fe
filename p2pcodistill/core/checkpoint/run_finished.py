"""The message by which a node notifies its ranks that the stored checkpoints belong to a run that has already finished."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.errors import SecondTrainingError


@dataclass(frozen=True, slots=True)
class RunFinished:
    """node -> rank: the site has finished this run before, as `why` explains, so training must not begin at step 0. It
    can under the run name `new_run`, which is empty if a lead names the runs. If the run `is_complete`, no member has
    anything left to contribute or to download.

    A training checkpoint up to the `refused_step` may come from a second training of the run, so it is refused like step
    0.
    """

    why: str
    new_run: str
    is_complete: bool = False
    refused_step: int = 0

    @property
    def refusal(self) -> SecondTrainingError:
        """What ranks raise that begin at step 0."""
        return SecondTrainingError(self.why, self.new_run)
