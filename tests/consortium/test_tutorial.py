"""The commands of the tutorial, as they are printed there, with real nodes."""

from __future__ import annotations

import contextlib
import csv
import io
import re
import runpy
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from patience import GENEROUS_S
from ports import free_ports

from p2pcodistill.cli.commands import main
from p2pcodistill.telemetry.log import EventTail

PAGE = (Path(__file__).parents[2] / "docs/tutorials/consortium.md").read_text()


class Reader:
    """Follows the page in `root`. Nodes get a process each, and their output goes to `node.log` in their folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._ports = dict(zip(("5601", "5602"), free_ports(2), strict=True))
        (root / "hospitals.py").write_text(re.findall(r"(?ms)^```python\n(.*?)^```$", PAGE)[0])
        with contextlib.chdir(root):
            runpy.run_path("hospitals.py")

    def commands(self, heading: str) -> list[tuple[str, str]]:
        """Those under this heading, each with its folder."""
        section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        section = re.sub(r"(?<=127.0.0.1:)\d+", lambda port: str(self._ports[port[0]]), section)
        blocks = re.findall(r"(?ms)^```sh\n# in (\w+)\n(.*?)^```$", section.replace("\\\n", ""))
        assert blocks, heading
        return [(site, line) for site, block in blocks for line in block.splitlines()]

    def follow(self, *headings: str) -> int:
        """Type the commands under these headings, and return their number."""
        commands = [command for heading in headings for command in self.commands(heading)]
        for site, line in commands:
            self.type(site, line)
        return len(commands)

    def type(self, site: str, line: str) -> None:
        command, _, redirected = line.partition(" > ")
        arguments, folder = shlex.split(command)[1:], self.root / site
        if arguments[0] == "node":
            with (folder / "node.log").open("ab") as log:
                command_line = [sys.executable, "-m", "p2pcodistill", *arguments]
                self.nodes[site] = subprocess.Popen(command_line, cwd=folder, stdout=log, stderr=log)
            return
        with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()) as out:
            assert main(arguments) == 0, line
        print(out.getvalue())  # pytest shows it if the test fails
        if redirected:
            (folder / redirected).write_text(out.getvalue())

    def run_folder(self, site: str) -> Path:
        return self.root / site / ("trial" if site == "berlin" else "") / f"runs/trial-{site}"

    def events(self, site: str, kind: str) -> list[dict]:
        records = EventTail(self.run_folder(site) / "events.jsonl").read()
        return [record for record in records if record["event"] == kind]

    def until(self, site: str, kind: str, **least: int) -> None:
        deadline_s = time.monotonic() + GENEROUS_S
        while not any(all(event[key] >= least[key] for key in least) for event in self.events(site, kind)):
            assert time.monotonic() < deadline_s, (self.root / site / "node.log").read_text()
            time.sleep(0.2)

    def common_model(self, *sites: str) -> dict[str, int]:
        """Wait until these have ended with one model. Returns the steps that each member has contributed to it."""
        for site in sites:
            assert self.nodes[site].wait(2 * GENEROUS_S) == 0, (self.root / site / "node.log").read_text()
        assert len({(self.run_folder(site) / "model/model.safetensors").read_bytes() for site in sites}) == 1
        return dict(self.events(sites[0], "global-model-finished")[-1]["steps"])


@pytest.fixture
def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    monkeypatch.setattr(
        "p2pcodistill.services.member_lists.DELIVERY_TIMEOUT_S", 0.1
    )  # if no node runs, nobody can answer
    reader = Reader(tmp_path)
    yield reader
    for node in reader.nodes.values():
        node.terminate()
        node.wait(GENEROUS_S)


SETTING_UP = ("Berlin begins the run", "Tokyo and Lima accept", "Berlin admits them", "Train")


@pytest.mark.timeout(4 * GENEROUS_S)
@pytest.mark.parametrize("with_fourth", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_from_an_empty_folder_to_a_prediction(
    reader: Reader, with_fourth: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert reader.follow(*SETTING_UP) == 7
    assert reader.common_model("berlin", "tokyo", "lima").keys() == {"berlin", "tokyo", "lima"}
    for site in reader.nodes:
        for file in ("model/forest.png", "model/coefficients.csv", "own-model/model.safetensors"):
            assert (reader.run_folder(site) / file).is_file()
    for row in (reader.run_folder("tokyo") / "table1.csv").read_text().splitlines():
        assert not row.startswith(("rows", "mean radius")) or f"| {row.replace(',', ' | ')}".rstrip() in PAGE

    capsys.readouterr()
    reader.follow("See all sites")
    seen = capsys.readouterr().out
    assert seen.count(": finished\n") == 3 and seen.count("  gain  ") == 3
    assert "Ended with the same global model" in seen

    reader.follow("Evaluate and predict")
    with (reader.root / "tokyo/predictions.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    assert (
        len(rows) == 100 and sum(row["prediction"] == row["diagnosis"] for row in rows) >= 85
    )  # 60 by always saying benign

    if with_fourth:
        reader.follow("A fourth hospital joins")
        assert reader.common_model(*reader.nodes).keys() == reader.nodes.keys()
        assert "rows,n,469," in (reader.run_folder("oslo") / "table1.csv").read_text()


@pytest.mark.soak
@pytest.mark.timeout(6 * GENEROUS_S)
def test_a_site_that_is_admitted_half_way_needs_no_lead(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STEP_PAUSE_S", "0.04")
    patience = "--set global_model.wait_s=60 --set linger_s=15"  # for the lead, which never comes back
    ((lead, new),) = reader.commands(SETTING_UP[0])
    reader.type(lead, f"{new} --set task.hidden_sizes=[8] --steps 500")  # a regression would be over at once
    reader.follow(*SETTING_UP[1:-1])
    for site, line in reader.commands("Train"):
        reader.type(site, f"{line} {patience}")
    reader.until("tokyo", "step-measured", step=250)

    accept, admit, (site, node), *_ = reader.commands("A fourth hospital joins")
    reader.type(*accept)
    reader.type(*admit)
    reader.until("tokyo", "members-changed", number=3)
    reader.nodes["berlin"].terminate()
    reader.nodes["berlin"].wait(GENEROUS_S)
    reader.type(site, f"{node} {patience}")

    steps = reader.common_model("oslo", "tokyo", "lima")
    assert 0 < steps.pop("berlin") < 500 and steps == dict.fromkeys(("tokyo", "lima", "oslo"), 500)
    assert [event["start_step"] >= 250 for event in reader.events("tokyo", "training-started")] == [
        False,
        True,
    ]
    assert "berlin" not in {event["peer"] for event in reader.events("oslo", "peer-connected")}
