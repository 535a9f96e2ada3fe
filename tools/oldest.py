"""Prints the constraints of `make test-oldest`: those of constraints.txt, but with the lower bound of each dependency."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
STAYS_PINNED = ("safetensors", "torch")
"""The tests' transformers needs a newer safetensors than the package does, and torchtitan 0.4.0 a newer torch."""
FOLLOWS = ("pydantic_core",)
"""Each release of pydantic names its own."""


def _name_of(requirement: str) -> str:
    return re.split("[>=]=", requirement)[0].lower().replace("-", "_")


def oldest_constraints() -> list[str]:
    """A line for each package."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pinned = {_name_of(line): line for line in lines if not line.startswith(("#", *FOLLOWS))}
    lowest = {_name_of(each): each.replace(">=", "==") for each in project["dependencies"]}
    return [*(pinned | lowest | {name: pinned[name] for name in STAYS_PINNED}).values()]


if __name__ == "__main__":
    print(*oldest_constraints(), sep="\n")
