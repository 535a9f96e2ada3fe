"""Whether a site's loss together can be set against its loss alone: the sites have worked together, and the two runs
differ in nothing else. Each reason against that is a sentence that says what to do."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.core.validation.trend import falls
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.part import obstacles_of

_MIN_STEPS_RATIO = 0.9
"""Two numbers of steps are alike if the smaller is this share of the larger."""
_SEED = "p2pcodistill.site().seed"


def obstacles(
    site: str, together: ArmResult, alone: ArmResult, outcome: str, *, is_voted_score: bool = False
) -> Iterator[str]:
    """Why the runs of `site`, which have finished, do not bear out the `outcome` that their losses suggest.

    `is_voted_score` is `looks_like_score` for all runs of both arms.
    """
    ours, lone = together.sites[site], alone.sites[site]
    yield from (*ours.spoilers, *lone.spoilers)
    if is_score((ours, lone), is_voted_score):
        yield (
            "the metric rises as the model learns, so higher seems to be better: let validate= and val_loss give a loss, "
            "such as 1 minus the score. If it is a loss that overfits at once, also log it before the first step"
        )
    if any(run.last_evaluation and run.last_evaluation.is_outdated for run in (ours, lone)):
        yield "the model was given other weights after its last validation: log val_loss after that, too"
    if ours.start and lone.start:
        yield from unlike_starts(ours.start, lone.start)
    yield from obstacles_of(site, ours) if together.has_global_model else _of_teachers(ours, outcome)
    # Members of a global model may deal a budget among them, by their speed.
    counted = together.sites.keys() & alone.sites.keys() if together.has_global_model else {site}
    num_ours, num_lone = (sum(arm.sites[name].num_steps for name in counted) for arm in (together, alone))
    despite = "better" if num_ours < num_lone else "worse"
    is_unlike = min(num_ours, num_lone) < _MIN_STEPS_RATIO * max(num_ours, num_lone)
    has_stopped_early = all(map(_has_levelled_off, (ours, lone)))
    if is_unlike and not (has_stopped_early or outcome.endswith(despite)):
        yield (
            f"training took {num_ours} steps with peers, and {num_lone} in the baseline: end it by steps or tokens, "
            "and not by time. With early stopping, log val_loss after each epoch"
        )
    if not (ours.has_result and lone.has_result):
        yield "the final model was not validated: call codistiller.finish() after the last step"
    elif any(run.evaluations[-1][0] < run.num_steps / 2 for run in (ours, lone)):
        yield "the last validation was in the first half of the training: log val_loss after the last step, too"


def _has_levelled_off(run: SiteHistory) -> bool:
    """Whether the loss had stopped falling before the end. A final mean may have lowered the last one."""
    losses = [loss for _, loss in run.evaluations]
    return any(len(each) > 1 and min(each[:-1]) <= each[-1] for each in (losses, losses[:-1]))


def is_score(own: Sequence[SiteHistory], by_vote: bool) -> bool:
    """Whether higher is better for the metric of a site's `own` runs. If their ranks have not detected that, it goes
    `by_vote` (see `looks_like_score`): a single model may learn nothing, or overfit from the start."""
    detected = _detected(own)
    return False in detected or (by_vote and True not in detected)


def looks_like_score(of_script: Sequence[SiteHistory]) -> bool:
    """The vote of all runs `of_script`: by what their ranks have detected, or else by their curves."""
    for votes in (_detected(of_script), [falls(each for _, each in run.evaluations) for run in of_script]):
        if votes.count(False) != votes.count(True):
            return votes.count(False) > votes.count(True)
    return False


def _detected(runs: Sequence[SiteHistory]) -> list[bool | None]:
    return [run.last_evaluation.is_loss for run in runs if run.last_evaluation]


def unlike_starts(one: StartFingerprinted, other: StartFingerprinted) -> Iterator[str]:
    """How two runs of one site, under one seed, began differently."""

    def differ(*names: str) -> bool:
        return any(len({getattr(one, name), getattr(other, name)} - {None}) > 1 for name in names)

    if differ("weights" if one.weights and other.weights else "joined_weights"):
        yield (
            f"the runs of a site began with other weights: call torch.manual_seed({_SEED}) first, and load no checkpoint "
            "of another run"
        )
    if differ("batch", "inputs"):
        yield (
            f"the runs of a site began with other batches: seed each split, shuffle and augmentation with {_SEED}, also "
            "those of NumPy and random"
        )
    elif differ("held_out"):
        yield f"the runs of a site were validated on other examples: seed their choice with {_SEED}"


def _of_teachers(history: SiteHistory, outcome: str) -> Iterator[str]:
    """A site whose validation has turned all teachers down may tie, but any other outcome then has another cause."""
    state = history.state
    teachers = [state.learning.of(name) for name in state.teachers]
    has_learnt = (state.final_mean is not None and state.final_mean.is_kept) or any(
        state.learning.num_taught_steps(each) or each.num_averaged or each.adopted_step or each.has_written
        for each in teachers
    )
    if not teachers or has_learnt:
        return
    if ending_of(state).shortfalls:
        yield "nothing was learnt from a neighbour: see the warnings"
    elif outcome != "tie":
        yield f"nothing was learnt from a neighbour, so the losses differ by chance: seed all generators with {_SEED}"
