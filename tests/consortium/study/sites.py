"""A study among the sites at the `desks`, and real nodes that follow it."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from consortium.conftest import Desks
from helpers.patience import Patience, exit_status
from helpers.ports import free_ports

from p2pcodistill.consortium.study.runs import StudyRun, read_study


def until(condition: Callable[[], object], root: Path, nodes: dict[str, subprocess.Popen]) -> None:
    patience = Patience()
    while not condition():
        are_alive = all(node.poll() is None for node in nodes.values())
        assert are_alive and not patience.is_over(), "\n".join(
            log.read_text() for log in root.rglob("node.log")
        )
        time.sleep(0.2)


class Sites:
    """Only berlin, the lead, can be reached. `own` has further flags of some sites."""

    def __init__(self, desks: Desks, declared: str, arguments: str, script: str = "", **own: str) -> None:
        self.desks, self.nodes = desks, {}
        common, own = f"--script train.py --arguments '{arguments}'", {"berlin": "", "tokyo": ""} | own
        for name in own:
            (desks.folder(name) / "train.py").write_text(script)
        desks.lead(f"{declared} {common} --address 127.0.0.1:{free_ports(1)[0]} {own.pop('berlin')}")
        desks.admit(*(desks.accept(name, f"{common} {flags}") for name, flags in own.items()))

    def submit(self, words: str) -> str:
        return self.desks.do("berlin", f"submit berlin.toml {words}").out

    def folder(self, name: str = "berlin") -> Path:
        return self.desks.folder(name) / f"runs/trial-{name}"

    def runs(self, name: str = "berlin") -> tuple[StudyRun, ...]:
        return read_study(self.folder(name)).runs

    def log(self, name: str) -> str:
        return (self.desks.folder(name) / "node.log").read_text()

    def start(self, *names: str) -> None:
        for name in names:
            command = [sys.executable, "-m", "p2pcodistill", "node", f"{name}.toml", "--follow"]
            with (self.desks.folder(name) / "node.log").open("ab") as log:
                self.nodes[name] = subprocess.Popen(
                    command, cwd=self.desks.folder(name), stdout=log, stderr=log
                )

    def until(self, condition: Callable[[], object]) -> None:
        until(condition, self.desks.root, self.nodes)

    def ended(self) -> list[str]:
        """The states of all runs, once the lead knows that they are over."""
        self.until(lambda: all(run.state in ("complete", "incomplete", "cancelled") for run in self.runs()))
        return [run.state for run in self.runs()]

    def stop(self, name: str) -> int:
        self.nodes[name].terminate()
        return exit_status(self.nodes.pop(name))

    def close(self) -> None:
        for name in [*self.nodes]:
            self.stop(name)
            print(self.log(name))  # pytest shows it if the test fails
