"""What people are told of fitted weights."""

from __future__ import annotations

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.ending import _unlearnt, tell_averaging, tell_first_pass, tell_teaching
from p2pcodistill.core.telemetry.state.teachers import TeacherState
from p2pcodistill.core.telemetry.training_events import (
    TeachersUnmeasured,
    TeacherSwapped,
    TeachersWeighed,
    TeacherWrites,
    TrainingStarted,
    WeightsAdopted,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.report.terminal.progress import _others_in_words, describe
from p2pcodistill.report.terminal.screen import _weight_lines


def taught_with(*weights: float) -> SiteState:
    state = SiteState(neighbours=("tokyo",), teachers=("tokyo",))
    state.learning.update(TeacherSwapped(0, "tokyo", 1, 0))
    for index, weight in enumerate(weights):
        state.learning.update(TeachersWeighed(100 * index, {"tokyo": weight}, "validation"))
    state.learning.step = 100 * len(weights)
    return state


def test_what_was_taken_of_the_weights_and_that_no_validation_chose_it() -> None:
    state = taught_with(0.0)
    assert tell_averaging("berlin", state) == []
    state.learning.update(WeightsAdopted(30, "tokyo", 1, 25, None, None))
    state.learning.update(WeightsAveraged(55, "tokyo", 1, 50, None, None, 0.5, True, "gate"))
    taken, doubt = tell_averaging("berlin", state)
    assert all(part in taken for part in ("tokyo at step 30", "1 of 1", "0.50"))
    assert "validate=" in doubt and "as if alone" not in tell_teaching("berlin", state)[0]


def test_means_that_the_validation_has_refused_are_counted_and_no_cause_for_alarm() -> None:
    state = taught_with(0.0)
    state.learning.update(WeightsAveraged(25, "tokyo", 1, 25, 1.0, 1.1, 0.3, True, "validation"))  # of 0.6.0
    for step in (50, 75):
        state.learning.update(WeightsKept(step, "tokyo", 1, step, "it did harm"))
    (told,) = tell_averaging("berlin", state)
    assert "1 of 3 exchanges" in told and "last layer" not in told


def test_who_taught_and_how_much() -> None:
    state = taught_with(2.0, 0.0, 1.0)
    assert tell_teaching("berlin", state) == [
        "tokyo taught berlin in 200 of 300 steps, with a mean weight of 1.00"
    ]
    assert _weight_lines({"run": {"berlin": state}})[0].plain.endswith("tokyo is 1.00 █_▄")
    assert "has weight 1.00" in describe(state)


def test_a_site_that_was_taught_on_new_data_is_told_of_the_risk() -> None:
    taught, rested, averaged, repeated = states = [taught_with(weight) for weight in (1.0, 0.0, 0.3, 1.0)]
    for state in states:
        state.learning.update(TeachersWeighed(100, {"tokyo": 0.0}, "validation", is_first_pass=True))
    averaged.learning.update(WeightsAveraged(100, "tokyo", 1, 75, 1.0, 1.1, 0.5, False, "validation"))
    repeated.learning.update(TeachersWeighed(100, {"tokyo": 1.0}, "validation"))
    assert "only once" in tell_first_pass("berlin", taught)[0]
    assert not any(tell_first_pass("berlin", state) for state in (rested, averaged, repeated))


def test_that_nobody_could_teach_is_told_and_is_no_fault() -> None:
    state = taught_with(0.0, 0.0)
    assert "nobody could teach it" in tell_teaching("berlin", state)[0]
    assert "codistillation.weight" in tell_teaching("berlin", state)[0]
    assert _unlearnt(state, "tokyo") is None


def test_a_fit_that_cannot_tell_does_not_blame_the_teacher() -> None:
    for event in (
        TeachersWeighed(100, {"tokyo": 0.0}, "repeated training"),
        TeacherSwapped(100, "tokyo", 1, 900),
    ):
        state = taught_with(0.0)
        state.learning.update(event)
        (told,) = tell_teaching("berlin", state)
        assert "cannot tell" in told and "validate=" in told and "not help" not in told


def test_a_script_that_first_logs_late_keeps_its_record() -> None:
    state = taught_with(2.0, 0.0, 1.0)
    before = tell_teaching("berlin", state)
    state.learning.update(TrainingStarted(0, 0, 9, 1, "cpu", "float32"))
    assert tell_teaching("berlin", state) == before


def test_many_teachers_that_share_a_weight_have_all_taught() -> None:
    names = tuple(map(str, range(25)))
    state = SiteState(neighbours=names, teachers=names)
    for name in names:
        state.learning.update(TeacherSwapped(0, name, 1, 0))
    state.learning.update(TeachersWeighed(0, dict.fromkeys(names, 0.04), "validation"))
    state.learning.step = 100
    assert sum("in 100 of 100 steps" in told for told in tell_teaching("berlin", state)) == 25


def test_a_teacher_has_not_taught_while_it_waited_for_its_first_weight() -> None:
    state = taught_with()
    state.learning.update(TeachersUnmeasured(0, ["tokyo"]))
    state.learning.step = 100
    assert "validate more often" in _unlearnt(state, "tokyo").text
    state.learning.update(TeachersWeighed(100, {"tokyo": 1.0}, "validation"))
    state.learning.step = 150
    assert "in 50 of 150 steps" in tell_teaching("berlin", state)[0]


def test_a_late_teacher_does_not_seem_to_have_taught_the_whole_run() -> None:
    state = SiteState(neighbours=("tokyo",), teachers=("tokyo",))
    state.learning.update(TeacherSwapped(650, "tokyo", 1, 200))
    state.learning.update(TeachersWeighed(650, {"tokyo": 1.0}, "validation"))
    state.learning.step = 800
    assert "in 150 of 150 steps from step 650 on" in tell_teaching("berlin", state)[0]


def test_a_resting_teacher_that_writes_has_taught() -> None:
    state = taught_with(0.0, 0.0)
    state.learning.update(TeacherWrites(0, "tokyo"))
    assert "text that the model of tokyo wrote" in tell_teaching("berlin", state)[0]
    assert "only writes" in _others_in_words(state)[0]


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
    assert "in 347 of 347 steps" in tell_teaching("berlin", state)[0]
