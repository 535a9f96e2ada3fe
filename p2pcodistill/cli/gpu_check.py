"""The command `gpu-check`: runs `benchmarks.gpu_check`, which comes with the package."""

from __future__ import annotations

import argparse
import importlib
import sys

from p2pcodistill.cli.examples import SHIPPED_FILES
from p2pcodistill.cli.parsing import Commands


def add_gpu_check(commands: Commands) -> None:
    """Add this command to those of the command line."""
    gpu_check = commands.add_parser(
        "gpu-check",
        description="Test that training with other sites works on this machine's GPUs, and measure its overhead. Each "
        "result is printed as one line of JSON. The exit status is 1 if a check fails.",
        add_help=False,
        prefix_chars="\0",  # no word is an option here: the checks have their own parser, which needs PyTorch
    )
    gpu_check.add_argument(
        "passed_on",
        metavar="ARGUMENT",
        nargs="*",
        help="the checks or groups of checks to run (default: all); --tiny runs some on the CPU, and --help lists "
        "the other options",
    )
    gpu_check.set_defaults(call=_gpu_check)


def _gpu_check(options: argparse.Namespace) -> int:
    # First, since the user may have a module of this name, too. In a clone, the link leads to its own benchmarks.
    sys.path.insert(0, str((SHIPPED_FILES / "benchmarks").resolve().parent))
    checks = importlib.import_module("benchmarks.gpu_check.__main__")
    status: int = checks.main(options.passed_on, command="p2pcodistill gpu-check")
    return status
