"""An interrupted `codec_quality` goes on with the runs that it has kept."""

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import quality_jobs
from benchmarks.quality_jobs import TrainJob
from benchmarks.training import EXACT, Run, SiteResult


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
    ]
    runs = [first, *(replace(first, **change) for change in changes)]
    with pytest.raises(KeyboardInterrupt):
        TrainJob(first, tmp_path)()
    for run in runs + runs:
        assert TrainJob(run, tmp_path)() == results
    assert trained == [first, *runs]
