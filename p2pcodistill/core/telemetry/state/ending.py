"""Diagnoses a site's finished run: from which teachers it has never learnt, for which students it has published nothing,
and why.

An absent peer is not a fault as long as the site has learnt from another one, since sites may join and leave at any time.
A *fault* is something that the user has to correct: the site has learnt from nobody or taught nobody although it was
meant to, or a teacher was excluded by a setting or an incompatible model.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.core.telemetry.state.refusals import ABSENCES
from p2pcodistill.core.telemetry.state.site import CoreState, Shortfall
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.words import named, whole
from p2pcodistill.errors import (
    HelloMismatchError,
    NoRoomError,
    ProxyError,
    RevokedError,
    SignatureError,
    UnknownPeerError,
)

_TO_CORRECT = frozenset(
    error.reason for error in (HelloMismatchError, NoRoomError, RevokedError, UnknownPeerError)
)
"""What is refused for these reasons will be until somebody corrects a file, or makes room on the disk."""
_MIN_TAUGHT_RATIO = 0.1
"""A gated teacher that has taught in a smaller share of the steps was kept out for good."""
_MIN_MEAN_WEIGHT = 0.05
"""Of all teachers together. One with less than its part of this has been of no help."""


@dataclass(frozen=True, slots=True)
class ExchangeOutcome:
    """The diagnosis of a finished run, with a sentence for each shortfall. If it `is_fault`, the node exits with the
    status for errors that the user has to correct."""

    shortfalls: tuple[str, ...] = ()
    is_fault: bool = False


def shows_finish(state: CoreState) -> bool:
    """Whether the run has finished. An attempt that was stopped or has failed may have a result, but may begin again."""
    has_ended_well = not state.is_interrupted and state.state not in ("failed", "restarting")
    return state.is_fixed or (state.has_finished and has_ended_well)


def tell_endings(site: str, state: CoreState) -> list[str]:
    """A sentence for each thing that did not come about at `site`."""
    how = "was stopped, and" if state.is_interrupted else "has finished, but"
    return [f"{site} {how} {shortfall}" for shortfall in ending_of(state).shortfalls]


def cautions_of(state: CoreState) -> list[str]:
    """What a finished site should do otherwise next time, although its exchange has come about."""
    if not state.has_finished or state.exchange_shortfalls() is not None:  # the latter has no teachers
        return []
    teachers, told = state.learning.teachers, []
    if unused := [
        named(name)
        for name, teacher in teachers.items()
        if _was_never_used(state, name) and not (teacher.num_unmoved or _has_given_weights(state, name))
    ]:
        told.append(
            f"it has not used the predictions of {', '.join(map(named, unused))}: add what codistiller.loss returns to the "
            "training loss, or pass --average"
        )
    if count := sum(teacher.num_unvalidated for teacher in teachers.values()):
        told.append(
            f"no validation has judged {count} of its means with other weights: give it a validation loss (in a script, "
            "validate= of join)"
        )
    if state.ended_ahead is not None:
        steps = state.ended_ahead.teacher_steps
        behind = " and ".join(f"{named(name)} at step {step}" for name, step in steps.items())
        told.append(
            f"it made its last step far ahead of its neighbours, with {behind}: with --wait SECONDS "
            "(codistillation.wait_s), sites keep pace with each other"
        )
    return [*map(whole, told)]


def has_declined_all(state: CoreState) -> bool:
    """Whether the site has had its teachers' checkpoints, and has trained as if alone by its own choice."""
    return bool(state.teachers) and all(
        _has_rested(state, name) and not (_has_given_weights(state, name) or _has_written(state, name))
        for name in state.teachers
    )


def _has_written(state: CoreState, name: str) -> bool:
    teacher = state.learning.teachers.get(name, TeacherState())
    return teacher.has_written and not teacher.is_ruined


def _has_rested(state: CoreState, name: str) -> bool:
    """Whether the fit has let this teacher rest, or the site has turned its means down. That is a result, and nothing to
    correct, unless the teacher is ruined."""
    teacher = state.learning.teachers.get(name, TeacherState())
    if teacher.idle:
        return teacher.idle == "averaged" and bool(teacher.unmoved) and not teacher.num_taught_steps
    return (
        bool(teacher.weights)
        and not teacher.is_ruined
        and (
            teacher.mean_weight(state.learning.step) < _MIN_MEAN_WEIGHT / max(1, len(state.teachers))
            or teacher.wait_end >= state.learning.step
        )
    )


