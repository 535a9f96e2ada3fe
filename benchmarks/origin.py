"""Where a measurement comes from: the commit that is checked out, and this machine's processor."""

from __future__ import annotations

import os
import platform
import subprocess
from pathlib import Path

ROOT = Path(__file__).parent.parent


def environment_of_children() -> dict[str, str]:
    """With it, a process in any folder imports this checkout, and all that this process finds by `PYTHONPATH`."""
    inherited = [Path(each).absolute() for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [ROOT, *inherited]))}


def current_commit(*also: str) -> str:
    """The commit that is checked out, with a remark if the package or a pathspec in `also` differs from it."""

    def git(*arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True)
        return done.stdout.strip()

    try:
        is_changed = bool(git("status", "--porcelain", "--", "p2pcodistill", *also))
        return git("rev-parse", "--short", "HEAD") + " with uncommitted changes" * is_changed
    except OSError, subprocess.CalledProcessError:
        return "none, outside a git checkout"


def processor() -> str:
    """The name of this machine's processor, as far as the system tells it."""
    described = Path("/proc/cpuinfo")
    for line in described.read_text().splitlines() if described.exists() else ():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()
