"""The table and the picture of the benchmark `versus_torchft`, which `benchmark_tables.py` writes from its summary."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.summary import Run

PICTURE = Path(__file__).parent.parent / "docs/images/pretraining.png"
_GREY, _DARK, _BLUE = "#9aa3ad", "#444b54", "#0b6bcb"
_ARMS = {
    "alone": ("one site alone", _GREY),
    "torchft": ("torchft's DiLoCo, on loopback", _GREY),
    "nesterov": ("our nesterov, on loopback", _BLUE),
    "weak-link": ("our orthogonal, with 2 Mbit/s", _BLUE),
    "nodes": ("our orthogonal, on loopback", _BLUE),
    "adamw": ("data-parallel with AdamW", _DARK),
    "muon": ("data-parallel with Muon", _DARK),
}
_DATA_PARALLEL = ("adamw", "muon")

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
    yield ["training", "test loss", "sent by all sites", "learning rate", "settings tried"]
    for arm, line in arms.items():
        rate = f"{line['learning_rate']:g}"
        if line["outer"]:
            rate += "; outer rate {:g} and momentum {:g}".format(*line["outer"])
        tried = str(len(line["trials"])) if "trials" in line else "as on loopback"
        yield [_ARMS[arm][0], f"{line['value']:.3f} ± {line['spread']:.3f}", _sent(arm, line), rate, tried]


def _sent(arm: str, line: Mapping[str, Any]) -> str:
    if arm in _DATA_PARALLEL:
        return "all gradients, at every step"
    return f"{line['bytes'] / 1e6:.1f} MB" if line["bytes"] else "nothing"


def digest(arms: Arms) -> str:
    """Of all figures that the picture shows."""
    shown = {arm: [line["value"], line["runs"], line["bytes"]] for arm, line in arms.items()}
    return hashlib.sha256(json.dumps(shown).encode()).hexdigest()


def draw(arms: Arms) -> None:
    """Write the picture. Losses are dots, because their axis does not begin at zero; bytes are bars."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.6, 4.0), dpi=110, layout="constrained")
    losses, sent = figure.subplots(1, 2, sharey=True, width_ratios=(3, 2))
    beside = {"xytext": (8, 0), "textcoords": "offset points", "va": "center"}
    for place, (arm, line) in enumerate(arms.items()):
        colour, seeds = _ARMS[arm][1], [run["test"] for run in line["runs"]]
        style = beside | {"fontweight": "bold" if colour == _BLUE else "normal"}
        losses.plot(line["value"], place, "o", color=colour, markersize=9)
        losses.plot([min(seeds), max(seeds)], [place, place], color="black", linewidth=1)
        losses.annotate(f"{line['value']:.3f}", (max(seeds), place), **style)
        sent.barh(place, line["bytes"] / 1e6, height=0.6, color=colour)
        sent.annotate(_sent(arm, line), (line["bytes"] / 1e6, place), **style)
    losses.set_yticks(range(len(arms)), [_ARMS[arm][0] for arm in arms])
    losses.invert_yaxis()
    losses.margins(x=0.2)
    losses.set_xlabel("loss on test text in nats a byte; lower is better\n(mean and range of three seeds)")
    sent.margins(x=0.45)
    sent.set_xlabel("megabytes sent by all sites\n(torchft in 32 bits; 8 need a GPU)")
    for axes in (losses, sent):
        axes.tick_params(axis="y", length=0)
        axes.spines[["top", "right"]].set_visible(False)
    title = "Four sites pre-train a small transformer (135,000 weights) from scratch"
    figure.suptitle(title, fontweight="bold", fontsize=11)
    figure.savefig(PICTURE, metadata={"Description": digest(arms)})
