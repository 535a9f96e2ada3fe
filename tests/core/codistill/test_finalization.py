"""Which weights a script ends with, which loss the node reports, and which weights the neighbours hold."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, FinalMeanTried, WorkerWarned
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.simulation.report.comparison_figures import ArmFigures, _why_no_figure

WAYS: dict[str, dict[str, Any]] = {
    "fitted": {},
    "fixed": {"weight": 1.0},
    "auto": {"averaging_share": "auto", "weight": 0.0},
    "share": {"averaging_share": 0.5, "weight": 0.0},
}


class Site:
    """Its one weight begins at 1, and its loss is 1 plus the distance from 4. It publishes at its second step."""

    def __init__(
        self, board: MemoryBoard, name: str, teachers: str, way: str = "auto", validate: str | None = "loss"
    ) -> None:
        self.model, self.events = nn.Linear(1, 1, bias=False), list[Event]()
        self.put(1)
        self.wrap()
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(burn_in_steps=2, exchange_interval_steps=2, **WAYS[way]),
            exchange=board.exchange(name, teachers, on_event=self.events.append),
            teachers=[dict.fromkeys(teachers, 1.0)],
            validate=validate and getattr(self, validate),
            progress=TrainingProgress(2),
            sleep=None if len(teachers) > 1 else lambda _: None,
        )

    def wrap(self) -> None:
        pass

    def put(self, weight: float) -> None:
        nn.init.constant_(self.model.weight, weight)

    def loss(self, _: object = None) -> float:
        return 1 + abs(self.model(torch.ones(1)).item() - 4)

    def score(self, _: object = None) -> float:
        return 1 / self.loss()

    def undefined(self, _: object = None) -> float:
        return math.nan

    def do(self, script: str) -> Site:
        """A number is an update that leads to this weight, and `=5` loads the weight 5."""
        codistiller = self.codistiller
        calls = {
            "log": lambda: codistiller.log(val_loss=self.loss(), num_rows=80),
            "log-other": lambda: codistiller.log(val_loss=10 * self.loss(), num_rows=80),
            "finish-other": lambda: codistiller.finish(lambda: 10 * self.loss()),
            "finish-score": lambda: codistiller.finish(self.score),
            "changed": lambda: codistiller.publish(has_changed=True),
        }
        for word in script.split():
            if word[-1].isdigit():
                self.put(float(word.lstrip("=")))
                if word[0] != "=":
                    codistiller.step()
            else:
                (calls.get(word) or getattr(codistiller, word))()
            for _ in range(3):
                codistiller.poll()
        return self

    def told(self, kind: type[Any]) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


def play(way: str, validate: str | None, script: str) -> tuple[Site, MemoryBoard]:
    """The neighbour's last weight, 2, arrives at the bar in the `script`."""
    board, (training, ending) = MemoryBoard(), script.split("|")
    other = Site(board, "b", "", way)
    site = Site(board, "a", "b", way, validate).do(training)
    other.do("1.5 2 changed")
    return site.do(ending), board


@pytest.mark.parametrize(
    ("way", "validate", "script", "kept", "reported", "published"),
    [
        ("fitted", "loss", "5 6 | finish", 6, 3, 6),
        ("fitted", "loss", "5 log-other 6 | finish", 6, 3, 6),
        ("fitted", "loss", "5 6 log-other | finish", 6, 30, 6),
        ("fitted", "loss", "5 log 6 log | =7 finish", 7, 4, 7),
        ("fitted", None, "5 6 | finish", 6, None, 6),
        ("fitted", None, "5 log 6 log | =5 finish", 5, 2, 5),
        ("fitted", None, "5 log 6 log | =5 changed finish", 5, 2, 5),
        ("fitted", None, "5 log 6 log | finish =5 close", 5, 2, 6),
        ("fitted", None, "5 log 6 log | =7 finish", 7, "outdated", 7),
        ("fixed", "loss", "5 6 | finish", 6, None, 6),
        ("auto", "loss", "5 6 | finish", 4, 1, 4),
        ("auto", "loss", "5 4 | finish", 4, 1, 4),
        ("auto", "loss", "5 12 | finish", 2, 3, 2),
        ("auto", "loss", "5 6 log | finish", 4, 1, 4),
        ("auto", "loss", "5 6 log-other | finish", 4, 1, 4),
        ("auto", "loss", "5 4 log-other | finish", 4, 10, 4),
        ("auto", "loss", "5 6 log-other | finish-other", 4, 10, 4),
        ("auto", "loss", "5 6 | finish log-other", 4, 10, 4),
        ("auto", "loss", "5 6 | finish-score", 4, 1, 4),
        ("auto", "loss", "5 log 6 log | =5 finish", 3.5, 1.5, 3.5),
        ("auto", "score", "5 6 | finish", 6, 1 / 3, 6),
        ("auto", None, "5 6 log | finish", 6, 3, 6),
        ("auto", None, "5 6 | finish-other", 4, 10, 4),
        ("auto", None, "5 6 | finish-score", 6, None, 6),
        ("share", "loss", "5 6 | finish", 6, None, 6),
        ("share", None, "5 6 | finish-other", 4, 10, 4),
    ],
)
def test_how_a_script_ends(
    way: str, validate: str | None, script: str, kept: float, reported: float | str | None, published: float
) -> None:
    site, board = play(way, validate, script)
    last = [None, *site.told(Evaluated)][-1]
    assert (
        site.model.weight.item(),
        last and ("outdated" if last.is_outdated else last.val_loss),
        board.newest["a"].tensors["weight"].item(),
    ) == pytest.approx((kept, reported, published), abs=0.06)


