"""The process that runs a command for `command.run_command`. Its request is on standard input."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from pathlib import Path

from p2pcodistill.cli.commands import run
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.core.models.garbage import collect_rarely
from p2pcodistill.errors import UserError
from p2pcodistill.own_model.recommendation import forget

_PATH_OPTIONS = ("file", "folder", "data", "test")
_AGAIN_S = 0.05


def _interrupt_once(*_: object) -> None:
    """Each thread of a dying parent may send a SIGTERM, and a second interrupt would cut the tidying short."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt


def _interrupt_again(lost: sys.UnraisableHookArgs) -> None:
    """Python drops an interrupt that meets a finalizer, which each import runs."""
    if lost.exc_type is KeyboardInterrupt:
        signal.signal(signal.SIGTERM, _interrupt_once)
        threading.Timer(_AGAIN_S, os.kill, (os.getpid(), signal.SIGTERM)).start()
    else:
        sys.__unraisablehook__(lost)


def main() -> int:
    """Run the command, tell the parent of any error, and return the exit status."""
    request = json.load(sys.stdin)
    sys.unraisablehook = _interrupt_again
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # the parent may have ignored it
        signal.signal(signal.SIGTERM, _interrupt_once)
        if os.getppid() != request["parent"]:  # it has died already
            raise KeyboardInterrupt
        die_with_parent(request["parent"], signal.SIGTERM)
        options = request["options"]
        for key in _PATH_OPTIONS:
            if value := options.get(key):
                options[key] = [*map(Path, value)] if isinstance(value, list) else Path(value)

        def reply(error: UserError) -> None:
            os.write(request["reply"], json.dumps([type(error).__name__, str(error)]).encode())

        if request["arguments"][0] != "node":  # as on the command line
            collect_rarely()
        return run(request["arguments"], options, reply)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:  # the parent does this too, unless it has died
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, signal.SIG_IGN)
        forget(*map(Path, request["rows"]))


if __name__ == "__main__":
    sys.exit(main())
