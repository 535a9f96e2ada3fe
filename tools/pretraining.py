"""The table and the picture of the benchmark `versus_torchft`, which `benchmark_tables.py` writes from its summary."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.summary import Run

PICTURE = Path(__file__).parent.parent / "docs/images/pretraining.png"
_GREY, _DARK, _BLUE = "#6f7882", "#444b54", "#0b6bcb"
_GREEN = "#0a7d4f"
_ARMS = {
    "alone": ("one site alone", _GREY),
    "torchft": ("torchft's DiLoCo, on loopback", _GREY),
    "nesterov": ("our nesterov, on loopback", _BLUE),
    "weak-link": ("our orthogonal, with 2 Mbit/s", _BLUE),
    "nodes": ("our orthogonal, on loopback", _BLUE),
    "sparseloco": ("SparseLoCo's rule, every 15 steps, in lockstep", _GREY),
    "sparse": ("our sparse steps, every 15 steps, with 0.5 Mbit/s", _GREEN),
    "sparse-often": ("our sparse steps, every 6 steps, with 2 Mbit/s", _GREEN),
    "sixteen": ("sixteen sites with a batch of 2: sparse, every 10 steps, with 2 Mbit/s", _GREEN),
    "sixteen-often": ("sixteen sites with a batch of 2: sparse, every 5 steps, with 2 Mbit/s", _GREEN),
    "adamw": ("data-parallel with AdamW", _DARK),
    "sparse-muon": ("our sparse steps with Muon, every 6 steps, with 2 Mbit/s", _GREEN),
    "muon": ("data-parallel with Muon", _DARK),
}
_DATA_PARALLEL = ("adamw", "muon")
_LEVELS = ("alone", *_DATA_PARALLEL)
_POINTS = {
    "torchft": ("torchft's DiLoCo\n(32 bits)", "center"),
    "nesterov": ("our dense steps, with\ntorchft's outer optimizer", "center"),
    "weak-link": ("our dense steps", "center"),
    "sparseloco": ("SparseLoCo's rule\n(without headers)", "center"),
    "sparse": ("our sparse steps,\nevery 15 updates", "center"),
    "sparse-often": ("our sparse steps, every 6 updates", "left"),
    "sparse-muon": ("the same with Muon", "left"),
}
"""The label of each arm that the picture shows as a point, and its alignment."""
_FEWER_SEEDS = {1: " (one seed)", 2: " (two seeds)"}

Arms: TypeAlias = Mapping[str, Mapping[str, Any]]


def arms_of(runs: Sequence[Run]) -> Arms:
    """The stored line of each arm that has been measured. Raises ValueError if they are of different texts."""
    lines = {name: line for run in runs for name, line in run.figures.items()}
    arms = {arm: lines[name] for arm in _ARMS if (name := f"pretraining {arm}") in lines}
    if len({line["text"] for line in arms.values()}) > 1:
        raise ValueError(
            "the arms of versus_torchft are of different texts: measure all of them on one folder"
        )
    return arms


def table(arms: Arms) -> Iterator[list[str]]:
    """A row for each arm."""
    yield [
        "training",
        "test loss",
        "seeds",
        "sent by all sites",
        "a site's mean upload",
        "frames of one site",
        "learning rate",
        "settings tried",
    ]
    for arm, line in arms.items():
        rate = f"{line['learning_rate']:g}"
        if line["outer"]:
            outer_rate, memory = line["outer"]
            rate += (
                f"; outer rate {outer_rate:g} and {'decay' if arm == 'sparseloco' else 'momentum'} {memory:g}"
            )
        loss = f"{line['value']:.3f}"
        num_seeds = len(line["runs"])
        if num_seeds > 1:
            loss += f" ± {line['spread']:.3f}"
        frames = f"{line['published_bytes'] / 1e6:.2f} MB" if "published_bytes" in line else ""
        yield [_ARMS[arm][0], loss, str(num_seeds), *_sent(arm, line), frames, rate, _tried(line)]


def _tried(line: Mapping[str, Any]) -> str:
    return str(len(line["trials"])) if "trials" in line else "none"


def _sent(arm: str, line: Mapping[str, Any]) -> list[str]:
    """By all sites, and by one. Where bytes were not counted, each frame has at least reached all other sites."""
    if arm in _DATA_PARALLEL:
        return ["all gradients, at every step", "its gradients"]
    if arm == "alone":
        return ["nothing"] * 2
    num_sites = 16 if arm.startswith("sixteen") else 4
    num_bytes = line["bytes"] or num_sites * (num_sites - 1) * line.get("published_bytes", 0)
    bound = "" if line["bytes"] else "at least "
    return [f"{bound}{each / 1e6:.1f} MB" for each in (num_bytes, num_bytes / num_sites)]


def digest(arms: Arms) -> str:
    """Of all figures that the picture shows."""
    shown = {arm: [line["value"], line["runs"], line["bytes"]] for arm, line in arms.items()}
    return hashlib.sha256(json.dumps(shown).encode()).hexdigest()


def draw(arms: Arms) -> None:
    """Write the picture. It shows loss against bytes, with lines for the arms that cross no link."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.6, 4.8), dpi=110, layout="constrained")
    axes = figure.subplots()
    for arm, line in arms.items():
        name, colour = _ARMS[arm]
        loss = line["value"]
        style = {"textcoords": "offset points", "color": colour, "fontsize": 9}
        if arm in _LEVELS:
            axes.axhline(loss, color=colour, linestyle="--", linewidth=0.8)
            axes.annotate(
                f"{name}: {loss:.3f}", (1, loss), (0, 3), ("axes fraction", "data"), ha="right", **style
            )
        elif arm in _POINTS:
            label, alignment = _POINTS[arm]
            sent_mb = line["bytes"] / 1e6
            seeds = [run["test"] for run in line["runs"]]
            label += _FEWER_SEEDS.get(len(seeds), "")
            axes.plot(sent_mb, loss, "o", color=colour, markersize=8)
            axes.plot([sent_mb, sent_mb], [min(seeds), max(seeds)], color="black", linewidth=1)
            height, offset = (max(seeds), (0, 8)) if alignment == "center" else (loss, (9, -3))
            axes.annotate(f"{label}: {loss:.3f}", (sent_mb, height), offset, ha=alignment, **style)
    axes.set_xscale("log")
    axes.margins(x=0.15, y=0.08)
    axes.set_xticks([5, 10, 20, 50, 100, 200], ["5", "10", "20", "50", "100", "200"])
    axes.set_xlabel("megabytes sent by all sites, which train with AdamW unless stated")
    axes.set_ylabel("test loss in nats a byte; lower is better\n(mean and range of three seeds)")
    axes.spines[["top", "right"]].set_visible(False)
    title = "Four sites pre-train a small transformer (135,000 weights) from scratch"
    figure.suptitle(title, fontweight="bold", fontsize=11)
    figure.savefig(PICTURE, metadata={"Description": digest(arms)})
