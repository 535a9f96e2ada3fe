"""`gpu_sites`: what joining costs a site on a GPU, in time and in memory.

    python -m benchmarks gpu_sites [CASE ...]     # such as 124M-waiting or 1B-global; by default, those of `make gpu-check`

A case is a size (124M, 1B, or `tiny`, which also runs on a CPU) and a way: teachers that are `waiting`, one that is
`teaching` in every step, `average`, `global`, or a global model with the outer optimizer `orthogonal`. Two real nodes on
loopback begin a run of 20,000 steps with `--wait`. The first trains GPT-2's architecture with AdamW on PyTorch's source
code, and reads its loss in every tenth step. Its blocks and its loss are compiled, in bfloat16. A GPU without that type
trains in float16 and uncompiled, and one with little memory on fewer rows.

The figure is the time of whole intervals of 50 steps, from step 100 on, against that of the same steps before `join`.
So it leaves out compilation and the first keyframe. Memory is what the peak grows by: that of PyTorch's tensors on the GPU,
and on the host the resident memory of the node and its rank, read in every tenth step.

The second site stands in for one with a GPU of its own. It exchanges all of its weights, but only trains on one row in every
tenth step, and sleeps otherwise. It has no burn-in, which ends that of the first site. If it has to share the first site's
GPU, what it does there is part of the figure.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil
import torch

from benchmarks.figure import figure_line
from benchmarks.sites.typed_nodes import Nodes, typed_nodes, write_note
from p2pcodistill.core.telemetry.log import EventTail

SITES = ("berlin", "lagos")
FIRST_TIMED_STEP, MARK_STEPS = 100, 10
_START_S, _LIMIT_S = 300.0, 900.0


@dataclass(frozen=True, slots=True)
class Size:
    """A transformer, its batch, and the memory that both sites take together."""

    width: int
    num_layers: int
    num_words: int
    window_tokens: int
    num_rows: int
    learning_rate: float
    num_timed_steps: int
    fixed_bytes: float = 0.0
    row_bytes: float = 1.0
    host_bytes: float = 0.0

    def rows_within(self, free_bytes: float) -> int:
        """The rows of a batch that fit into this much of a GPU's memory."""
        return max(0, min(self.num_rows, int((free_bytes - self.fixed_bytes) / self.row_bytes)))


SIZES = {
    "tiny": Size(64, 1, 16_384, 8, 2, 3e-3, 100),
    "124M": Size(768, 12, 50_304, 1024, 32, 6e-4, 150, fixed_bytes=6.2e9, row_bytes=1.2e9, host_bytes=8e9),
    "1B": Size(2048, 20, 50_304, 2048, 8, 3e-4, 100, fixed_bytes=56e9, row_bytes=5e9, host_bytes=64e9),
}
_NO_BURN_IN = ("--set", "codistillation.burn_in_steps=0")
_USUAL_INTERVAL = ("--set", "codistillation.exchange_interval_steps=50")
"""The default. If it were not set, the first 200 steps would have shorter intervals than the rest of the run."""
WAYS: dict[str, tuple[str, ...]] = {
    "waiting": (),
    # The gate measures the teacher as always, but must not turn down the stand-in's poor model.
    "teaching": (
        *_NO_BURN_IN,
        "--set",
        "codistillation.weight=1.0",
        "--set",
        "codistillation.gate_margin=1000",
    ),
    "average": ("--average",),
    "global": ("--global-model",),
    "orthogonal": ("--outer-optimizer", "orthogonal"),
}
"""The flags of the nodes."""
CASES = [f"{size}-{way}" for size in SIZES for way in WAYS]
USUAL_CASES = (*(f"124M-{way}" for way in WAYS), "1B-waiting", "1B-teaching")


@dataclass(frozen=True, slots=True)
class Cost:
    """What the first site has measured. `time` is the ratio to training alone, and `tens` the same for each ten steps."""

    time: float
    step_ms: float
    gpu_gb: float
    gpu_gb_alone: float
    host_gb: float
    join_s: float
    exchanges: int
    taught_steps: int
    millions: float
    rows: int
    gpu: str
    precision: str
    tens: list[float]

    def line(self, case: str) -> dict[str, Any]:
        """The figure of the benchmark."""
        details = asdict(self)
        on = f"{self.gpu}, {self.precision}, {self.millions:g} million weights, {self.rows} rows"
        return figure_line("gpu_sites", details.pop("time"), "times alone", on=on, case=case, **details)


