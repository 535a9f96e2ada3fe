"""Types the commands of a tutorial as they are printed there, with real nodes."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import shlex
import subprocess
import sys
import time
from pathlib import Path

from helpers.patience import Patience, exit_status
from helpers.ports import free_ports

from p2pcodistill.assembly.state import read_state
from p2pcodistill.cli.commands import main
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.state.ending import cautions_of


def script_warnings(run_folder: Path) -> list[str]:
    """What a finished site was told to change in its training. What a busy machine causes is left out."""
    state = read_state(run_folder / "events.jsonl")
    assert state.has_finished
    of_timing = re.compile("far ahead of its neighbours|is too slow for|only had time for")
    return [told for told in (*state.warnings, *cautions_of(state)) if not of_timing.search(told)]


class Reader:
    """Follows a page in `root`. Nodes get a process each, and their output goes to `node.log` in their folder."""

    def __init__(self, page: str, root: Path, *, run: str, lead: str) -> None:
        """Runs the first Python of the `page`, which makes the sites' data. The site `lead` begins the `run`."""
        self.root, self._page, self._run, self._lead = root, page, run, lead
        self.python = re.findall(r"(?ms)^```python\n(.*?)^```$", page)
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._ports = dict(zip(("5601", "5602"), free_ports(2), strict=True))
        (root / "prepare.py").write_text(self.python[0])
        with contextlib.chdir(root):
            runpy.run_path("prepare.py")

    def commands(self, heading: str) -> list[tuple[str, str]]:
        """The commands under this heading, each with its folder."""
        section = self._page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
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
        return self.root / site / (self._run if site == self._lead else "") / f"runs/{self._run}-{site}"

    def events(self, site: str, kind: str) -> list[dict]:
        records = EventTail(self.run_folder(site) / "events.jsonl").read()
        return [record for record in records if record["event"] == kind]

    def until(self, site: str, kind: str, **least: int) -> None:
        patience = Patience()
        while not any(all(event[key] >= least[key] for key in least) for event in self.events(site, kind)):
            assert not patience.is_over(), (self.root / site / "node.log").read_text()
            time.sleep(0.2)

    def common_model(self, *sites: str) -> dict[str, int]:
        """Wait until these have ended with one model. Returns the steps that each member has contributed to it."""
        for site in sites:
            assert exit_status(self.nodes[site]) == 0, (self.root / site / "node.log").read_text()
        assert len({(self.run_folder(site) / "model/model.safetensors").read_bytes() for site in sites}) == 1
        return dict(self.events(sites[0], "global-model-finished")[-1]["steps"])

    def close(self) -> None:
        for node in self.nodes.values():
            node.terminate()
            exit_status(node)
