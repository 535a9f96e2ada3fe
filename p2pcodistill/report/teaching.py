"""Who has taught whom, and who has averaged with whom: the table of `status` and of the report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.ending import has_declined_all
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.words import counted, named, printable
from p2pcodistill.report.columns import Column, FittedTable
from p2pcodistill.report.figure_words import ABSENT

if TYPE_CHECKING:
    from p2pcodistill.report.arms import ArmResult

ONLY_TAUGHT = "has only acted as a teacher: it published its model unchanged, and trained nothing."
"""Follows the name of such a site."""
_MAX_NAMED = 3
_CAPTIONS = {
    "steps taught": "Steps taught: those in which the site learnt from the neighbour's predictions, of those in which it "
    "could have.",
    "averaged": "Averaged: the averaging steps that the site accepted, of those that it tried.",
}


def teaching_table(states: Sequence[SiteState]) -> FittedTable | None:
    """A row for each neighbour whose checkpoint a site has loaded; None if there is none."""
    rows = [_cells(state, name, teacher) for state in states for name, teacher in _loaded(state).items()]
    if not rows:
        return None
    columns = [Column(key, [row[key] for row in rows], is_text=key == "from", leaves=0) for key in rows[0]]
    captions = (_CAPTIONS.get(column.heading) for column in columns if column.has_values)
    return FittedTable("", columns, " ".join(filter(None, captions)))


def teaching_of_arms(arms: Sequence[ArmResult], *, is_compared: bool) -> FittedTable | None:
    """For the report: the `teaching_table` of the first seed, with the students, and why a mean was last turned down."""
    first = [arm for arm in arms if arm.seed == arms[0].seed]
    students = [(arm.name, site, history.state) for arm in first for site, history in arm.sites.items()]
    if (table := teaching_table([state for *_, state in students])) is None:
        return None
    rows = [(arm, site, of) for arm, site, state in students for of in _loaded(state).values()]
    whose = [
        Column("arm", [arm for arm, _, _ in rows], is_text=True),
        Column("site", [site for _, site, _ in rows], is_text=True),
    ]
    reasons = [printable(teacher.unmoved or ABSENT) for *_, teacher in rows]
    why = Column("last averaging step rejected, as", reasons, is_text=True, leaves=0)
    seed = f" Seed {arms[0].seed}." if len(first) < len(arms) else ""
    columns = [*(whose if is_compared else ()), *table.columns, why]
    return replace(table, columns=columns, caption=table.caption + seed)


def sources_in_words(state: SiteState) -> Iterator[str]:
    """From whose predictions the site has learnt, and with whom it has averaged: a sentence for each of the two."""
    loaded = {} if has_declined_all(state) else _loaded(state)
    cells = {name: _cells(state, name, teacher) for name, teacher in loaded.items()}
    taught = {
        name: f" in {cells[name]['steps taught']} steps"
        for name, teacher in loaded.items()
        if state.learning.num_taught_steps(teacher)
    }
    averaged = {name: f" ({how})" for name in loaded if (how := _averages_in_words(state, name))}
    for verb, found in (("learnt from the predictions of", taught), ("averaged with", averaged)):
        if len(found) > _MAX_NAMED:
            yield f"{state.site} has {verb} {len(found)} sites."
        elif found:
            yield printable(
                f"{state.site} has {verb} {', '.join(named(name) + how for name, how in found.items())}."
            )


def _averages_in_words(state: SiteState, name: str) -> str:
    """As in the table, the final average is not counted as an averaging step."""
    num_steps = state.learning.teachers[name].num_averaged
    parts = [counted(num_steps, "averaging step")] if num_steps else []
    return " and ".join([*parts, "the final average"] if _is_in_final_mean(state, name) else parts)


def never_averaged(state: SiteState) -> list[str]:
    """For each reason, the neighbours with which the site was to average, and has not."""
    names: dict[str, list[str]] = {}
    for name, teacher in state.learning.teachers.items():
        if teacher.unmoved and not (teacher.num_averaged or _is_in_final_mean(state, name)):
            names.setdefault(teacher.unmoved, []).append(named(name))
    return [printable(f"has not averaged with {', '.join(of)}, as {why}") for why, of in names.items()]


def _loaded(state: SiteState) -> dict[str, TeacherState]:
    """The members of a global model or an exact fit are no teachers."""
    if state.has_global_model or state.is_exact:
        return {}
    return {name: teacher for name, teacher in sorted(state.learning.teachers.items()) if teacher.in_use}


def _cells(state: SiteState, name: str, teacher: TeacherState) -> dict[str, str]:
    learning = state.learning
    num_usable = learning.num_usable_steps(teacher)
    # A script's last checkpoint may be numbered one past its last step, and a restart repeats steps.
    num_taught = min(learning.num_taught_steps(teacher), num_usable)
    num_tried = teacher.num_averaged + teacher.num_unmoved
    return {
        "from": printable(name),
        "steps taught": ABSENT if teacher.was_idle and not num_usable else f"{num_taught} of {num_usable}",
        "mean weight": f"{teacher.mean_weight(learning.step):.2f}" if teacher.weights else ABSENT,
        "averaged": f"{teacher.num_averaged} of {num_tried}" if num_tried or teacher.was_idle else ABSENT,
        "final average": "kept" if _is_in_final_mean(state, name) else ABSENT,
        "copied at": ABSENT if teacher.adopted_step is None else f"step {teacher.adopted_step}",
        "wrote text": "yes" if teacher.has_written else ABSENT,
    }


def _is_in_final_mean(state: SiteState, name: str) -> bool:
    mean = state.final_mean
    return mean is not None and mean.is_kept and name in mean.teachers
