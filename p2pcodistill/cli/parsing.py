"""What the modules that add commands to the parser have in common."""

import argparse
import contextlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.errors import ConfigError

Commands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"
"""What `add_subparsers` returns. Its type has no public name."""

AVERAGE = "codistillation.averaging_share=auto"
"""What `--average` stands for."""
SUGGESTED_WAIT_S = 600
"""The `codistillation.wait_s` of the runs with averaging that `new` and `simulate` set up."""


def add_set(
    parser: argparse._ActionsContainer,
    purpose: str = "override any key of the file, such as training.num_steps=500",
) -> None:
    """Add `--set` to a command, or to a group of its options. Its help begins with `purpose`."""
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        help=f"{purpose}; may be repeated",
    )


def positive(text: str) -> int:
    """Parse a positive integer. Raises ArgumentTypeError."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def seconds(text: str) -> float:
    """Parse a duration. Raises ArgumentTypeError."""
    with contextlib.suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds, such as 600")


def require_file_first(file: Path | None, *lists: Sequence[str | Path] | None) -> None:
    """Raise ConfigError if the FILE was taken for the last value of an option before it, or if a value is empty."""
    for values in filter(None, lists):
        if file is None and str(values[-1]).endswith(".toml"):
            raise ConfigError(
                f"put {values[-1]} before the options: it was taken for a value of the last one"
            )
        if "" in values:
            raise ConfigError("an option has an empty value: is a variable of your shell not set?")
