"""The tutorial on codistillation, typed into a shell as it is printed, with real nodes."""

from __future__ import annotations

import contextlib
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports
from helpers.tutorials import script_warnings

from p2pcodistill.core.telemetry.log import EventTail

PAGE = (Path(__file__).parents[2] / "docs/tutorials/codistillation.md").read_text()


def blocks(heading: str, language: str) -> list[str]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    found = re.findall(rf"(?ms)^```{language}\n(.*?)^```$", section)
    assert found, heading
    return found


def type_side_by_side(commands: list[str], folder: Path) -> None:
    """Each block of commands gets a shell of its own, as it would get a terminal."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    with contextlib.ExitStack() as stack:
        shells = [
            stack.enter_context(subprocess.Popen(["bash", "-ec", block], cwd=folder, env=environment))
            for block in commands
        ]
        for shell in shells:
            stack.callback(shell.terminate)
        assert [shell.wait(4 * GENEROUS_S) for shell in shells] == [0] * len(shells)


def events(run_folder: Path, kind: str) -> list[dict]:
    return [record for record in EventTail(run_folder / "events.jsonl").read() if record["event"] == kind]


@pytest.mark.soak
@pytest.mark.timeout(8 * GENEROUS_S)
def test_the_site_in_the_middle_learns_from_both_neighbours_and_beats_itself_alone(tmp_path: Path) -> None:
    (tmp_path / "texts.py").write_text(blocks("Make the texts", "python")[0])
    with contextlib.chdir(tmp_path):
        runpy.run_path("texts.py")
    (tmp_path / "settings.toml").write_text(blocks("Agree on the settings", "toml")[0])
    ports = dict(zip(("5601", "5602", "5603"), map(str, free_ports(3)), strict=True))

    for heading in ("Choose who teaches whom", "Make the keys", "Train", "Did it help?"):
        commands = [re.sub(r"560\d", lambda port: ports[port[0]], block) for block in blocks(heading, "sh")]
        type_side_by_side(commands, tmp_path)

    runs = tmp_path / "runs"
    for site, teachers in (("berlin", {"lima"}), ("lima", {"berlin", "tokyo"}), ("tokyo", {"lima"})):
        assert {swap["teacher"] for swap in events(runs / f"trial-{site}", "teacher-swapped")} == teachers
        assert script_warnings(runs / f"trial-{site}") == []
    together, alone = (events(runs / name, "evaluated")[-1]["val_loss"] for name in ("trial-lima", "alone"))
    assert together < alone - 0.02
