"""The benchmark `price` counts what it says, on rows that the sites do not share, against a tuned baseline."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from benchmarks import kept_runs
from benchmarks.cost import price
from benchmarks.cost.price import Setting
from benchmarks.cost.price_site import PARTS, PriceSite
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.board import MemoryBoard

TEXT = {"": np.random.default_rng(0).integers(256, size=(3000, 65), dtype=np.uint8)}
LABELS = np.arange(3200) % 10
PHOTOS = {
    "": np.broadcast_to(25 * LABELS[:, None, None, None], (3200, 16, 16, 3)).astype(np.uint8),
    "_labels": LABELS,
}
JOB, SETTING = price.Job(100, (0.01, 0.02), (0.1, 0.3)), Setting(0.01, 0.1, 20)


@pytest.fixture(autouse=True)
def threads() -> Iterator[None]:
    num_threads = torch.get_num_threads()
    yield
    torch.set_num_threads(num_threads)


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> kept_runs.KeptRuns:
    monkeypatch.setattr(kept_runs, "FOLDER", tmp_path / "runs")
    return kept_runs.KeptRuns("price", "")


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Those made so far. With seed 0, a lone site validates best at 0.02, 0.3 and 1400 steps, and a mode at 0.01 and 0.3.

    Other seeds and the test loss favour other settings."""
    made: list[tuple[Any, ...]] = []

    def figures(setting: Setting, seed: int, best: Setting, work: float) -> dict[str, float]:
        distance = abs(setting.rate - best.rate) + abs(setting.decay - best.decay)
        distance += abs(setting.num_steps - best.num_steps) / 1000
        loss, thread_s = 4 - distance - work, setting.num_steps * work**2
        return {"val_loss": -distance if seed else distance, "loss": loss, "work": work, "thread_s": thread_s}

    def alone(rows: Any, job: price.Job, setting: Setting, seed: int, index: int) -> dict[str, float]:
        made.append((job.networks[index], setting, seed, index))
        return figures(setting, seed, Setting(0.02, 0.3, 1400), 1)

    def together(rows: Any, job: price.Job, setting: Setting, seed: int, mode: str) -> dict[str, Any]:
        made.append((mode, setting, seed, job.networks))
        work = 1.1 + setting.decay * (mode == "codistilled")
        return dict.fromkeys(job.sites, figures(setting, seed, Setting(0.01, 0.3, 1000), work))

    monkeypatch.setattr(price, "alone", alone)
    monkeypatch.setattr(price, "together", together)
    return made


def test_no_row_is_dealt_twice_and_too_few_are_refused(tmp_path: Path) -> None:
    price.deal(tmp_path, TEXT, JOB, SETTING, 0)
    rows = []
    for file in tmp_path.glob("*.npz"):
        with np.load(file) as stored:
            rows += [row.tobytes() for part in PARTS for row in stored[part]]
    assert len({*rows}) == len(rows) == 2 * (100 + 256 + 1000)
    with pytest.raises(UserError, match="3,000 rows"):
        price.deal(tmp_path, TEXT, replace(JOB, num_rows=1000), SETTING, 0)


def test_a_teacher_in_each_step_adds_a_third_to_the_work(tmp_path: Path) -> None:
    price.deal(tmp_path, TEXT, replace(JOB, num_rows=40), SETTING, 0)
    lone, site = (PriceSite(tmp_path / f"site{index}.json") for index in range(2))
    assert lone.train()["work"] == 1
    board, config = (
        MemoryBoard(),
        CodistillationConfig(burn_in_steps=0, weight=1.0, agreement_interval_steps=1),
    )
    teacher = Codistiller(lone.model, config, exchange=board.exchange("a", []), teachers=[])
    teacher.step()
    teacher.publish()
    student = Codistiller(site.model, config, exchange=board.exchange("b", ["a"]), teachers=[{"a": 1.0}])
    assert 1.25 < site.train(student)["work"] < 1.35  # the first steps have no teacher yet


@pytest.mark.usefixtures("runs")
def test_all_arms_search_one_grid_and_the_baseline_also_tries_more_steps(kept: kept_runs.KeptRuns) -> None:
    tried = price.Comparison(TEXT, JOB, kept).search()
    grid = [Setting(rate, decay, 1000) for rate in (0.01, 0.02) for decay in (0.1, 0.3)]
    assert [*tried.pop("baseline")] == [*grid, Setting(0.02, 0.3, 1400), Setting(0.02, 0.3, 2000)]
    assert {mode: [*losses] for mode, losses in tried.items()} == dict.fromkeys(price.MODES, grid)


