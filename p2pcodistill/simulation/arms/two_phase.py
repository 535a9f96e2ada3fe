"""Two-phase distillation: trains an ensemble of lone models, then a student of it on the first site's data.

The student trains with the reference loop. Its teachers are the ensemble's members after `teacher_steps`, which are sent to
it once. In the log, its steps continue from `teacher_steps`, so that they count the cost of both phases.
"""

from __future__ import annotations

import io
from contextlib import suppress

from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, TrainingStarted
from p2pcodistill.errors import NonFiniteError
from p2pcodistill.simulation.arms.ensemble import MeanPrediction, train_side_by_side
from p2pcodistill.simulation.arms.learner import ArmLearner, Tell, count_steps
from p2pcodistill.simulation.arms.network import wait_for_each_other
from p2pcodistill.simulation.arms.run import ArmRun

_STUDENT = "student+"  # no site can have this name, and with it the same seed


def run(arm: ArmRun) -> None:
    """See `run.run_arm`."""
    teacher_steps = arm.config.teacher_steps or arm.training.num_steps
    tell = arm.tell()
    members = _train_ensemble(arm, teacher_steps, tell)
    student = arm.learner(
        arm.sites[0],
        name=_STUDENT,
        is_result=True,
        tell=lambda time_s, event: tell(time_s, count_steps(event, lambda step: step + teacher_steps)),
        teachers=[member.name for member in members],
        codistillation=_as_student(arm),
        now_s=members[0].now_s,
    )
    student.traffic_of = (student, *members)
    for member in members:
        _send(member, student, arm)
    ensemble = MeanPrediction([member.training.state.kept_model for member in members])
    student.metrics["teacher_loss"] = student.training.learner.evaluate(ensemble).loss
    while student.training.is_under_way:
        student.step()
    student.training.end()


def _as_student(arm: ArmRun) -> CodistillationConfig:
    """The student's settings. Its teachers are fully trained and never change, so by default they teach from the first step
    and do not expire."""
    at_once = {"burn_in_steps": 0, "agreement_interval_steps": 1, "max_age_s": None}
    update = {key: value for key, value in at_once.items() if key not in arm.config.codistillation}
    return arm.scenario.codistillation.model_copy(update=update)


def _train_ensemble(arm: ArmRun, num_steps: int, tell: Tell) -> list[ArmLearner]:
    """Train the members and return them. The first one's measurements go into the log."""
    sum_steps = num_steps + arm.training.num_steps

    def hear_first(time_s: float, event: Event) -> None:
        if isinstance(event, TrainingStarted):
            tell(time_s, count_steps(event, lambda step: sum_steps if step == num_steps else step))
        elif not isinstance(event, Evaluated | TrainingEnded):
            tell(time_s, event)

    members = [
        arm.learner(
            site,
            tell=hear_first if index == 0 else None,
            num_steps=num_steps,
            evaluation_interval_steps=num_steps,
        )
        for index, site in enumerate(arm.sites[: arm.config.num_members])
    ]
    train_side_by_side(members)
    wait_for_each_other(members)
    return members


def _send(member: ArmLearner, student: ArmLearner, arm: ArmRun) -> None:
    """Give the student a member as a keyframe, and count its bytes as sent, unless it was trained at the student's site."""
    encoder = FrameEncoder(arm.scenario.frames)
    with suppress(NonFiniteError):  # a member that has diverged teaches nothing
        frame = encoder.encode(
            take_snapshot(member.training.state.kept_model, member.num_steps), io.BytesIO()
        )
        assert encoder.reference is not None
        student.checkpoints[member.name] = encoder.reference
        if member.name != arm.sites[0]:
            member.send(frame.num_bytes, student)
