"""What people are told of fitted weights."""

from __future__ import annotations

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.ending import _unlearnt, cautions_of
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    LossUseChanged,
    TeachersUnmeasured,
    TeacherSwapped,
    TeachersWeighed,
    TeacherWrites,
    TrainingStarted,
    WeightsAdopted,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.report.site_result import figure_lines
from p2pcodistill.report.teaching import never_averaged, sources_in_words, teaching_table
from p2pcodistill.report.terminal.progress import _others_in_words, describe
from p2pcodistill.report.terminal.screen import _weight_lines


def taught_with(*weights: float) -> SiteState:
    state = SiteState(site="berlin", neighbours=("tokyo",), teachers=("tokyo",), has_finished=True)
    state.learning.update(TeacherSwapped(0, "tokyo", 1, 0))
    for index, weight in enumerate(weights):
        state.learning.update(TeachersWeighed(100 * index, {"tokyo": weight}, "validation"))
    state.learning.step = 100 * len(weights)
    return state


def rows_of(state: SiteState) -> list[dict[str, str]]:
    table = teaching_table([state])
    assert table is not None
    return [dict(zip(table.headings, row, strict=True)) for row in table.rows]


def is_as_if_alone(state: SiteState) -> bool:
    return any("as if alone" in line for line in figure_lines(state, "FILE"))


def test_what_was_taken_of_the_weights_and_that_no_validation_chose_it() -> None:
    state = taught_with(0.0)
    assert cautions_of(state) == []
    state.learning.update(WeightsAdopted(30, "tokyo", 1, 25, None, None))
    state.learning.update(WeightsAveraged(55, "tokyo", 1, 50, None, None, 0.5, "gate"))
    (row,), (caution,) = rows_of(state), cautions_of(state)
    assert (row["copied at"], row["averaged"]) == ("step 30", "1 of 1")
    assert "validate=" in caution and not is_as_if_alone(state)


def test_means_that_the_validation_has_refused_are_counted_and_no_cause_for_alarm() -> None:
    state = taught_with(0.0)
    state.learning.update(WeightsAveraged(25, "tokyo", 1, 25, 1.0, 1.1, 0.3, "validation"))
    for step in (50, 75):
        state.learning.update(WeightsKept(step, "tokyo", 1, step, "it did harm"))
    assert rows_of(state)[0]["averaged"] == "1 of 3" and cautions_of(state) == never_averaged(state) == []


def test_a_site_says_once_why_it_has_never_averaged_unless_it_has_kept_the_final_mean() -> None:
    state = taught_with(0.0)
    for name in ("tokyo", "lima"):
        state.learning.update(WeightsKept(50, name, 1, 50, "it does not average"))
    assert never_averaged(state) == ["has not averaged with tokyo, lima, as it does not average"]
    state.final_mean = FinalMeanTried(100, ["tokyo", "lima"], 0.9, 1.0, True)
    assert never_averaged(state) == [] and rows_of(state)[0]["final average"] == "kept"


def test_who_taught_and_how_much() -> None:
    state = taught_with(2.0, 0.0, 1.0)
    assert rows_of(state) == [{"from": "tokyo", "steps taught": "200 of 300", "mean weight": "1.00"}]
    assert _weight_lines({"run": {"berlin": state}})[0].plain.endswith("tokyo is 1.00 █_▄")
    assert "has weight 1.00" in describe(state)


def test_that_nobody_could_teach_is_told_and_is_no_fault() -> None:
    state = taught_with(0.0, 0.0)
    assert is_as_if_alone(state) and not is_as_if_alone(taught_with(1.0))
    assert _unlearnt(state, "tokyo") is None and cautions_of(state) == []


def test_a_script_that_leaves_out_the_loss_is_warned_unless_it_tries_to_average() -> None:
    state = taught_with()
    state.learning.update(LossUseChanged(0, False))
    assert "codistiller.loss" in cautions_of(state)[0]
    state.learning.update(WeightsKept(50, "tokyo", 1, 50, "it did harm"))
    assert cautions_of(state) == []


def test_a_script_that_first_logs_late_keeps_its_record() -> None:
    state = taught_with(2.0, 0.0, 1.0)
    before = rows_of(state)
    state.learning.update(TrainingStarted(0, 0, 9, 1, "cpu", "float32"))
    assert rows_of(state) == before


def test_many_teachers_that_share_a_weight_have_all_taught() -> None:
    names = tuple(map(str, range(25)))
    state = SiteState(neighbours=names, teachers=names)
    for name in names:
        state.learning.update(TeacherSwapped(0, name, 1, 0))
    state.learning.update(TeachersWeighed(0, dict.fromkeys(names, 0.04), "validation"))
    state.learning.step = 100
    assert [row["steps taught"] for row in rows_of(state)] == ["100 of 100"] * 25
    assert not is_as_if_alone(state)


def test_a_teacher_has_not_taught_while_it_waited_for_its_first_weight() -> None:
    state = taught_with()
    state.learning.update(TeachersUnmeasured(0, ["tokyo"]))
    state.learning.step = 100
    assert "validate more often" in _unlearnt(state, "tokyo").text
    state.learning.update(TeachersWeighed(100, {"tokyo": 1.0}, "validation"))
    state.learning.step = 150
    assert rows_of(state)[0]["steps taught"] == "50 of 150"


def test_a_late_teacher_does_not_seem_to_have_taught_the_whole_run() -> None:
    state = SiteState(neighbours=("tokyo",), teachers=("tokyo",))
    state.learning.update(TeacherSwapped(650, "tokyo", 1, 200))
    state.learning.update(TeachersWeighed(650, {"tokyo": 1.0}, "validation"))
    state.learning.step = 800
    assert rows_of(state)[0]["steps taught"] == "150 of 150"


def test_a_resting_teacher_that_writes_has_taught() -> None:
    state = taught_with(0.0, 0.0)
    state.learning.update(TeacherWrites(0, "tokyo"))
    assert rows_of(state)[0]["wrote text"] == "yes" and not is_as_if_alone(state)
    assert "only generates" in _others_in_words(state)[0]


def test_a_long_run_keeps_the_shape_of_its_weights_in_bounded_memory() -> None:
    teacher = TeacherState()
    for step in range(5000):
        teacher.weigh(step, float(step < 1000))
    assert len(teacher.weights) <= 512 and abs(teacher.mean_weight(5000) - 0.2) < 0.02


def test_a_teacher_has_not_taught_in_more_steps_than_the_run_has() -> None:
    state = SiteState(neighbours=("tokyo",), teachers=("tokyo",))
    state.learning.update(TeacherSwapped(53, "tokyo", 1, 50))
    state.learning.update(TeachersWeighed(53, {"tokyo": 0.3}, "validation"))
    state.learning.step = 401  # the number of a script's last checkpoint
    state.learning.update(TeacherSwapped(400, "tokyo", 1, 401))
    state.learning.step = 400
    assert rows_of(state)[0]["steps taught"] == "347 of 347"


def test_the_last_screen_says_who_taught_and_who_was_averaged_with() -> None:
    assert [*sources_in_words(taught_with(0.0))] == []
    state = taught_with(1.0, 1.0)
    steps = rows_of(state)[0]["steps taught"]
    state.learning.update(WeightsAveraged(25, "tokyo", 1, 25, 1.0, 1.1, 0.3, "validation"))
    taught, averaged = sources_in_words(state)
    assert (
        f"predictions of tokyo in {steps} steps" in taught
        and "averaged with tokyo (1 averaging step)" in averaged
    )
