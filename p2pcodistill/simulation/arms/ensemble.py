"""An ensemble: the mean prediction of independently trained models, evaluated during their training."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.runfolder import PREDICTIONS_FILE
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, TrainingStarted
from p2pcodistill.simulation.arms.learner import ArmLearner, Tell
from p2pcodistill.simulation.arms.run import ArmRun
from p2pcodistill.training.trainer.model_file import save_predictions


class MeanPrediction(nn.Module):
    """The mean of its members' predictions, as a model with the same interface as each member.

    Members with a state take it as their last argument, at first None; the ensemble's state is a tuple of theirs. The
    returned logits are the logarithms of the mean probabilities, with classes in the last dimension. Models with a single
    output are averaged as they are.
    """

    def __init__(self, members: Sequence[nn.Module]) -> None:
        super().__init__()
        self.members = nn.ModuleList(members)

    def forward(self, *inputs: Any) -> Any:
        """The logits, or (logits, next state) if members have a state."""
        *others, state = inputs
        if isinstance(state, Tensor):
            return _mean([member(*inputs) for member in self.members])
        of_members = state or [None] * len(self.members)
        pairs = [member(*others, own) for member, own in zip(self.members, of_members, strict=True)]
        return _mean([logits for logits, _ in pairs]), tuple(own for _, own in pairs)


def _mean(logits_N: Sequence[Tensor]) -> Tensor:
    if logits_N[0].shape[-1] == 1:  # a single number is no distribution over classes
        return torch.stack([logits.float() for logits in logits_N]).mean(0)
    probabilities_N = torch.stack([logits.float().log_softmax(-1) for logits in logits_N])
    return probabilities_N.logsumexp(0) - math.log(len(logits_N))


def run(arm: ArmRun) -> None:
    """See `run.run_arm`. The log is the first member's, with evaluations of the ensemble instead of its own.

    Times are those of the slowest member, since the ensemble needs all of them.
    """
    tell = arm.tell()
    losses: list[float] = []
    members: list[ArmLearner] = []

    def hear(is_first: bool) -> Tell:
        def hear_member(_time_s: float, event: Event) -> None:
            time_s = max(member.now_s for member in members)
            if isinstance(event, Evaluated):
                losses.append(event.val_loss)
                if len(losses) == len(members):
                    tell(time_s, _evaluated(members, event, losses))
                    losses.clear()
            elif is_first:
                tell(time_s, _of_all(event, members))

        return hear_member

    for site in arm.sites[: arm.config.num_members]:
        members.append(arm.learner(site, tell=hear(not members)))
    train_side_by_side(members)
    together = MeanPrediction([member.training.state.kept_model for member in members])
    save_predictions(members[0].training.learner.predict(together), arm.folder / PREDICTIONS_FILE)


def train_side_by_side(members: Sequence[ArmLearner]) -> None:
    """Train the members independently, taking turns after each step."""
    for member in members:
        member.training.begin()
    while members[0].training.is_under_way:
        for member in members:
            member.step()
    for member in members:
        member.training.end()


def _evaluated(members: Sequence[ArmLearner], last: Evaluated, losses: Sequence[float]) -> Evaluated:
    together = members[0].training.learner.evaluate(
        MeanPrediction([member.training.state.kept_model for member in members])
    )
    metrics = {"mean_member_loss": sum(losses) / len(losses), "best_member_loss": min(losses)}
    return dataclasses.replace(last, val_loss=together.loss, metrics=together.metrics | metrics)


def _of_all(event: Event, members: Sequence[ArmLearner]) -> Event:
    if isinstance(event, TrainingStarted):
        return dataclasses.replace(event, num_parameters=event.num_parameters * len(members))
    if isinstance(event, TrainingEnded):
        return dataclasses.replace(event, duration_s=max(member.now_s for member in members))
    return event
