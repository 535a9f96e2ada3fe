"""A member of a global model goes on with other data or a lower rate, on the same schedule."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from core.codistill.scripted import ScriptedExchange
from helpers.lone_sites import spec_of
from helpers.wording import Naming

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import StepMeasured
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.training.trainer.loop import Training


def launch(data: Path, folder: Path, events: list[Any], **keys: Any) -> Training:
    """The only member of a run of ten steps, whose rate decays in the second half."""
    task = {"name": "language-model", "data": [str(data)], "window_tokens": 8, "hidden_size": 8}
    schedule = {"learning_rate": 0.01, "learning_rate_schedule": "wsd", "decay_share": 0.5, "warmup_steps": 2}
    table = GlobalModelConfig(wait_s=0.0, outer_optimizer="nesterov", num_tokens=160, **keys)
    spec = spec_of(task, folder, batch_size=2, report_interval_steps=1, **schedule)
    spec.training_folder.mkdir(exist_ok=True)

    def join(model: torch.nn.Module, **options: Any) -> Codistiller:
        options |= {"exchange": ScriptedExchange(), "teachers": [{}], "site": "berlin", "global_model": table}
        made = make_codistiller(model, CodistillationConfig(), **options)
        made.report = events.append
        return made

    return Training(spec.model_copy(update={"global_model": table}), torch.device("cpu"), None, join=join)


def train(training: Training, until_step: int) -> None:
    training.begin()
    while training.num_steps < until_step:
        training.advance()
    training.end()
    training.codistiller.close()


def rates_in(events: list[Any]) -> list[float]:
    return [100 * event.learning_rate for event in events if isinstance(event, StepMeasured)]


@pytest.fixture
def web(tmp_path: Path) -> Path:
    (tmp_path / "web.txt").write_text("all sorts of pages\n" * 300)
    (tmp_path / "books.txt").write_text("GOOD PROSE\n" * 300)
    (tmp_path / "moved").mkdir()
    (tmp_path / "moved/web.txt").write_text("all sorts of pages\n" * 300)
    np.save(tmp_path / "ids.npy", np.arange(4000, dtype=np.uint16) % 200)
    return tmp_path / "web.txt"


@pytest.mark.parametrize(("data", "num_batches"), [("books.txt", 5), ("ids.npy", 5), ("moved/web.txt", 10)])
def test_other_data_are_read_from_their_start_while_the_schedule_goes_on(
    data: str, num_batches: int, web: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[Any] = []
    train(launch(web, tmp_path, events), 5)
    training = launch(tmp_path / data, tmp_path, events)
    train(training, 10)
    assert training.is_trained and rates_in(events) == pytest.approx([0.5, 1, 1, 1, 1, 1, 0.8, 0.6, 0.4, 0.2])
    passes = training.learner.evaluate(training.model).metrics["data_passes"]
    assert passes * training.learner.offers.num_examples == pytest.approx(2 * num_batches, rel=0.02)
    assert caplog.messages == [Naming("other data", "task.held_out")] * (num_batches == 5)


def test_a_position_that_names_no_text_is_kept_if_it_fits(web: Path, tmp_path: Path) -> None:
    for data, window in ((web, 3), (tmp_path / "ids.npy", 0)):
        training = launch(data, tmp_path, [])
        training.learner.task.load_state_dict({"epoch": 0, "window": 3, "earlier": [], "num_read": 6})
        assert training.learner.task.state_dict()["window"] == window
        training.codistiller.close()


def test_the_log_has_the_rate_with_its_factor(web: Path, tmp_path: Path) -> None:
    events: list[Any] = []
    training = launch(web, tmp_path, events, rollback=1, rate_factor=0.25)
    weight = [*training.model.parameters()][-1]
    before = weight.detach().clone()
    train(training, 1)
    # Adam's first step is as long as its rate.
    assert (
        rates_in(events) == [0.125] == pytest.approx([100 * (weight - before).abs().max().item()], rel=1e-3)
    )
