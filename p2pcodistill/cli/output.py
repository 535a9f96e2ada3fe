"""How commands write to the terminal."""

import os
import sys

from p2pcodistill.errors import escaped


def tell(text: str = "") -> None:
    """Write a line for the user, and keep standard output for what is to be passed on. Others' text stays text."""
    print(escaped(text), file=sys.stderr)


def drop_output() -> None:
    """Discard further output. Otherwise the interpreter would complain about the closed pipe at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