def ending_of(state: CoreState) -> ExchangeOutcome:
    """What came of the exchange of a site whose training has finished; nothing is missing before that.

    Logs that do not say who was to teach whom have no shortfalls.
    """
    if not state.has_finished:
        return ExchangeOutcome()
    ending, others = _of_exchange(state), state.other_shortfalls()
    return ExchangeOutcome(
        (*(shortfall.text for shortfall in others), *ending.shortfalls),
        ending.is_fault or any(shortfall.is_fault for shortfall in others),
    )


def _was_never_used(state: CoreState, name: str) -> bool:
    teacher = state.learning.teachers.get(name, TeacherState())
    return teacher.is_unused and not state.learning.num_taught_steps(teacher)


def _has_given_weights(state: CoreState, name: str) -> bool:
    """Whether the site has learnt from the weights of the teacher `name`, whatever came of its predictions."""
    mean, teacher = state.final_mean, state.learning.teachers.get(name, TeacherState())
    return teacher.has_given_weights or (mean is not None and mean.is_kept and name in mean.teachers)


def _of_exchange(state: CoreState) -> ExchangeOutcome:
    if not (state.teachers or state.students):
        return ExchangeOutcome()
    if not state.has_joined:
        return ExchangeOutcome(
            (
                "its training never joined the exchange, so it neither learnt from anybody nor taught anybody: call "
                "p2pcodistill.join(model) in the training script",
            ),
            is_fault=True,
        )
    if state.only_teaches:
        return _of_teaching(state)
    if (found := state.exchange_shortfalls()) is not None:
        return ExchangeOutcome(
            tuple(whole(each.text) for each in found), any(each.is_fault for each in found)
        )
    unlearnt = [lack for teacher in state.teachers if (lack := _unlearnt(state, teacher)) is not None]
    learnt_nothing = bool(state.teachers) and len(unlearnt) == len(state.teachers)
    burn_in_steps = state.learning.burn_in_steps
    if learnt_nothing and not state.only_evaluates and 0 < state.step <= burn_in_steps:
        unlearnt = [
            Shortfall(
                f"it learnt from nobody: all of its {state.step} steps were burn-in; train for longer, or lower "
                f"codistillation.burn_in_steps ({burn_in_steps})",
                is_fault=True,
            )
        ]
    told = [shortfall.text for shortfall in unlearnt]
    if state.has_missed_neighbours and state.peers.known and not learnt_nothing:
        told.append(f"it could reach no neighbour in {state.missed_share:.0%} of its steps")
    taught_nothing = bool(state.students) and not state.num_published
    if taught_nothing:
        why = f": the last attempt failed at {state.unpublished}" if state.unpublished else ""
        has_reason = state.unpublished or state.only_evaluates
        advice = "" if has_reason else ": call step() after every update, and finish() at the end"
        told.append(f"it published nothing for {', '.join(map(named, state.students))}{why}{advice}")
    is_fault = learnt_nothing or taught_nothing or any(shortfall.is_fault for shortfall in unlearnt)
    return ExchangeOutcome(tuple(map(whole, told)), is_fault)


def _of_teaching(state: CoreState) -> ExchangeOutcome:
    """Of a site that only teaches."""
    if not state.students:
        return ExchangeOutcome(("the topology gives it no student, so it taught nobody",))
    if not state.num_published:
        why = f": the attempt failed at {state.unpublished}" if state.unpublished else ""
        return ExchangeOutcome(
            (whole(f"it published nothing for {', '.join(map(named, state.students))}{why}"),), is_fault=True
        )
    if lacking := ", ".join(map(named, state.awaited_students)):
        return ExchangeOutcome(
            (whole(f"its model may not have reached {lacking}: start this node again to offer it anew"),)
        )
    return ExchangeOutcome()


