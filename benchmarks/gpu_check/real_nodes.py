"""The checks of whole jobs at real nodes: the README's command, and a model that travels in fragments."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.habits.trial import VARIABLES
from benchmarks.large_models import rehearsal
from benchmarks.origin import ROOT
from benchmarks.sites.typed_nodes import typed_nodes
from p2pcodistill.core.telemetry.log import EventTail

README_SITES = ("berlin", "lagos", "lima")


def readme_flags(num_ranks: int) -> list[str]:
    """Those of the README's command, apart from names and addresses."""
    program = ["--script", str(ROOT / "examples/ddp.py"), "--ranks", str(num_ranks)]
    return [*program, "--wait", "600", "--topology", "ring", "--", "--lr", "3e-3"]


def readme(num_gpus: int, limit_s: float) -> Iterator[Finding]:
    """Three nodes run `examples/ddp.py`, with two ranks each if there are two GPUs."""
    flags = readme_flags(2 if num_gpus > 1 else 1)
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        typed_nodes(Path(folder), dict.fromkeys(README_SITES, flags), VARIABLES) as nodes,
    ):
        nodes.await_end(limit_s)
        for site in README_SITES:
            events = [*EventTail(nodes.folder / site / "events.jsonl").read()]
            (device,) = {each["device"] for each in events if each["event"] == "training-started"}
            expected = "cuda" if num_gpus else "cpu"
            yield Finding(f"{site}: device", device, expected, device.startswith(expected))
            teachers = sorted({each["teacher"] for each in events if each["event"] == "teacher-swapped"})
            yield Finding(f"{site}: teachers", teachers, "both other sites", len(teachers) == 2)
            accuracy = float(re.findall(r"test accuracy: ([\d.]+)", nodes.printed_by(site))[-1])
            yield Finding(f"{site}: test accuracy", accuracy, "above 0.9", accuracy > 0.9)
            warnings = [each["why"] for each in events if each["event"] == "worker-warned"]
            yield Finding(f"{site}: warnings", warnings, "none", not warnings)


def rehearse(num_gpus: int, limit_s: float) -> Iterator[Finding]:
    """The benchmark `rehearsal`, which raises if a site leaves out a mean or a test, or if its two ranks differ."""
    costs = rehearsal.measure(100_000_000 if num_gpus else 60_000, num_gpus, limit_s=limit_s)
    for site, cost in costs.items():
        name = "two DDP ranks" if rehearsal.NUM_RANKS[site] > 1 else "one rank"
        memory = cost.peaks | {"estimate": cost.estimate}
        yield Finding(f"{name}: bytes a weight on the host, without pinned memory", memory, "", None)
