"""A site that has made all of its steps has a result, whenever it is stopped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange, linear
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller, load_weights
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.run_state import RunState
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded
from p2pcodistill.results.events import ResultSpec

INPUTS, LABELS = torch.ones(2, 3), torch.tensor([0, 1])
AVERAGING = {"averaging_share": "auto", "weight": 0.0}


class Site:
    """It plans four steps, and its neighbour never sends its last weights. A stop comes as soon as it waits for them."""

    def __init__(self, folder: Path, seed: int = 0, keys: dict[str, Any] = AVERAGING) -> None:
        self.model, self.exchange, self.folder = nn.Sequential(linear(seed)), ScriptedExchange(), folder
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1, **keys),
            exchange=self.exchange,
            teachers=[{"tokyo": 1.0}],
            validate=lambda model: nn.functional.cross_entropy(model(INPUTS), LABELS),
            progress=TrainingProgress(4),
            sleep=lambda _: self.stop(),
            result=ResultSpec(run_folder=folder, run="trial", site="berlin"),
        )
        self.codistiller.reporter.reports_progress = True
        self.states: list[RunState] = []
        self.codistiller.ending.subscribe_to_states(self.states.append)

    def stop(self) -> Site:
        self.exchange.stop_requested = True
        return self

    def train(self, num_steps: int) -> Site:
        for _ in range(num_steps):
            self.codistiller.loss(self.model(INPUTS), INPUTS, LABELS)
            self.codistiller.step()
        return self

    def end(self) -> tuple[bool, bool]:
        """Whether the folder then has this site's model, and whether the site has told that it has finished."""
        self.codistiller.finish()
        self.codistiller.close()
        (ended,) = (each for each in self.exchange.events if isinstance(each, TrainingEnded))
        if not (self.folder / "kept-model.safetensors").exists():
            return False, ended.finished
        load_weights(loaded := nn.Sequential(linear(9)), self.folder)
        return torch.equal(loaded[0].weight, self.model[0].weight), ended.finished


@pytest.mark.parametrize("num_steps", [4, 2])
def test_a_stop_that_ends_the_last_wait_leaves_a_result_also_after_early_stopping(tmp_path, num_steps):
    site = Site(tmp_path).train(num_steps)
    assert site.end() == (True, True) and site.codistiller.stop_requested


@pytest.mark.parametrize("keys", [AVERAGING, {}])
def test_a_script_that_ignores_the_stop_has_a_result_and_nobody_waits_for_more(tmp_path, keys):
    site = Site(tmp_path, keys=keys).train(1).stop().train(3)
    assert site.end() == (True, True)
    assert site.exchange.published[-1].is_last or not keys
    assert [each.step for each in site.exchange.events if isinstance(each, Evaluated)][-1] == 4
    assert "ended_step" not in site.codistiller.ending.state_dict(), "a resumed script still tries the mean"


@pytest.mark.parametrize("num_steps", [3, 9])
def test_a_script_that_obeys_the_stop_has_none_even_beyond_its_plan(tmp_path, num_steps):
    site = Site(tmp_path).train(num_steps - 1).stop().train(1)
    assert site.end() == (False, False) and not site.exchange.published[-1].is_last


@pytest.mark.parametrize("num_updates", [0, 1, 4])
def test_a_stopped_ending_only_replaces_an_earlier_result_if_its_launch_has_trained(tmp_path, num_updates):
    first, second = Site(tmp_path).train(4 - num_updates), Site(tmp_path, seed=1)
    if num_updates < 4:
        second.codistiller.load_state_dict(first.codistiller.state_dict())
    assert first.train(num_updates).end() == (True, True)
    assert second.stop().codistiller._stop_vote.poll()
    second.train(num_updates).codistiller.finish()
    second.codistiller.close()
    load_weights(loaded := nn.Sequential(linear(9)), tmp_path)
    assert not torch.equal(first.model[0].weight, second.model[0].weight)
    assert torch.equal(loaded[0].weight, (second if num_updates else first).model[0].weight)


def test_a_stopped_ending_replaces_the_result_of_another_attempt(tmp_path):
    first, killed, resumed = Site(tmp_path).train(4), Site(tmp_path, seed=1), Site(tmp_path, seed=2)
    first.codistiller.kept.attempt.number, killed.codistiller.kept.attempt.number = 1, 2
    assert first.end() == (True, True)
    resumed.codistiller.load_state_dict(killed.train(4).codistiller.state_dict())
    assert resumed.stop().codistiller._stop_vote.poll()
    resumed.codistiller.finish()
    load_weights(loaded := nn.Sequential(linear(9)), tmp_path)
    assert torch.equal(loaded[0].weight, resumed.model[0].weight)


def test_close_ends_a_run_early_unless_an_error_has_led_to_it(tmp_path):
    for error in (None, SystemExit(0), RuntimeError()):
        site = Site(tmp_path).train(1)
        try:
            if error is not None:
                raise error
        except BaseException:
            site.codistiller.close()
        site.codistiller.close()
        assert site.states[-1] is (RunState.TRAINED if error is None else RunState.BEGUN)


def test_errors_that_no_change_of_the_tensors_explains_stay_as_they_are(tmp_path, monkeypatch):
    site = Site(tmp_path).train(1)
    for error in (RuntimeError("of the script's validation"), torch.OutOfMemoryError("with a new head")):

        def fail(*_: object, error: Exception = error) -> None:
            raise error

        monkeypatch.setattr(site.codistiller.context.validator, "after_update", lambda *_, **__: fail())
        with pytest.raises(type(error)):
            site.codistiller.step()
        site.model[0] = nn.Linear(3, 6)
