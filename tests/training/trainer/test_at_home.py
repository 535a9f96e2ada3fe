"""What a site does after its run: its own model, its baseline, and the recommendation."""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import torch
from cards.test_training import task_of, write_rows
from core.codistill.scripted import ScriptedExchange
from helpers.archives import unpack
from helpers.lone_sites import spec_of
from torch import nn
from torch.nn import functional

import p2pcodistill
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.events import is_training_record
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.own_model.events import BaselineAdvanced, ModelsCompared, OwnModelAdvanced
from p2pcodistill.own_model.own_training import Measured
from p2pcodistill.own_model.recommendation import find_recommended
from p2pcodistill.training.trainer.home import baseline
from p2pcodistill.training.trainer.home.after_run import finish_at_home
from p2pcodistill.training.trainer.loop import Training


def site(folder: Path, *, has_baseline: bool = False, task: Any = None, **training: Any) -> GroupSpec:
    folder.mkdir(exist_ok=True)
    spec = spec_of(task or task_of(folder, "berlin", 60), folder, **{"num_steps": 20} | training)
    spec.training_folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps({"task": spec.task.model_dump(mode="json")}))
    (folder / "group.json").write_text(spec.model_dump_json())
    return spec.model_copy(update={"trains_baseline": has_baseline})


def run(spec: GroupSpec, *, share: float | None = 0.5, stops: Iterable[bool] = ()) -> list[Any]:
    """The events of a launch as the only member of a global model; without one if `share` is None."""
    events, answers = [], iter(stops)

    def join(model: nn.Module, **options: Any) -> Codistiller:
        table = None if share is None else GlobalModelConfig(wait_s=0.0, own_model_share=share)
        exchange = ScriptedExchange()
        made = make_codistiller(
            model,
            CodistillationConfig(),
            exchange=exchange,
            teachers=[{}],
            site="berlin",
            global_model=table,
            **options,
        )
        made.report, made.votes_to_stop = events.append, lambda: next(answers, is_stopped)
        return made

    is_stopped = bool(stops)
    training = Training(spec, torch.device("cpu"), None, join=join)
    training.run(lambda: finish_at_home(training))
    return events


def weights(folder: Path) -> bytes:
    return (folder / "model.safetensors").read_bytes()


def test_the_own_model_resumes_bit_for_bit_and_leaves_the_global_one_alone(tmp_path: Path) -> None:
    whole, cut, without = (site(tmp_path / name) for name in ("whole", "cut", "without"))
    compared = run(whole)[-1]
    assert is_training_record(to_record(compared)) and compared.losses["own"] < compared.losses["global"]
    run(without, share=0.0)
    assert not [*(tmp_path / "without").glob("own-model*"), *(tmp_path / "without").glob("recomm*")]
    assert weights(tmp_path / "whole/model") == weights(tmp_path / "without/model")

    assert not any(isinstance(event, ModelsCompared) for event in run(cut, stops=[False] * 4))
    assert not (tmp_path / "cut/own-model").exists()
    steps = [event.step for event in run(cut) if isinstance(event, OwnModelAdvanced)]
    assert steps == [*range(4, 11)]
    assert weights(tmp_path / "cut/own-model") == weights(tmp_path / "whole/own-model")
    assert find_recommended(tmp_path / "cut") == tmp_path / "cut/own-model"


def test_nothing_of_another_global_models_student_is_used(tmp_path: Path) -> None:
    run(site(tmp_path / "fresh", learning_rate=0.02, seed=1))
    folder = tmp_path / "again"
    run(site(folder, learning_rate=0.02))
    for step in (folder / "training").glob("step-*"):
        shutil.rmtree(step)
    run(again := site(folder, learning_rate=0.02, seed=1), stops=[True])
    assert not (folder / "own-model").exists()
    with pytest.raises(ConfigError, match="has no recommendation"):
        find_recommended(folder)
    run(again)
    assert weights(folder / "own-model") == weights(tmp_path / "fresh/own-model")
    (folder / "model/global-model.json").write_text('{"digest": "other"}')
    with pytest.raises(ConfigError, match="about another global model"):
        find_recommended(folder)