@pytest.mark.parametrize(
    ("way", "validate", "ending", "advice"),
    [
        ("auto", None, "finish", "validate="),
        ("auto", "score", "finish", "score"),
        ("auto", None, "finish-score", "score"),
        ("auto", "undefined", "finish", "NaN"),
        ("share", "loss", "finish", "pass finish"),
    ],
)
def test_a_site_says_why_it_tries_no_mean(way: str, validate: str | None, ending: str, advice: str) -> None:
    (tried,) = play(way, validate, f"5 6 | {ending}")[0].told(FinalMeanTried)
    assert tried.is_skipped and advice in tried.why


@pytest.mark.parametrize(
    ("training", "num_rows"), [("5 6 log", 80), ("5 log 6", None), ("5 6 log-other", None)]
)
def test_the_final_loss_has_the_rows_of_a_log_that_is_known_to_be_of_validate(
    training: str, num_rows: int | None
) -> None:
    last = play("auto", "loss", f"{training} | finish")[0].told(Evaluated)[-1]
    assert (last.step, last.is_logged, last.num_rows) == (2, False, num_rows)


def verdict_of(together: Site, alone: Site) -> dict[str, Any]:
    arms = [
        ArmResult(kind, kind, 0, {"a": SiteHistory.of(map(to_record, site.do("close").events))})
        for kind, site in (("codistilled", together), ("alone", alone))
    ]
    return against_alone(arms, "alone")[0]


def test_a_verdict_does_not_set_the_loss_of_validate_against_another_that_is_logged() -> None:
    together, alone = (
        play("auto", "loss", "5 12 log-other | finish")[0],
        Site(MemoryBoard(), "a", "", "fitted"),
    )
    alone.codistiller.ending._is_compared = True
    entry = verdict_of(together, alone.do("4 5 log-other finish"))
    assert (entry["verdict"], entry["alone"]["val_loss"]) == ("worse", 2)
    assert any("after finish()" in each.why for each in together.told(WorkerWarned))


def test_the_mean_that_a_neighbour_has_kept_enters_no_further_mean() -> None:
    board = MemoryBoard()
    middle, left, right = Site(board, "b", "ac"), Site(board, "a", "b"), Site(board, "c", "")
    for site, weight in ((middle, 2), (left, 7)):
        board.newest.clear()
        site.do(f"1.5 {weight}")
    left.do("publish")
    middle.do("finish")
    left.do("finish")
    assert board.newest["a"].tensors["weight"].item() == pytest.approx(4.5, abs=0.06)
    assert middle.do("poll").codistiller.is_held
    right.do("2 3.3 changed")
    middle.do("poll")
    assert middle.model.weight.item() == pytest.approx((2 + 7 + 3.3) / 3, abs=0.06)


def test_a_restart_from_the_final_weights_takes_no_second_mean_and_goes_on_with_them() -> None:
    first, board = play("auto", "loss", "5 9 | finish")
    again, seen = Site(board, "a", "b"), []
    again.model.load_state_dict(first.model.state_dict())
    state = first.codistiller.state_dict()
    assert unpack(state)["ended_step"] == 2, "stored checkpoints have this entry"
    again.codistiller.load_state_dict(state)
    again.codistiller.ending._conclusion.test = lambda _: (
        seen.append(again.model.weight.item()) for _ in "ab"
    )
    again.do("finish finish")
    assert seen == [first.model.weight.item()] * 2 == [pytest.approx(5.5, abs=0.06)] * 2


def test_the_state_that_0_8_0_saved_after_a_final_mean_takes_no_second_one() -> None:
    """It is that of `first` in the test above."""
    stored = torch.load(Path(__file__).with_name("stored-ended-0.8.0.pt"), weights_only=True)
    board = MemoryBoard()
    Site(board, "b", "").do("1.5 2 changed")
    again = Site(board, "a", "b")
    again.model.load_state_dict(stored["model"])
    again.codistiller.load_state_dict(stored["codistiller"])
    assert again.codistiller.ending.state_dict() == {"ended_step": 2}
    assert again.do("poll finish").model.weight.item() == 5.5


def test_recalled_weights_get_their_loss_from_the_function_of_finish() -> None:
    site, board = play("auto", None, "5 6 |")
    site.codistiller.ending._conclusion.recall = lambda _: not site.put(4.5)
    assert [each.val_loss for each in site.do("finish-other").told(Evaluated)] == [15]
    assert board.newest["a"].tensors["weight"].item() == pytest.approx(4.5, abs=0.06)


@pytest.mark.parametrize(
    ("validate", "lone_validate", "weight", "verdict"),
    [
        ("undefined", "undefined", 6, "unknown"),
        ("undefined", "loss", 6, "unknown"),
        ("loss", "undefined", 6, "unknown"),
        ("undefined", "undefined", math.nan, "diverged"),
        ("undefined", "loss", 1e30, "diverged"),
    ],
)
def test_only_unsound_weights_have_diverged(
    validate: str, lone_validate: str, weight: float, verdict: str
) -> None:
    together, alone = play("auto", validate, "5 6 |")[0], Site(MemoryBoard(), "a", "", "auto", lone_validate)
    together.put(weight)
    entry = verdict_of(together.do("finish"), alone.do("5 6 finish"))
    assert entry["verdict"] == verdict and ("undefined" in str(entry["why"])) == (verdict == "unknown")
    arm = ArmFigures("", "", {}, {}, histories={0: {"a": SiteHistory.of(map(to_record, together.events))}})
    assert _why_no_figure(arm) == verdict.replace("unknown", "undefined")
