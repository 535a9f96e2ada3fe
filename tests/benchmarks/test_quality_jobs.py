"""`codec_quality` can be interrupted, and goes on with the runs that it has kept."""

import os
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from benchmarks.traffic import quality_jobs
from benchmarks.traffic.quality_jobs import TrainJob, run_jobs
from benchmarks.traffic.training import EXACT, Run, SiteResult
from p2pcodistill.assembly.config import FramesConfig


def test_only_a_finished_run_of_the_same_kind_is_not_trained_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained: list[Run] = []
    results = {"berlin": SiteResult({50: 2.5, 100: 2.125}, [700, 30], 800)}

    def train(run: Run, *_: object) -> dict[str, SiteResult]:
        trained.append(run)
        if len(trained) == 1:
            raise KeyboardInterrupt
        return results

    monkeypatch.setattr(quality_jobs, "train", train)
    first = Run("language-model", "cosine", 0, 100, EXACT)
    changes = [
        {"model": "letters"},
        {"schedule": "constant"},
        {"seed": 1},
        {"num_steps": 50},
        {"frames": None},
        {"frames": FramesConfig(delta="adaptive")},
    ]
    runs = [first, *(replace(first, **change) for change in changes)]
    with pytest.raises(KeyboardInterrupt):
        TrainJob(first, tmp_path)()
    for run in runs + runs:
        assert TrainJob(run, tmp_path)() == results
    assert trained == [first, *runs]


def test_a_job_that_fails_ends_the_others(tmp_path: Path) -> None:
    waiting = [partial(time.sleep, 20)] * (os.cpu_count() or 1)
    jobs = [partial(int, "no number"), *waiting, (tmp_path / "last").touch]
    with pytest.raises(ValueError, match="no number"):
        run_jobs(list(enumerate(jobs)), "done")
    assert not (tmp_path / "last").exists()