def test_an_own_model_without_a_recommendation_stays_as_long_as_its_global_model(tmp_path: Path) -> None:
    run(spec := site(tmp_path))
    before = weights(tmp_path / "own-model")
    (tmp_path / "recommendation.json").unlink()  # earlier releases wrote none
    run(spec, share=0.0)
    assert weights(tmp_path / "own-model") == before
    for step in (tmp_path / "training").glob("step-*"):
        shutil.rmtree(step)
    assert not (tmp_path / "earlier-results").exists()
    run(site(tmp_path, seed=1), share=0.0)
    assert (
        not (tmp_path / "own-model").exists() and weights(tmp_path / "earlier-results/1/own-model") == before
    )
    assert weights(tmp_path / "earlier-results/1/model") != weights(tmp_path / "model")


def test_a_stored_recommendation_is_followed(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("stored-recommendation.json"), tmp_path / "recommendation.json")
    stored = json.loads((tmp_path / "recommendation.json").read_text())
    for name in ("model", "own-model"):
        (tmp_path / name).mkdir()
    digest = stored.pop("global_model_digest")
    (tmp_path / "model/global-model.json").write_text(json.dumps({"digest": digest}))
    assert find_recommended(tmp_path) == tmp_path / "own-model"
    assert stored.keys() - {"version"} == {field.name for field in fields(ModelsCompared)}


def test_damaged_progress_is_made_again(tmp_path: Path) -> None:
    run(spec := site(tmp_path))
    before = weights(tmp_path / "own-model")
    (file,) = (tmp_path / "training/own-model").iterdir()
    file.write_bytes(file.read_bytes()[:100])
    run(spec)
    assert weights(tmp_path / "own-model") == before


def test_a_baseline_is_the_same_training_and_resumes_after_a_stop(tmp_path: Path) -> None:
    spec = site(tmp_path, has_baseline=True)
    stopped = run(spec, share=None, stops=[False] * 14)
    assert [event.step for event in stopped if isinstance(event, BaselineAdvanced)][-1] == 12
    events = run(spec, share=None)
    assert [event.step for event in events if isinstance(event, BaselineAdvanced)] == [0, 14, 16, 18]
    assert events[-1].differences == {"global-lone": [0, 0, 0]} and events[-1].place == "model"
    assert weights(tmp_path / "model") == weights(tmp_path / "baseline/model"), (
        "without peers, the run is alone too"
    )


def test_a_baseline_that_was_stopped_under_0_1_0_goes_on(tmp_path: Path) -> None:
    unpack(Path(__file__).with_name("stored-baseline-0.1.0.tar.xz"), tmp_path)
    spec = site(tmp_path, has_baseline=True, task={"name": "table", "classes": ["benign", "malignant"]})
    events = run(spec, share=None)
    assert [event.step for event in events if isinstance(event, BaselineAdvanced)] == [0, 14, 16, 18]
    assert events[-1].losses["lone"] == pytest.approx(events[-1].losses["global"], rel=1e-3)
    assert not (tmp_path / "baseline/training").exists()


def overfitting_site(tmp_path: Path, **training: Any) -> GroupSpec:
    tmp_path.mkdir(exist_ok=True)
    noise = torch.rand(240, 21, generator=torch.Generator().manual_seed(0)).tolist()
    lines = [",".join([*map(str, row[1:]), "ab"[row[0] < 0.5]]) + "\n" for row in noise]
    for name, part in (("train", lines[:40]), ("held", lines[40:])):
        (tmp_path / f"{name}.csv").write_text(",".join([*"abcdefghijklmnopqrst", "label\n"]) + "".join(part))
    task = {
        "name": "table",
        "classes": [*"ab"],
        "data": [f"{tmp_path}/train.csv"],
        "held_out": [f"{tmp_path}/held.csv"],
    }
    return site(tmp_path, has_baseline=True, task=task, num_steps=80, learning_rate=0.05, **training)


def test_a_baseline_is_kept_as_it_was_before_it_overfitted(tmp_path: Path) -> None:
    run(spec := overfitting_site(tmp_path), share=None, stops=[False] * 50)
    compared = run(spec, share=None)[-1]
    assert compared.losses["lone"] < 0.9 < compared.losses["global"]
    assert compared.recommended == "lone" and compared.differences["global-lone"][1] > 0
    assert find_recommended(tmp_path) == tmp_path / "baseline/model"


