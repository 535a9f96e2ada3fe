"""What a reader of a run's figures should know: a sentence for whatever is missing, went wrong or was unusual."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rich.filesize import decimal

from p2pcodistill.core.telemetry.state.ending import cautions_of, has_declined_all, tell_endings
from p2pcodistill.core.words import named, printable
from p2pcodistill.report.arms import KINDS, ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.part import verdicts_of
from p2pcodistill.report.teaching import never_averaged
from p2pcodistill.report.terminal.progress import refusals_in_words


def notes(summary: Mapping[str, Any], arms: Sequence[ArmResult]) -> list[str]:
    """The notes on a run, of whose `summary` (see `summary.summarise`) only the notes are missing."""
    found = []
    for kind in KINDS if summary["has_gap"] else ():
        for seed in summary["seeds"]:
            if not any(arm.kind == kind and arm.seed == seed for arm in arms):
                found.append(f"There is no {kind} arm{of_seed(seed, summary)}.")
    for arm in arms:
        for site, history in arm.sites.items():
            if not summary["is_compared"] and history.state.regression is None:  # whose headline has them
                found += [f"{site}: {fact}." for fact in history.state.facts]
            name = f"{site} ({arm.name}{of_seed(arm.seed, summary)})" if summary["is_compared"] else site
            found += [f"{told}." for told in tell_endings(name, history.state)]
            if "against_alone" not in summary:  # else they are among the warnings of `simulate`
                found += [f"{name}: {told}." for told in cautions_of(history.state)]
            found += [f"{name} {told}" for told in _on_training(history, summary["num_steps"])]
            found += [f"{name} {told}" for told in _on_exchange(history)]
    found += convergence_of_arms(arms, is_simulated=summary["is_compared"])
    with_baseline = [of["seed"] for of in summary["by_seed"] if of["final_val_loss"]["alone"] is not None]
    for arm in summary["arms"]:
        has_baseline = arm["kind"] == "codistilled" and arm["seed"] in with_baseline and summary["has_steps"]
        for site, values in arm["sites"].items() if has_baseline and "against_alone" not in summary else ():
            if values["finished"] and values["steps_to_baseline_loss_ratio"] is None:
                name = f"{site} ({arm['name']}{of_seed(arm['seed'], summary)})"
                found.append(f"{name} never reached the local-only sites' best loss.")
    for seed in seeds_without_gap(summary):
        found.append(
            f"Pooling the data gained nothing over the local-only baseline{of_seed(seed, summary)}: "
            "there is no gap that could be closed."
        )
    return found


def convergence_of_arms(arms: Sequence[ArmResult], *, is_simulated: bool = True) -> Iterator[str]:
    """Whether they were too short or too long: a sentence for each codistilled one of the `arms`, and for a site's own run;
    for each site if they differ."""
    has_seeds = len({arm.seed for arm in arms}) > 1
    for arm in arms:
        told: dict[str, str] = {}
        for site, history in arm.sites.items() if arm.kind == "codistilled" or not is_simulated else ():
            if sentences := [words for _, words in verdicts_of(history.state, is_simulated=is_simulated)]:
                told.setdefault("; ".join(sentences), site)
        name = f"{arm.name}, seed {arm.seed}" if has_seeds else arm.name
        for words, site in told.items():
            yield f"{name}, {site}: {words}" if len(told) > 1 else f"{name}: {words}"


def _on_training(history: SiteHistory, num_steps: int) -> Iterator[str]:
    if (privacy := history.state.privacy) is not None:
        yield f"trained with differential privacy: {privacy.in_words}. This report itself is not covered."
    if history.state.is_exact and not (history.evaluations and history.reached_end):
        yield "has not compared any model." if history.reached_end else "did not finish."
    elif not history.evaluations:
        trains = not (history.state.only_teaches or history.state.site in history.state.testing_members)
        yield from ["was never evaluated."] * trains
    elif history.is_undefined:
        yield "has sound weights, but its last validation metric is undefined (NaN)."
    elif history.final_val_loss is None or not math.isfinite(history.final_val_loss):
        yield "diverged: its last validation loss is not finite."
    elif not history.reached_end:
        got_to = step_in_words(history.num_steps, history.state.num_steps or num_steps)
        yield f"did not finish: it got to step {got_to}."
    if num_skipped := history.final_metrics.get("num_skipped_rows"):
        yield f"left out {num_skipped:.0f} malformed row(s) of its data; its log names the first."
    if num_padded := history.final_metrics.get("num_padded_rows"):
        yield f"filled in missing columns of {num_padded:.0f} row(s) of its data as missing values."
    if (crash := history.state.last_crash) is not None and not history.faults:
        yield f"had to start its workers again: the last time, they {crash.how}."
    if history.faults:
        told = ", ".join(f"{kind} at step {step}" for kind, step in history.faults)
        yield f"was put through {len(history.faults)} fault(s): {told}."


def _on_exchange(history: SiteHistory) -> Iterator[str]:
    whom, what = ("", "contributions") if history.state.has_global_model else ("its teacher ", "checkpoints")
    if has_declined_all(history.state):
        yield from (f"{told}." for told in never_averaged(history.state))
    for teacher, relay in history.relays.items():
        if teacher in history.state.neighbours:  # other members are not meant to be connected
            yield f"could not connect to {whom}{teacher}: {relay} relayed its {what}."
    for origin, num_bytes in history.num_bytes_relayed.items():
        yield f"fetched {decimal(num_bytes)} of {what} of {named(origin)} only to relay them to others."
    for teacher, gated in history.last_gatings.items():
        count = history.num_gatings[teacher]
        how_often = f" {count} times, the last time" if count > 1 else ""
        yield f"gated its teacher {teacher} off{how_often} at step {gated.step}, as {printable(gated.why)}."
    for teacher, count in history.num_expiries.items():
        yield f"did not learn from {count} version(s) of {named(teacher)}: they exceeded a limit on staleness or age."
    refusals = history.state.refusals
    yield from (f"has not reached a peer; {absence}." for absence in refusals.open_absences)
    if counts := refusals.refused:
        yield f"refused {refusals_in_words(counts)}, the last: {refusals.last_refused}."
    for peer, about in history.peers.items():
        if about.num_quarantines:
            yield f"ignored {peer} for a while, {about.num_quarantines} time(s): it kept sending what was refused."
        if about.num_suspicions:
            yield (
                f"got no answer from {named(peer)} for a while, {about.num_suspicions} time(s), "
                "although they were connected."
            )


def step_in_words(step: int, num_steps: int) -> str:
    """How far training is. The total is left out if that is all, or if only a script's own loop knows it."""
    return f"{step} of {num_steps}" if step < num_steps else str(step)


def seeds_without_gap(summary: Mapping[str, Any]) -> list[int]:
    """The seeds under which pooling gained nothing."""
    losses = {figures["seed"]: figures["final_val_loss"] for figures in summary["by_seed"]}
    return [
        seed
        for seed, of in losses.items()
        if of["alone"] is not None and of["pooled"] is not None and of["alone"] <= of["pooled"]
    ]


def of_seed(seed: int, summary: Mapping[str, Any]) -> str:
    """Names the seed, if there are several."""
    return f", seed {seed}" if len(summary["seeds"]) > 1 else ""
