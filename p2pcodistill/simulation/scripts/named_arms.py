"""The arms of a script that `simulate` knows by name: its default ones, and those of `--arms`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.cli.parsing import SUGGESTED_WAIT_S
from p2pcodistill.simulation.arms.kinds import LOCKSTEP_KEYS

PLAIN_GLOBAL_MODEL = "global-model"
DEFAULT_GLOBAL_MODEL = "global-orthogonal"
"""Its outer optimizer gains most in long runs, but can lose in short ones. The plain one then runs, too."""
NAMES = ("alone", "codistilled", "averaged", PLAIN_GLOBAL_MODEL, DEFAULT_GLOBAL_MODEL, *LOCKSTEP_KEYS)


def named_arm(name: str, codistillation: Mapping[str, Any]) -> dict[str, Any]:
    """The table of the arm with one of the `NAMES`. Its sites wait for each other as nodes do with `--wait`, unless the
    user's keys of `codistillation` say otherwise."""
    from p2pcodistill.core.config.codistillation import CHOSEN_PACE, USUAL_MIN_EXCHANGES  # late: for --help

    if name in ("codistilled", "averaged"):
        keys: dict[str, Any] = {"averaging_share": "auto"} if name == "averaged" else {}
        keys |= {} if "wait_s" in codistillation else {"wait_s": SUGGESTED_WAIT_S}
        return {"name": name, "kind": "codistilled", "codistillation": keys}
    if name not in (PLAIN_GLOBAL_MODEL, DEFAULT_GLOBAL_MODEL):
        return {"name": name, "kind": name}
    keys = {} if CHOSEN_PACE & codistillation.keys() else {"min_exchanges": USUAL_MIN_EXCHANGES}
    model: dict[str, Any] = {"outer_optimizer": "orthogonal"} if name == DEFAULT_GLOBAL_MODEL else {}
    if "wait_s" in codistillation:  # a global model has that key in its own table
        model["wait_s"], keys["wait_s"] = codistillation["wait_s"], 0
    return {"name": name, "kind": "global-model", "codistillation": keys, "global_model": model}