def test_a_regression_is_judged_by_its_squared_error_row_by_row(tmp_path: Path) -> None:
    task = {"name": "table", "label_column": "x", "data": [write_rows(tmp_path / "rows.csv", 300)]}
    compared = run(site(tmp_path, task=task), share=5.0)[-1]
    assert (compared.loss_name, compared.recommended) == ("squared error", "own")
    assert compared.differences["own-global"][2] < 0 and not compared.calibration
    assert compared.losses["own"] == pytest.approx(compared.metrics["own"]["rmse"] ** 2, rel=1e-4)
    assert compared.metrics["own"]["rmse"] < compared.metrics["global"]["rmse"]


def test_the_many_rows_of_a_few_patients_give_no_interval(tmp_path: Path) -> None:
    header, *lines = Path(write_rows(tmp_path / "rows.csv", 900)).read_text().splitlines()
    rows = [f"{header},patient", *(f"{line},p{index // 30}" for index, line in enumerate(lines))]
    (tmp_path / "rows.csv").write_text("\n".join(rows))
    task = {"name": "table", "classes": [*"abc"], "data": [f"{tmp_path}/rows.csv"], "group_column": "patient"}
    compared = run(site(tmp_path, task=task))[-1]
    assert compared.num_rows >= 90 and len(compared.differences["own-global"]) == 1


def test_in_a_loop_of_ones_own_the_teacher_holds_the_student_back_and_it_ends_half_way() -> None:
    def train(*, is_taught: bool) -> torch.Tensor:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
        model[2].weight = model[0].weight
        start, own = model[0].weight.detach().clone(), p2pcodistill.OwnModel(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
        for _ in range(40):
            inputs = torch.randn(16, 3)
            logits = model(inputs)
            optimizer.zero_grad()
            (
                functional.cross_entropy(logits, inputs.argmax(1)) + is_taught * own.loss(logits, inputs)
            ).backward()
            optimizer.step()
        tuned, statistics = model[0].weight.detach().clone(), model[1].running_mean.clone()
        own.finish()
        assert torch.allclose(model[0].weight, (start + tuned) / 2) and model[1].running_mean.equal(
            statistics
        )
        return (tuned - start).norm()

    assert train(is_taught=True) < 0.8 * train(is_taught=False)


@pytest.mark.parametrize("more", [0, 30])
def test_a_baseline_is_judged_on_the_validation_rows_of_today(tmp_path: Path, more: int) -> None:
    found = []
    for name in ("changed", "fresh"):
        spec = site(tmp_path / name, has_baseline=True)
        if name == "changed":
            run(spec)
        (held_out,) = spec.task.held_out
        write_rows(held_out, len(held_out.read_text().splitlines()) - 1 + more, "ab")
        found.append(run(spec)[-1])
    assert found[0].losses["lone"] == found[1].losses["lone"]
    assert found[0].differences["global-lone"] == found[1].differences["global-lone"]


def test_a_kill_while_the_best_baseline_is_saved_does_not_lose_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = overfitting_site(tmp_path / "whole")
    cut = overfitting_site(tmp_path / "cut", checkpoint_interval_steps=2)
    saves, save_model = [], baseline.save_model
    monkeypatch.setattr(
        baseline, "save_model", lambda *given, **keys: saves.append(1) or save_model(*given, **keys)
    )
    expected = run(whole, share=None)[-1].losses["lone"]

    def die_at_the_best(*given: Any, **keys: Any) -> bool:
        saves.pop()
        if not saves:
            raise KeyboardInterrupt
        return save_model(*given, **keys)

    monkeypatch.setattr(baseline, "save_model", die_at_the_best)
    with pytest.raises(KeyboardInterrupt):
        run(cut, share=None)
    monkeypatch.undo()
    assert run(cut, share=None)[-1].losses["lone"] == expected


def test_a_baseline_that_has_diverged_is_told_as_such(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(baseline, "measure", lambda *_: Measured(math.nan, {}))
    compared = run(site(tmp_path, has_baseline=True))[-1]
    assert math.isnan(compared.losses["lone"]) and compared.recommended == "own"
