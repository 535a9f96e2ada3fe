"""The command `p2pcodistill`. `commands` parses the arguments; the other modules carry out a command or a check."""

from p2pcodistill.cli.commands import main

__all__ = ["main"]
