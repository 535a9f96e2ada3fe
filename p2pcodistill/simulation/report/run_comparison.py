"""Several runs side by side: which of them can be compared, and the outcome.

Losses are only compared between runs of one task that were evaluated on the same held-out data, in the same unit. Other runs
are shown apart. Within such a group, runs may differ in anything; notes and the table of settings say in what.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.report.columns import markdown_table
from p2pcodistill.report.figure_words import ABSENT
from p2pcodistill.report.recorded import RecordedRun
from p2pcodistill.simulation.report.arm_figures import ArmFigures, arm_figures
from p2pcodistill.simulation.report.comparison import (
    ArmComparison,
    compare,
    markdown,
    seeds_in_words,
    with_spread,
)

_NOT_OF_MODEL = (
    *("task.data", "task.held_out", "task.shards", "task.num_shards", "task.shard_by", "task.max_"),
    *(
        "task.vocabulary",
        "task.tokenizer",
        "task.text_column",
        "task.group_column",
        "task.format",
        "task.unlabelled",
    ),
    *("task.num_generated_examples", "task.generator_seed", "task.malformed_rows"),
    *("task.label_column", "task.crop_padding", "task.flip"),
)
"""Settings of a task that begin like this describe neither its model nor what the model is given."""
_MAX_VALUE_CHARS = 60


@dataclass(frozen=True, slots=True)
class RunGroup:
    """Runs whose losses measure the same thing. `labels` has the label of each arm, by run and by the arm's own name."""

    runs: Sequence[RecordedRun]
    labels: Mapping[str, Mapping[str, str]]
    comparison: ArmComparison

    @property
    def loss_unit(self) -> str:
        """The unit of all losses in the group."""
        return self.runs[0].loss_unit

    @property
    def title(self) -> str:
        """The names of its runs."""
        return ", ".join(run.name for run in self.runs)


@dataclass(frozen=True, slots=True)
class RunComparison:
    """All runs, in groups that can be compared, with notes."""

    groups: Sequence[RunGroup]
    notes: Sequence[str]
    differing: Mapping[str, Sequence[str]]
    """The settings in which the runs differ, with their values in the order of `runs`."""

    @property
    def runs(self) -> list[RecordedRun]:
        """In the order of their groups."""
        return [run for group in self.groups for run in group.runs]

    def to_record(self) -> dict[str, Any]:
        """For `summary.json`."""
        return {
            "runs": [
                {
                    "name": run.name,
                    "folder": str(run.folder),
                    "task": run.task,
                    "loss_unit": run.loss_unit,
                    "seconds": run.clock,
                    "num_steps": run.num_steps,
                    "num_parameters": run.num_parameters,
                    "seeds": run.seeds,
                    "unfinished": list(run.unfinished),
                }
                for run in self.runs
            ],
            "groups": [
                {
                    "runs": [run.name for run in group.runs],
                    "loss_unit": group.loss_unit,
                    "labels": group.labels,
                    "comparison": group.comparison.to_record(),
                }
                for group in self.groups
            ],
            "notes": list(self.notes),
            "differing_settings": {key: list(values) for key, values in self.differing.items()},
        }


def compare_runs(runs: Sequence[RecordedRun], baseline: str | None = None) -> RunComparison:
    """Put `runs`, whose names differ, side by side.

    `baseline` is `RUN` or `RUN:ARM`, and is what the other arms of its group are compared with. In other groups, and by
    default, the baseline is the first lone arm of the group's first run, or else its first arm that is not codistilled, or
    else its first arm. Raises ConfigError if there is no such baseline.
    """
    for run in runs:
        if not any(history.evaluations for arm in run.results for history in arm.sites.values()):
            raise RunFolderError(
                f"{run.folder} has no held-out loss to compare: have its script call codistiller.log(val_loss=...)"
            )
    chosen = None if baseline is None else _find_baseline(runs, baseline)
    together: list[list[RecordedRun]] = []
    for run in runs:
        comparable = next((of for of in together if _apart(run, of[0]) is None), None)
        if comparable is None:
            together.append([run])
        else:
            comparable.append(run)
    groups = [_group(of, chosen) for of in together]
    notes = [
        f"{of[0].name} is shown apart from {runs[0].name}, and not compared with it: {_apart(of[0], runs[0])}."
        for of in together[1:]
    ]
    for group in groups:
        notes += _cautions(group)
    ordered = [run for group in groups for run in group.runs]
    return RunComparison(groups, notes, _differing(ordered))


