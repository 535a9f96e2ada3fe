"""A healthy run of each TOML file in examples/ gives no warning. A new file is run without being listed."""

import tomllib
from pathlib import Path

import pytest
import tomli_w

from p2pcodistill.assembly.state import read_state
from p2pcodistill.cli import main
from p2pcodistill.report.site_result import site_warnings

FILES = sorted((Path(__file__).parents[2] / "examples").glob("*.toml"))


def imagenet_on_digits(file: Path, folder: Path) -> Path:
    """That is a site's file for a GPU. This scenario has its recipe, with a narrow model and a short schedule."""
    table = tomllib.loads(file.read_text())
    task = {key: table["task"][key] for key in ("name", "model", "flip")}
    task |= {"width": 4, "max_held_out_examples": 100}
    training = table["training"] | {"num_steps": 40, "warmup_steps": 4, "learning_rate_drops": [[30, 0.1]]}
    scenario = {"name": "imagenet", "num_sites": 2, "task": task, "training": training | {"batch_size": 8}}
    scenario |= {"codistillation": {"burn_in_steps": 10, "exchange_interval_steps": 10, "wait_s": 600.0}}
    scenario |= {"arms": [{"name": "codistilled", "kind": "codistilled"}]}
    (small := folder / file.name).write_text(tomli_w.dumps(scenario))
    return small


@pytest.mark.in_ci("imagenet", "chats")
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_both_sites_end_without_a_warning(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = imagenet_on_digits(file, tmp_path) if file.stem == "imagenet" else file
    assert main(["simulate", str(scenario), "--runs", str(tmp_path / "runs")]) == 0
    states = [*map(read_state, tmp_path.glob("runs/latest/*/*/events.jsonl"))]
    assert [(state.has_finished, site_warnings(state)) for state in states] == [(True, [])] * 2
    assert "warning" not in "".join(capsys.readouterr()).replace(str(tmp_path), "").lower()
