"""Puts the guard into a mirrored script, and into the Python processes that it starts."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

GUARD_VARIABLE = "P2PCODISTILL_GUARD"
"""The arguments of `Run`, and the folder of any `snapshot`, as JSON."""


def _install() -> None:
    if GUARD_VARIABLE in os.environ:
        told = json.loads(os.environ[GUARD_VARIABLE])
        temporary, snapshot = told["temporary"], told.pop("snapshot")
        with contextlib.suppress(
            OSError
        ):  # `Originals` knows a fork by this, as /proc shows its template's variables
            os.open(temporary, os.O_RDONLY)
        run = import_module("p2pcodistill_guard.run").Run(**told)
        import_module("p2pcodistill_guard.hooks").Guard(run, snapshot and Path(snapshot)).install()
        programs = import_module("p2pcodistill_programs")
        if not programs.are_trusted():
            is_model = functools.partial(import_module("p2pcodistill_guard.writes").is_others_model, run)
            programs.confine(functools.cache(run.originals), is_model, run.caches, run.folder, temporary)
    others = [entry for entry in sys.path if Path(entry) != Path(__file__).parent]
    if (hidden := PathFinder.find_spec(__name__, others)) is not None and hidden.loader is not None:
        hidden.loader.exec_module(module_from_spec(hidden))


if __name__ == "sitecustomize":
    _install()