def _unlearnt(state: CoreState, name: str) -> Shortfall | None:
    """Why the site has not learnt from the teacher `name`; None if it has."""
    teacher = state.learning.teachers.get(name, TeacherState())
    if state.only_evaluates and teacher.in_use is not None and state.num_published:
        return None  # it has no burn-in, and its steps are no updates
    if _has_given_weights(state, name) or _has_written(state, name) or _has_rested(state, name):
        return None
    num_taught = state.learning.num_taught_steps(teacher)
    num_usable = state.learning.num_usable_steps(teacher)
    never = f"it never learnt from {named(name)}: "
    # A site that is far behind, such as a small one that has finished, teaches as long as it is of use.
    if teacher.gated and not teacher.is_outdated and num_taught < _MIN_TAUGHT_RATIO * num_usable:
        return Shortfall(
            f"it learnt next to nothing from {named(name)}: the gate kept it out after {num_taught} of {num_usable} steps, "
            f"as {teacher.gated}; compare the data, classes and vocabulary of both sites, or raise "
            "codistillation.gate_margin",
            is_fault=False,
        )
    # A script that logs nothing does not tell its steps.
    is_silent = state.loss is None and state.val_loss is None and not teacher.was_idle
    if (
        num_taught
        or teacher.is_unused
        or (is_silent and teacher.teaching_since is not None and state.step > state.learning.burn_in_steps)
    ):
        return None
    if teacher.num_refused and teacher.in_use is None:
        return Shortfall(never + teacher.refused_in_words, is_fault=True)
    if teacher.expired:
        return Shortfall(
            f"{never}its checkpoints were too old when they arrived ({teacher.expired}); raise the limit, or let "
            f"{named(name)} publish more often",
            is_fault=False,
        )
    if teacher.was_idle and not num_usable and (teacher.first_step or 0) < state.step:
        return Shortfall(never + _why_not_averaged(state, teacher), is_fault=False)
    if teacher.gated and num_usable:
        return Shortfall(
            f"{never}the gate kept it out, as {teacher.gated}; start the sites together", is_fault=False
        )
    if teacher.is_unmeasured:
        return Shortfall(
            f"{never}training ended before its weight had been fitted; validate more often, or train for longer",
            is_fault=False,
        )
    if teacher.in_use is not None:
        return Shortfall(f"{never}its first checkpoint came into use after the last step", is_fault=False)
    return _why_none_arrived(state, name, teacher)


def _why_not_averaged(state: CoreState, teacher: TeacherState) -> str:
    """Of a neighbour that has been idle in all steps."""
    if teacher.idle != "averaged" and (why := teacher.resting or teacher.unmoved):
        advice = "; give all sites the same seed or pretrained model" if teacher.idle == "adoption" else ""
        return why + advice
    if state.final_mean is not None and state.final_mean.is_skipped:
        return f"this site has tried no mean, as {state.final_mean.why}"
    return (
        "its checkpoints came too late, or from too far behind, to be averaged; start the sites together, or let them "
        "keep pace (--wait SECONDS)"
    )


def _why_none_arrived(state: CoreState, name: str, teacher: TeacherState) -> Shortfall:
    """A checkpoint that is refused by the node is not known to have been announced, so a refusal comes before all else."""
    never, refusal = f"it never learnt from {named(name)}: ", state.refusals.cause_from(name)
    was_announced = teacher.announced is not None and not teacher.is_announced_late
    was_reached = name in state.peers.known or name in state.peers.relays
    if refusal is not None and (was_announced or (was_reached and refusal.reason not in ABSENCES)):
        label = "" if refusal.reason in ABSENCES else "refused as "
        advice = (
            f"; compare the identity that is listed for {named(name)} here with what `p2pcodistill "
            f"keygen {name}` prints there"
            if refusal.reason == SignatureError.reason
            else ""
        )
        return Shortfall(
            f"{never}none of its checkpoints arrived; {label}{refusal.sentence}{advice}",
            refusal.reason in _TO_CORRECT,
        )
    together = "start the sites together, or let them wait longer for each other (--wait SECONDS)"
    burn_in = (
        f", lower the codistillation.burn_in_steps of {named(name)}" if state.learning.burn_in_steps else ""
    )
    if was_announced:
        return Shortfall(
            f"{never}its first checkpoint had not arrived when training ended; train for longer{burn_in}, or see whether "
            f"the link or the max_upload_mbit of {named(name)} is too slow for it",
            is_fault=False,
        )
    if name in state.learning.met_peers or name in state.peers.relays:
        return Shortfall(
            f"{never}it was connected, but published nothing while this site trained; if its own node names no trouble, "
            f"train for longer{burn_in}, {together}",
            is_fault=False,
        )
    if name in state.peers.known or teacher.is_announced_late:
        return Shortfall(
            f"{never}it only came online after this site's last step; {together}", is_fault=False
        )
    # The proxy may be on the way to a relay.
    of_proxy = (one for one in state.refusals.open if one.reason == ProxyError.reason)
    of_stranger = (
        one for one in reversed(state.refusals.open) if one.peer is None and one.reason != "configuration"
    )
    refusal = refusal or next(of_proxy, None) or next(of_stranger, None)
    if refusal is not None:
        return Shortfall(f"{never}it never connected; {refusal.sentence}", refusal.reason in _TO_CORRECT)
    return Shortfall(
        f"{never}it was never online, as far as this site could see; check that its node runs, and the address and "
        "public identity listed for it",
        is_fault=False,
    )
