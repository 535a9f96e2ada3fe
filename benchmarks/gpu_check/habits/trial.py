"""Runs a habit at two real nodes and alone, and judges what has come of it."""

from __future__ import annotations

import json
import math
import os
import re
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.habits.catalogue import HABITS, Habit
from benchmarks.sites.typed_nodes import Nodes, started, typed_nodes
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.telemetry.log import EventTail

SITES, ALONE = ("berlin", "lagos"), "alone"
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
}
"""Many scripts run side by side, and none needs the network."""
_SCRIPT = ("-m", "benchmarks.gpu_check.habits.script")
_EARLY_TEACHERS = ("--set", "codistillation.burn_in_steps=40")
_FLAGS = {
    "taught": _EARLY_TEACHERS,
    "untaught": (),
    "cramped": _EARLY_TEACHERS,
    "average": ("--average",),
    "global": ("--global-model",),
}
_SLOW_PATH = re.compile(r".*(?:single contiguous chunk of memory|skipping cudagraphs|recompile_limit).*")
"""How PyTorch says that it has left a fast path."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Of one script. Losses are on the test rows: of an untrained model, of the trained one, and of the saved one."""

    first_loss: float
    loss: float
    saved_loss: float
    digest: str
    """Of the saved weights."""
    printed: str = ""
    num_taught_steps: int = 0
    num_means: int = 0
    num_arrivals: int = 0
    """Of the neighbour's checkpoints."""
    warnings: tuple[str, ...] = ()


def try_habit(name: str, limit_s: float) -> Iterator[Finding]:
    """Raises RuntimeError if a script fails, or outlasts the limit."""
    habit = HABITS[name]
    flags = ["--wait", "600", *_SCRIPT, "--set", "group.launch=plain", *_FLAGS[habit.way], *habit.flags]
    flags_of = {SITES[0]: [*flags, "--", name], SITES[1]: [*flags, *habit.second_flags, "--", name]}
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    variables = VARIABLES | {"CUDA_VISIBLE_DEVICES": first_gpu}  # a `Trainer` would take all
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary)
        (folder / ALONE).mkdir()
        with (
            typed_nodes(folder, flags_of, variables) as nodes,
            started([*_SCRIPT, name], folder / ALONE, folder / f"{ALONE}.log", variables) as alone,
        ):
            everybody = Nodes(folder, {ALONE: alone} | nodes.processes)
            everybody.await_end(limit_s)
        yield from judge(habit, *(_outcome_of(everybody, each) for each in (*SITES, ALONE)))


def _outcome_of(nodes: Nodes, name: str) -> Outcome:
    found = json.loads((nodes.folder / name / "outcome.json").read_text()) | {
        "printed": nodes.printed_by(name)
    }
    if name == ALONE:
        return Outcome(**found)
    log = nodes.folder / name / "events.jsonl"
    learning, events = read_state(log).learning, [*EventTail(log).read()]
    return Outcome(
        **found,
        num_taught_steps=sum(map(learning.num_taught_steps, learning.teachers.values())),
        num_means=sum(each["event"] == "weights-averaged" for each in events),
        num_arrivals=sum(each["event"] == "teacher-swapped" for each in events),
        warnings=tuple(each["why"] for each in events if each["event"] == "worker-warned"),
    )


def judge(habit: Habit, first: Outcome, second: Outcome, alone: Outcome) -> Iterator[Finding]:
    """The script `alone` has had the data and the seeds of the `first` site."""
    losses = {"untrained": first.first_loss, "alone": alone.saved_loss, "joined": first.saved_loss}
    is_sound = first.saved_loss <= min((1 + habit.max_rise) * alone.saved_loss, 0.9 * first.first_loss)
    expected = f"10% below untrained, and at most {habit.max_rise:.0%} above alone"
    yield Finding("test loss", losses, expected, is_sound)
    pairs = [[site.saved_loss, site.loss] for site in (first, second)]
    is_saved = all(math.isclose(*pair, rel_tol=0.01) for pair in pairs)
    yield Finding("losses of the saved and the trained model", pairs, "equal to 1%", is_saved)
    yield from _judge_way(habit, first, second, alone)
    slow = [] if _SLOW_PATH.search(alone.printed) else _SLOW_PATH.findall(first.printed + second.printed)
    yield Finding(
        "PyTorch's warnings of slow paths", slow[:2], "none, unless the script alone has some", not slow
    )
    if first.warnings:
        yield Finding("the site's warnings", first.warnings, "", None)


def _judge_way(habit: Habit, first: Outcome, second: Outcome, alone: Outcome) -> Iterator[Finding]:
    num_taught = first.num_taught_steps
    if habit.way == "average":
        yield Finding("means", first.num_means, "some", first.num_means > 0)
    elif habit.way == "cramped":
        is_told = any(re.search("no room|memory", warning) for warning in first.warnings)
        yield Finding(
            "steps taught", num_taught, "some, or a warning about memory", num_taught > 0 or is_told
        )
    elif habit.way == "taught":
        yield Finding("steps taught", num_taught, "some", num_taught > 0)
    else:
        yield Finding("checkpoints taken up", first.num_arrivals, "some", first.num_arrivals > 0)
        other, whose = (second, "the other site") if habit.way == "global" else (alone, "the script alone")
        is_same = first.digest == other.digest
        yield Finding(f"the saved weights are those of {whose}", is_same, "to the bit", is_same)
        if habit.way == "untaught":
            yield Finding("steps taught", num_taught, "none", not num_taught)