@pytest.mark.usefixtures("runs")
def test_gains_are_against_the_baseline_that_validates_best_with_seed_0(
    kept: kept_runs.KeptRuns, capsys: pytest.CaptureFixture[str]
) -> None:
    price.report("job", price.Comparison(TEXT, JOB, kept), [1])
    lines = {line["case"]: line for line in map(json.loads, capsys.readouterr().out.splitlines())}
    baseline, averaged = lines["job-baseline seed 1"], lines["job-averaged seed 1"]
    assert [baseline[key] for key in ("rate", "decay", "num_steps", "value")] == [0.02, 0.3, 1400, 1.4]
    assert [averaged[key] for key in ("rate", "decay", "num_steps", "value")] == [0.01, 0.3, 1000, 1.1]
    assert averaged["gain"] == pytest.approx([1 - 2.9 / 3] * 2, abs=1e-4) and baseline["gain"] == [0, 0]
    assert averaged["time"] == [1.21, 1.21]
    assert len(lines["job-baseline"]["tried"]) == 6


def test_no_run_is_made_twice(kept: kept_runs.KeptRuns, runs: list[tuple[Any, ...]]) -> None:
    job = replace(JOB, networks=("cifar10", "cifar10"), modes=("codistilled",))
    for each in (job, job, replace(job, networks=("cifar10", "lenet"))):
        price.report("job", price.Comparison(PHOTOS, each, kept), [0, 1])
    num_lone_sites, num_pairs = 3, 2
    assert len({*runs}) == len(runs) == num_lone_sites * (4 + 2 + 1) + num_pairs * (4 + 1)


def test_a_run_that_has_diverged_is_not_chosen() -> None:
    assert price.best_of({Setting(1.0, 0.1, 20): np.nan, SETTING: 9.0}) == SETTING


def test_the_decay_reaches_the_optimizer(tmp_path: Path) -> None:
    norms = []
    for decay in (0.1, 10.0):
        (result, _) = price.deal(tmp_path, TEXT, JOB, Setting(0.01, decay, 2), 0)
        (site := PriceSite(result)).train()
        norms.append(sum(each.detach().norm() for each in site.model.parameters()))
    assert norms[1] < 0.95 * norms[0]


@pytest.mark.soak
def test_sites_on_photos_run_at_real_nodes(kept: kept_runs.KeptRuns) -> None:
    job = price.Job(100, (0.005,), (0.1,), ("cifar10", "cifar10"), num_steps=40)
    chosen = dict.fromkeys(("baseline", "averaged", "global"), *job.grid)
    found = dict(price.Comparison(PHOTOS, job, kept).measure(chosen, 0))
    baseline, averaged = found["baseline"], found["averaged"]
    assert min(averaged["work"]) > 1 and averaged["teachers"] == [0, 0] and min(averaged["exchanges"]) > 0
    assert max(averaged["loss"] + baseline["loss"]) < np.log(10)
    assert min(averaged["accuracy"] + baseline["accuracy"]) > 0.15
    assert found["global"]["loss"] != averaged["loss"] and min(found["global"]["exchanges"]) > 0
    assert baseline["work"] == [1, 1] and baseline["gain"] == [0, 0]


def test_a_site_joins_with_the_other_architecture_and_counts_its_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = price.deal(tmp_path, PHOTOS, replace(JOB, networks=("cifar10", "lenet")), SETTING, 0)
    site, other = map(PriceSite, results)
    monkeypatch.setattr("p2pcodistill.join", lambda *_, teacher_models, **__: teacher_models)
    ((name, teacher),) = site.join().items()
    assert name == "site1" and repr(teacher) == repr(other.model) != repr(site.model)
    site.validate(teacher.eval())
    assert site.train()["work"] == pytest.approx(1 + 500 / (3 * 32 * 20))


@pytest.mark.parametrize("words", [[], ["text", "photos"], ["txt"]])
def test_jobs_that_cannot_run_are_refused_before_any_data_are_read(words: list[str]) -> None:
    with pytest.raises(UserError, match="text, scarce, photos"):
        price.main(["missing", *words])
