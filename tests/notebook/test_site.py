"""What a site's results say as an object, if a script has trained."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from helpers.wording import Naming

from p2pcodistill.core.runfolder import CONFIG_FILE, EVENTS_FILE
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import NodeStarted
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.errors import ConfigError
from p2pcodistill.notebook.site import SiteRun


def run_in(folder: Path, script: str | None = "train.py", *, has_global_model: bool = False) -> SiteRun:
    (folder / CONFIG_FILE).write_text(json.dumps({"name": "a", "task": {}, "group": {"script": script}}))
    with closing(EventLog(folder / EVENTS_FILE)) as log:
        log.write(NodeStarted("a", "run", "tcp://127.0.0.1:1", 1, [], 1, has_global_model=has_global_model))
        log.write(Evaluated(10, 0.5, 0.0))
    return SiteRun.load(folder)


@pytest.mark.parametrize(("which", "more"), [("global", ""), ("recommended", ""), ("lone", ", 'alone'")])
def test_the_model_of_a_script_is_left_to_load_weights(tmp_path: Path, which: Any, more: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        run_in(tmp_path).model(which)
    assert str(refusal.value) == Naming(f"load_weights(model, {str(tmp_path)!r}{more})")


def test_a_task_without_a_model_has_not_finished(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="let the run finish"):
        run_in(tmp_path, script=None).model()


@pytest.mark.parametrize("name", ["global", "final"])
def test_only_a_global_model_is_called_so(tmp_path: Path, name: str) -> None:
    assert [*run_in(tmp_path, has_global_model=name == "global").to_frame().index] == [name]
