"""A site that goes back to earlier weights takes none of its neighbour's training back, and skipped steps do not count."""

import copy

import pytest
import torch
from helpers.marked_sites import UNIT, Run, Script, goes_back, load, overwrite

from p2pcodistill.core.checkpoint.position import RunPosition, mark_rolled_back, rollback_mark
from p2pcodistill.core.checkpoint.snapshot import METADATA, Snapshot
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.teachers.rollbacks import RollbackMarks
from p2pcodistill.core.telemetry.training_events import WeightsAveraged, WeightsKept
from p2pcodistill.simulation.scenario.faults import FaultConfig

AVERAGING = {"averaging_share": "auto", "burn_in_steps": 0, "final_average_wait_s": 0}


def lowest_mark_of_a(run, after):
    """Its training is shared between the two sites, so it keeps at least half."""
    return min(state["head.marks"][0] / UNIT / step for step, state in run.a.states.items() if step > after)


@pytest.mark.parametrize(
    ("loop", "when", "how", "layer", "wait_s"),
    [
        ("optimizer", "after", load, "", 600),
        ("optimizer", "before", overwrite, "head", 0),
        ("hand", "after", overwrite, "", 0),
        ("hand", "before", load, "head", 600),
    ],
)
def test_the_neighbour_waits_until_the_site_has_caught_up(wait_s, loop, when, how, layer):
    script = Script(**{when: goes_back(how, 55, layer=layer)}, loop=loop, num_steps=170)
    run = Run(script, AVERAGING | {"wait_s": wait_s})
    assert lowest_mark_of_a(run, 50) > 0.48 and len(run.warnings) == 1
    averaged = [each.step for site, each in run.events if site == "a" and isinstance(each, WeightsAveraged)]
    assert not [step for step in averaged if 62 < step < 85] and [
        step for step in averaged if 85 < step < 115
    ]
    assert run.b.states[115]["head.marks"][0] > 0.45 * 115 * UNIT


def test_without_the_mark_it_would_lose_its_training(monkeypatch):
    monkeypatch.setattr(RollbackMarks, "would_undo", lambda *_: False)
    assert lowest_mark_of_a(Run(Script(goes_back(load, 55), num_steps=100), AVERAGING), 50) < 0.4


def test_a_restored_best_epoch_stays_the_result_and_does_not_pull_a_slower_neighbour_back():
    script = Script(goes_back(load, 100, to=4), num_steps=100)
    run = Run(script, AVERAGING, step_time_s={"a": 0.1, "b": 0.062})
    assert run.b.marks() == [0, 4] and not run.warnings
    seen = [
        (type(each), each.teacher_step)
        for site, each in run.events
        if site == "a" and hasattr(each, "teacher_step")
    ]
    assert {kind for kind, step in seen if step >= 100} >= {WeightsKept}
    assert not [step for kind, step in seen if kind is WeightsAveraged and step > 100]


def test_of_two_sites_that_go_back_only_the_one_that_went_further_averages():
    near, far, level = RollbackMarks(), RollbackMarks(), RollbackMarks()
    for site, progress in ((near, 0.6), (far, 0.1), (level, 0.1)):
        site.note_rollback(progress)
        site.note_loaded("near", near.mark)
    for site in (near, level):
        site.note_loaded("far", far.mark)
    assert near.would_undo("far") and not far.would_undo("near") and not level.would_undo("far")


def test_a_checkpoint_tells_how_far_back_the_site_has_gone(monkeypatch):
    marks, note = [], RollbackMarks.note_loaded
    monkeypatch.setattr(RollbackMarks, "note_loaded", lambda *given: (marks.append(given[2]), note(*given)))
    Run(Script(goes_back(load, 35, to=13), num_steps=50), AVERAGING)
    assert {*marks} == {None, 260}


def test_the_stored_form_of_a_mark():
    note = torch.tensor([*bytes.fromhex("626b0401 000000000000e03f 000000000000d03f 00")], dtype=torch.uint8)
    assert rollback_mark(note) == 260 and RunPosition.read_from(note) == (0.5, 0.25, False)
    empty = Snapshot(1, {}, {})
    assert mark_rolled_back(empty, RunPosition.read_from(note), 260).tensors[METADATA].equal(note)
    assert RunPosition.read_from(mark_rolled_back(empty, None, 260).tensors[METADATA]) is None


def test_a_training_checkpoint_keeps_the_mark_and_the_count_of_updates():
    def habit(site, step):
        goes_back(load, 35, to=13)(site, step)
        if step == 42 and not site.disk:
            site.disk["b"] = copy.deepcopy((site.model.state_dict(), site.codistiller.state_dict()))

    faults = [
        FaultConfig(kind=kind, sites=("b",), at_s=at) for kind, at in (("kill", 4.45), ("restart", 4.6))
    ]
    run = Run(Script(habit, skipped=tuple(range(43, 53)), num_steps=60), AVERAGING, faults=faults)
    entries = unpack(run.b.disk["b"][1])
    assert (entries["rolled_back"][1], entries["unsent_updates"]) == (217, 2)
    assert run.b.codistiller.context.link.rollbacks.mark == 217
    assert sorted({*run.published("b")})[3:5] == [40, 54]


@pytest.mark.parametrize("keys", [AVERAGING, {"burn_in_steps": 0}])
@pytest.mark.parametrize("loop", ["optimizer", "hand"])
def test_a_checkpoint_has_no_update_or_four(keys, loop):
    run = Run(Script(loop=loop, skipped=(*range(1, 9), *range(21, 31)), num_steps=61), keys)
    assert sorted({*run.published("b")}) == [12, 20, 30, 40, 50, 61]