def default_baseline(run: RecordedRun) -> str:
    """The arm that others are compared with if none was chosen."""
    lone = [name for name, kind in run.arms.items() if kind == "alone"]
    others = [name for name, kind in run.arms.items() if kind != "codistilled"]
    return [*lone, *others, *run.arms][0]


def _find_baseline(runs: Sequence[RecordedRun], text: str) -> tuple[str, str]:
    """The run and the arm that `text` names."""
    named = {name: run for run in runs for name in (run.name, str(run.folder))}
    if text in named:
        return named[text].name, default_baseline(named[text])
    run_name, colon, arm = text.rpartition(":")
    if not colon or run_name not in named:
        raise ConfigError(
            f"--baseline {text}: no such run; use RUN or RUN:ARM with one of {', '.join(r.name for r in runs)}"
        )
    run = named[run_name]
    if arm not in run.arms:
        raise ConfigError(f"--baseline {text}: the arms of {run_name} are {', '.join(run.arms)}")
    return run.name, arm


def _group(runs: Sequence[RecordedRun], chosen: tuple[str, str] | None) -> RunGroup:
    labels = {
        run.name: {arm: run.name if len(run.arms) == 1 else f"{run.name}: {arm}" for arm in run.arms}
        for run in runs
    }
    arms: dict[str, ArmFigures] = {}
    for run in runs:
        for name, figures in arm_figures(run.results, {}).items():
            label = labels[run.name][name]
            # Sites of the same name in two runs may have different data, so arms are compared as a whole.
            arms[label] = replace(figures, name=label, histories={})
    run_name, arm = chosen if chosen is not None and chosen[0] in labels else (runs[0].name, "")
    arm = arm or default_baseline(runs[0])
    return RunGroup(runs, labels, compare(arms, baseline=labels[run_name][arm]))


# --- what has to be said -------------------------------------------------------------------------------------------


def _apart(run: RecordedRun, other: RecordedRun) -> str | None:
    """Why the losses of two runs cannot be compared; None if they can."""
    if run.task != other.task:
        return f"the tasks are {run.task} and {other.task}"
    if run.loss_unit != other.loss_unit:
        return f"losses are in {run.loss_unit} and {other.loss_unit}"
    if not run.held_out.is_same(other.held_out):
        if run.held_out.has_same_kind(other.held_out):
            return "they were evaluated on different held-out data"
        return "nothing shows that they were evaluated on the same held-out data"
    return None


def _cautions(group: RunGroup) -> list[str]:
    first, *others = group.runs
    notes = []
    for run in others:
        pair = f"{run.name} and {first.name}"
        if run.held_out.source is None and not run.held_out.has_same_kind(first.held_out):
            notes.append(f"Only {run.task} knows whether {pair} were evaluated on the same held-out data.")
        elif not run.held_out.has_same_kind(first.held_out):
            notes.append(
                f"According to their configurations, {pair} were evaluated on the same held-out data. This cannot be "
                "checked without the text or the predictions of both."
            )
        model = [key for key in _differing([first, run]) if _is_of_model(key)]
        if model:
            told = ", ".join(
                f"{key} is {run.settings.get(key, ABSENT)} and {first.settings.get(key, ABSENT)}"
                for key in model
            )
            notes.append(f"{pair} have different models: {told}.")
        elif run.num_parameters != first.num_parameters:
            notes.append(
                f"{pair} have models of different sizes: {_sizes(run)} and {_sizes(first)} parameters."
            )
        if run.num_steps != first.num_steps:
            notes.append(
                f"{pair} trained for different numbers of steps, {run.num_steps} and {first.num_steps}, so their final "
                "losses are not directly comparable."
            )
        if run.clock != first.clock:
            notes.append(f"Seconds are {run.clock} in {run.name}, and {first.clock} in {first.name}.")
    for run in group.runs:
        notes += [f"{run.name}: {told}." for told in run.unfinished]
    return [*notes, *_without_difference(group.comparison)]