def lack_of(case: str) -> str:
    """Why this machine cannot measure the case; empty if it can."""
    if (name := case.partition("-")[0]) == "tiny":
        return ""
    if not torch.cuda.is_available():
        return "it needs a GPU"
    size = SIZES[name]
    if not size.rows_within(torch.cuda.mem_get_info(0)[0]):
        return f"it needs {(size.fixed_bytes + size.row_bytes) / 1e9:.1f} GB of free memory on the GPU"
    if size.host_bytes > psutil.virtual_memory().total:
        return f"it needs {size.host_bytes / 1e9:.0f} GB of memory on the host"
    return ""


def measure(cases: Sequence[str]) -> Iterator[tuple[str, Cost | RuntimeError]]:
    """Measure one case after the other. All scripts import their libraries at once, before anything is timed."""
    free_bytes = torch.cuda.mem_get_info(0)[0] if torch.cuda.is_available() else psutil.virtual_memory().total
    with contextlib.ExitStack() as all_cases:
        stacks = {case: all_cases.enter_context(contextlib.ExitStack()) for case in cases}
        launched = {case: stacks[case].enter_context(_launched(case, free_bytes)) for case in cases}
        for nodes in launched.values():
            with contextlib.suppress(RuntimeError):  # which its own turn raises again
                _await_files(nodes, [f"{site}.ready" for site in SITES], _START_S)
        for case, nodes in launched.items():
            with stacks[case]:
                try:
                    cost: Cost | RuntimeError = _cost_of(case, nodes)
                except RuntimeError as error:
                    cost = error
            yield case, cost


@contextlib.contextmanager
def _launched(case: str, free_bytes: float) -> Iterator[Nodes]:
    size, _, way = case.partition("-")
    flags = ["--wait", "600", "-m", "benchmarks.cost.gpu_sites_site", *_USUAL_INTERVAL, *WAYS[way]]
    arguments = ["--", size, str(SIZES[size].rows_within(free_bytes))]
    stand_in = [*flags, *_NO_BURN_IN] if way == "waiting" else flags
    flags_of = {SITES[0]: [*flags, *arguments], SITES[1]: [*stand_in, *arguments]}
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        typed_nodes(Path(folder), flags_of) as nodes,
    ):
        yield nodes


def _await_files(nodes: Nodes, names: Sequence[str], limit_s: float) -> None:
    nodes.await_that(lambda: all((nodes.folder / name).exists() for name in names), limit_s)


def _cost_of(case: str, nodes: Nodes) -> Cost:
    """Raises RuntimeError if a site fails, or if the timed steps were not of the case's way."""
    write_note(nodes.folder / "go", nodes.processes[SITES[0]].pid)
    _await_files(nodes, ["result"], _LIMIT_S)
    found = json.loads((nodes.folder / "result").read_text())
    size, _, way = case.partition("-")
    timed = range(FIRST_TIMED_STEP, FIRST_TIMED_STEP + SIZES[size].num_timed_steps)
    events = [*EventTail(nodes.folder / SITES[0] / "events.jsonl").read()]
    sent, taken = (
        {each["step"] for each in events if each["event"] == name and each["step"] in timed}
        for name in ("frame-published", "teacher-swapped")
    )
    ratio = statistics.fmean(found["tens"][FIRST_TIMED_STEP // MARK_STEPS :])
    cost = Cost(time=round(ratio, 3), exchanges=len(sent), **found)
    if not (sent and taken):
        raise RuntimeError(
            f"the timed steps have sent {len(sent)} checkpoints, and taken up {len(taken)}: {cost}"
        )
    if cost.taught_steps != {"teaching": len(timed), "waiting": 0}.get(way, cost.taught_steps):
        raise RuntimeError(
            f"the teacher has taught in {cost.taught_steps} of {len(timed)} timed steps: {cost}"
        )
    return cost


def main(arguments: Sequence[str]) -> int:
    """Print the figures. Returns 2 for a case that does not exist, and 1 if one has failed."""
    if unknown := [case for case in arguments if case not in CASES]:
        print(f"no case {unknown[0]!r}: choose from {', '.join(CASES)}", file=sys.stderr)
        return 2
    lacks, status = {case: lack_of(case) for case in arguments or USUAL_CASES}, 0
    for case in filter(lacks.get, lacks):
        print(json.dumps(figure_line("gpu_sites", None, "", on="nothing", case=case, why=lacks[case])))
    for case, cost in measure([case for case in lacks if not lacks[case]]):
        if isinstance(cost, Cost):
            print(json.dumps(cost.line(case)), flush=True)
        else:
            print(f"{case}: {cost}", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
