"""In words: whether a run was too short or too long, and what to type then."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from p2pcodistill.federated.sums.events import ConvergenceJudged

if TYPE_CHECKING:
    from p2pcodistill.report.arms import ArmResult


def convergence_in_words(judged: ConvergenceJudged, file: str = "FILE", *, is_simulated: bool = False) -> str:
    """The verdict, its figures and the advice. `file` is the site's; for a simulation, the advice is another flag."""
    steps, losses = judged.steps, judged.losses
    whose = f"{judged.num_sites} sites" if judged.num_sites > 1 else "this site"
    best = min(range(len(losses) - 1), key=losses.__getitem__)
    earlier = best if losses[best] < losses[-1] else len(losses) // 2
    figures = (
        f"on {judged.num_rows} validation rows of {whose}, the loss was {losses[earlier]:.3g} at step {steps[earlier]}, "
        f"and is {losses[-1]:.3g} at step {steps[-1]}"
    )
    again = "run it again with" if is_simulated else "begin a run with another name, and"
    length = "--set training.num_steps=" if is_simulated else "training.num_steps = "
    if judged.verdict == "improving":
        advice = f"{again} {length}{2 * steps[-1]}"
        if judged.stage and not is_simulated:
            advice = f"type at every site, or in a run with a lead at the lead: p2pcodistill continue {shlex.quote(file)}"
        return f"the model was still improving: {figures}. To train for longer, {advice}"
    if judged.verdict == "overfitted" and judged.stage > 1:  # the steps only count those of this stage
        return (
            f"the model has overfitted in this stage: {figures}. Use the model of the stage before, if you have kept a "
            "copy, and add no stage without new rows"
        )
    if judged.verdict == "overfitted" and (best or judged.has_head):
        return f"the model has overfitted: {figures}. To end earlier, {again} {length}{steps[best]}"
    if judged.verdict == "overfitted":
        return f"training has made the model worse: {figures}. So {again} a lower training.learning_rate"
    if judged.verdict == "level":
        return f"the model has levelled off: {figures}"
    return f"the validation rows are too few to say whether the run had the right length: {figures}"


def convergence_of_arms(arms: Sequence[ArmResult], *, is_simulated: bool = True) -> Iterator[str]:
    """A sentence for each codistilled one of the `arms`, and for a site's own run; for each site if they differ."""
    has_seeds = len({arm.seed for arm in arms}) > 1
    for arm in arms:
        told: dict[str, str] = {}
        for site, history in arm.sites.items() if arm.kind == "codistilled" or not is_simulated else ():
            state, sentences = history.state, []
            if state.sums and state.sums.convergence:
                sentences.append(convergence_in_words(state.sums.convergence, is_simulated=is_simulated))
            if state.sums and state.sums.steps_judged:
                sentences.append(state.sums.steps_judged.in_words)
            if sentences:
                told.setdefault("; ".join(sentences), site)
        name = f"{arm.name}, seed {arm.seed}" if has_seeds else arm.name
        for words, site in told.items():
            yield f"{name}, {site}: {words}" if len(told) > 1 else f"{name}: {words}"