def _without_difference(comparison: ArmComparison) -> list[str]:
    baseline = next((row for row in comparison.rows if row.name == comparison.baseline), None)
    if baseline is None:
        return []
    if not baseline.is_finished:
        return [f"{baseline.name} has not finished: nothing can be compared with it yet."]
    strange = [
        row.name for row in comparison.rows if row.is_finished and not set(row.seeds) & set(baseline.seeds)
    ]
    if not strange:
        return []
    return [
        f"No seed is common to {', '.join(strange)} and {baseline.name}, so there are no differences between them."
    ]


def _is_of_model(key: str) -> bool:
    return key.startswith("task.") and not key.startswith(_NOT_OF_MODEL)


def _sizes(run: RecordedRun) -> str:
    return " or ".join(f"{size:,}" for size in run.num_parameters) or ABSENT


def _differing(runs: Sequence[RecordedRun]) -> dict[str, list[str]]:
    differing: dict[str, list[str]] = {}
    for key in dict.fromkeys(key for run in runs for key in run.settings):
        values = [run.settings.get(key, ABSENT) for run in runs]
        told = {value for value in values if value != ABSENT}
        # An arm that a run lacks is not a difference in its settings.
        is_optional = key.startswith(("arms.", "made with "))
        if len(told) > 1 or (ABSENT in values and not is_optional):
            differing[key] = [_shorten(value) for value in values]
    return differing


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[: _MAX_VALUE_CHARS - 1]}…"


# --- in words ----------------------------------------------------------------------------------------------------


def group_headline(group: RunGroup) -> str:
    """The outcome, in a sentence or two."""
    rows = group.comparison.rows
    finished = [(row.final_loss, row) for row in rows if row.is_finished and row.final_loss is not None]
    if not finished:
        return "No arm has finished: there is nothing to compare yet."
    loss, best = min(finished, key=lambda each: each[0].mean)
    sentence = f"The lowest final held-out loss is {with_spread(loss)} {group.loss_unit} ({best.name})"
    if best.difference is not None:
        difference = with_spread(best.difference, signed=True)
        sentence += f", {difference} from the baseline ({group.comparison.baseline})"
    elif best.name == group.comparison.baseline and len(finished) > 1:
        sentence += ", the baseline itself"
    if loss.num > 1:
        sentence += "; means over seeds, ± half their range"
    return f"{sentence}."


RUN_HEADINGS = ("run", "arms", "seeds", "steps", "parameters", "task", "seconds by", "folder")
"""The headings of `run_cells`."""


def run_cells(run: RecordedRun) -> list[str]:
    """Facts about a run."""
    return [
        run.name,
        str(len(run.arms)),
        seeds_in_words(run.seeds),
        f"{run.num_steps:,}",
        _sizes(run),
        run.task,
        run.clock,
        str(run.folder),
    ]


def runs_markdown(comparison: RunComparison, *, heading: str) -> str:
    """The result as sections of a Markdown file."""
    parts = [f"# {heading}\n", markdown_table(RUN_HEADINGS, map(run_cells, comparison.runs))]
    if comparison.notes:
        parts.append("".join(f"- {note}\n" for note in comparison.notes))
    for group in comparison.groups:
        units = f"losses in {group.loss_unit}; the baseline is {group.comparison.baseline}"
        parts.append(markdown(group.comparison, heading=group.title, facts=[group_headline(group), units]))
    if comparison.differing:
        rows = ([key, *values] for key, values in comparison.differing.items())
        parts += [
            "## Settings that differ\n",
            markdown_table(["setting", *(run.name for run in comparison.runs)], rows),
        ]
    return "\n".join(parts)
