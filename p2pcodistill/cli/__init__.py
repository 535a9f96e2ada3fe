"""The command `p2pcodistill`. `commands` has its entry point, and each command is in the module of its name."""

from p2pcodistill.cli.commands import main

__all__ = ["main"]
