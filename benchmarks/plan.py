"""The commands that measure RESULTS.md, which plan.toml lists, and whether this machine has what they need."""

from __future__ import annotations

import hashlib
import os
import re
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.origin import ROOT
from p2pcodistill.cli.node_ranks import has_gpu_driver

PLAN: dict[str, Any] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
_DATA = re.compile(r"\{(\w+)\}")


@dataclass(frozen=True)
class Part:
    """One `command` of the plan, with the paths of its data among the `arguments`. `lack` says why it cannot run."""

    command: str
    minutes: float
    arguments: list[str]
    lack: str

    @property
    def name(self) -> str:
        """Of its benchmark."""
        return self.command.split()[0]

    @property
    def key(self) -> str:
        """A name for a file, which no other part has."""
        return f"{self.name}-{hashlib.sha256(self.command.encode()).hexdigest()[:8]}"


def parts(folder: Path | None) -> list[Part]:
    """All parts in their order, with the data in `folder`."""
    return [_part(folder, **listed) for listed in PLAN["parts"]]


def _part(
    folder: Path | None,
    command: str,
    minutes: float,
    reads: Iterable[str] = (),
    needs: str = "",
    memory_gb: float = 0,
) -> Part:
    patterns = {name: PLAN["data"][name] for name in (*_DATA.findall(command), *reads)}
    found = {
        name: min(folder.glob(each), default=None) if folder else None for name, each in patterns.items()
    }
    lack = ""
    if missing := [patterns[name] for name, path in found.items() if path is None]:
        lack = f"{folder} has no {missing[0]}" if folder else "they need the data of --data FOLDER"
    elif needs == "peers" and not (ROOT / ".venv-peers/.ready").exists():
        lack = "they need Flower, torchft or hivemind, which `make results` installs"
    elif needs == "root" and os.geteuid():
        lack = "they need root, for network namespaces"
    elif needs == "gpu" and not has_gpu_driver():
        lack = "they need a GPU"
    elif memory_gb * 1e9 > psutil.virtual_memory().total:
        lack = f"they need {memory_gb:g} GB of memory"
    arguments = [str(folder) if word == "FOLDER" else word.format(**found) for word in command.split()[1:]]
    return Part(command, minutes, arguments, lack)


def duration_of(due: Iterable[Part]) -> str:
    """In words."""
    minutes = sum(part.minutes for part in due)
    return f"about {minutes / 60:.1f} hours" if minutes >= 90 else f"about {minutes:.0f} minutes"
