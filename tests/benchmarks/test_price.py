"""The benchmark `price` counts what it says, on rows that the sites do not share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks.cost import price
from benchmarks.cost.price_site import PARTS, PriceSite
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.board import MemoryBoard

TEXT = {"": np.random.default_rng(0).integers(256, size=(3000, 65), dtype=np.uint8)}


@pytest.fixture(autouse=True)
def threads() -> Iterator[None]:
    num_threads = torch.get_num_threads()
    yield
    torch.set_num_threads(num_threads)


def test_no_row_is_dealt_twice_and_too_few_are_refused(tmp_path: Path) -> None:
    price.deal(tmp_path, TEXT, price.Job(100, 0.01), 0)
    rows = []
    for file in tmp_path.glob("*.npz"):
        with np.load(file) as stored:
            rows += [row.tobytes() for part in PARTS for row in stored[part]]
    assert len({*rows}) == len(rows) == 2 * (100 + 256 + 1000)
    with pytest.raises(UserError, match="3,000 rows"):
        price.deal(tmp_path, TEXT, price.Job(1000, 0.01), 0)


def test_a_teacher_in_each_step_adds_a_third_to_the_work(tmp_path: Path) -> None:
    price.deal(tmp_path, TEXT, price.Job(40, 0.01, num_steps=20), 0)
    lone, site = (PriceSite(tmp_path / f"site{index}.json") for index in range(2))
    assert (lone_passes := lone.train()["passes"]) == 3 * 20 * 16
    board, config = (
        MemoryBoard(),
        CodistillationConfig(burn_in_steps=0, weight=1.0, agreement_interval_steps=1),
    )
    teacher = Codistiller(lone.model, config, exchange=board.exchange("a", []), teachers=[])
    teacher.step()
    teacher.publish()
    student = Codistiller(site.model, config, exchange=board.exchange("b", ["a"]), teachers=[{"a": 1.0}])
    assert 1.25 < site.train(student)["passes"] / lone_passes < 1.35  # the first steps have no teacher yet


def test_each_arm_keeps_the_decay_that_validates_best_with_the_first_seed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def train(rows: object, job: price.Job, seed: int, way: str = "") -> price.Sites:
        val_loss = abs(job.decay - (0.3 if way else 0.9) * (1 - seed))
        return [{"val_loss": val_loss, "loss": 1 + job.decay, "passes": 1, "thread_s": 1}]

    monkeypatch.setattr(price, "alone", train)
    monkeypatch.setattr(price, "together", train)
    job, chosen = price.Job(100, 0.01, ways=("averaged",), other_decays=(0.3, 0.9)), {}
    for seed in (0, 1):
        found = dict(price.measure(TEXT, job, seed, chosen))
        assert [each["decay"] for each in found.values()] == [0.9, 0.3, 0.9]
        assert found["averaged"]["gain"] == pytest.approx([1 - 1.3 / 1.9], abs=1e-4)
        assert all(len(each["tried"]) == (1 if seed else 3) for each in found.values())


def test_the_decay_reaches_the_optimizer(tmp_path: Path) -> None:
    norms = []
    for decay in (0.1, 10.0):
        (result, _) = price.deal(tmp_path, TEXT, price.Job(40, 0.01, num_steps=2, decay=decay), 0)
        (site := PriceSite(result)).train()
        norms.append(sum(each.detach().norm() for each in site.model.parameters()))
    assert norms[1] < 0.95 * norms[0]


def test_sites_on_photos_run_at_real_nodes() -> None:
    labels = np.arange(3200) % 10
    rows = {
        "": np.broadcast_to(25 * labels[:, None, None, None], (3200, 16, 16, 3)).astype(np.uint8),
        "_labels": labels,
    }
    job = price.Job(100, 0.005, is_text=False, num_steps=40, ways=("averaged", "global"))
    found = dict(price.measure(rows, job, 0, {}))
    averaged = found["averaged"]
    assert min(averaged["work"]) > 1 and averaged["teachers"] == [0, 0] and min(averaged["exchanges"]) > 0
    assert max(averaged["loss"] + found["alone"]["loss"]) < np.log(10)
    assert found["global"]["loss"] != averaged["loss"] and min(found["global"]["exchanges"]) > 0
    assert found["alone"]["work"] == [1, 1] and found["alone"]["gain"] == [0, 0]
    dearest = max(np.mean(found[way]["work"]) for way in job.ways)
    assert found["longer"]["work"] == pytest.approx([dearest] * 2, abs=0.5 / job.num_steps + 1e-4)


@pytest.mark.parametrize("words", [[], ["text", "photos"], ["txt"]])
def test_jobs_that_cannot_run_are_refused_before_any_data_are_read(words: list[str]) -> None:
    with pytest.raises(UserError, match="text, scarce, photos"):
        price.main(["missing", *words])
