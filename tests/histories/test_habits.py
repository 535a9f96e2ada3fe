"""Scripts whose habits endanger their results: some random histories, and that each check can fail."""

import pytest
from histories import habits
from histories.habits import Habit, History

from p2pcodistill.core.codistill.loop_end import LoopEnd
from p2pcodistill.core.observer import lookahead
from p2pcodistill.core.observer.history import WeightHistory
from p2pcodistill.core.observer.observer import UpdateObserver
from p2pcodistill.core.teachers.rollbacks import RollbackMarks
from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.training.trained_weights import TrainedWeights
from p2pcodistill.results import writing
from p2pcodistill.results.kept import KeptModel
from p2pcodistill.results.unkept import UnkeptWeights


@pytest.mark.in_ci("0", "1", "2")
@pytest.mark.parametrize("seed", range(6))
def test_a_history(seed: int) -> None:
    assert habits.broken(habits.Play(habits.draw(seed))) == {}


@pytest.mark.parametrize(
    ("check", "way", "kinds", "mutation"),
    [
        ("lost", "teachers", ["longer"], (writing, "retire", lambda _: None)),
        ("again", "average", ["again"], (KeptModel, "_is_final", lambda *_: False)),
        ("again", "global", ["again"], (GlobalModel, "_last_repeated", lambda _: 0)),
        ("failed", "teachers", ["finally", "crash"], (LoopEnd, "_error", lambda *_: None)),
        ("empty", "teachers", ["empty"], (LoopEnd, "_owes_steps", lambda *_: False)),
        (
            "interrupt",
            "global",
            ["finally", "interrupt"],
            (UnkeptWeights, "save_after_error", lambda *_: None),
        ),
        ("taken back", "global", ["overwrite"], (TrainedWeights, "_swap", lambda _: None)),
        ("taken back", "global", ["reload"], (WeightHistory, "rolled_back_by_write", lambda *_, **__: [])),
        ("taken back", "average", ["reload-marks"], (RollbackMarks, "would_undo", lambda *_: False)),
        ("few updates", "teachers", ["skips"], (UpdateObserver, "has_too_few_updates", lambda *_: False)),
        ("lookahead", "average", ["lookahead"], (lookahead, "_find_fit", lambda *_, **__: None)),
    ],
)
def test_each_check_can_fail(monkeypatch, check, way, kinds, mutation) -> None:
    num_steps, at = (40, 24) if kinds[0].startswith("reload") else (23, 6)
    history = History(way, ("a", "b"), num_steps, 15, tuple(Habit("a", kind, at) for kind in kinds))
    assert habits.broken(habits.Play(history)) == {}
    monkeypatch.setattr(*mutation)
    assert check in habits.broken(habits.Play(history))
