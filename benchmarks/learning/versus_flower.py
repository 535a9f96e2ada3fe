"""`versus_flower`: real nodes with a global model against real processes of Flower with FedAvg, on loopback, in one run.

Four sites with label skew fine-tune MiniLM on banking77. They have the task of
`simulations/comparisons/banking77_minilm.toml`, and the rows that `compare` deals to them.
`make bench-peers BANKING77=FOLDER` installs Flower, and runs this:

    python -m benchmarks versus_flower FOLDER [RUN ...] [SEED ...]

The runs are those in `SETTINGS`; without a name, all are made. The seed chooses the rows, deals them, and seeds training.
Flower trains the nodes' model from the head that they get from sums. That head is computed beforehand, and neither its
bytes nor its time count. The nodes make no own models, which Flower does not make either.
The baseline is scikit-learn on the embeddings of the frozen encoder.
Processor time is that of all processes from their start. Flower's bytes are those of its weights alone, without headers.
A run with steps takes about a quarter of an hour of one core.
With `--store`, runs that are made one by one add up in the summary.
"""

from __future__ import annotations

import csv
import json
import statistics
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
import torch
from safetensors.torch import save_file
from sklearn.base import clone
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from sklearn.preprocessing import normalize
from transformers import AutoModel, AutoTokenizer

from benchmarks.figure import print_figure
from benchmarks.sites.processes import FLOWER, ROOT, flower_surroundings, run_modules
from benchmarks.sites.site_pair import write_node_files
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.simulation.comparison.dealing import Dealing, deal
from p2pcodistill.simulation.comparison.units import SplitColumns, read_units, write_rows
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.simulation.scenario.file import load_scenario_table
from p2pcodistill.simulation.virtual.specs import spec_of_node
from p2pcodistill.training.tasks.model_folder import find_model
from p2pcodistill.training.tasks.text_classification.saved import load
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.learner import Learner

SITES = tuple(f"site{index}" for index in range(4))
_OURS: dict[str, Any] = {"sums": {}, "global_model": {"own_model_share": 0}}
SETTINGS: dict[str, dict[str, Any]] = {
    "flower_head": {"global_model": {}, "training": {"num_steps": 300}},
    "no_step": _OURS | {"training": {"num_steps": 0}},
    # A frame then takes over ten seconds to reach all members, so it comes some steps late.
    "slow_links": _OURS | {"max_upload_mbit": 0.3},
    "scikit_learn": {},
}
_ON = "banking77 at four sites, Dirichlet 0.1; Flower 1.47 with long-lived clients"
_EMBEDDINGS: dict[str, Any] = {}
"""By the text; the seeds share many."""


def main(arguments: list[str]) -> None:
    """Make the named runs with each seed."""
    if not arguments or not FLOWER.exists():
        why = "it needs Flower and banking77: run make bench-peers BANKING77=FOLDER"
        print_figure("versus_flower", None, "", why=why, on="nothing")
        return
    torch.set_num_threads(1)
    data, words = Path(arguments[0]).absolute(), arguments[1:]
    if unknown := [word for word in words if word not in SETTINGS and not word.isdecimal()]:
        raise SystemExit(f"{unknown[0]!r} is no seed, and none of the runs {', '.join(SETTINGS)}")
    seeds = [int(word) for word in words if word.isdecimal()] or [0]
    for seed in seeds:
        for name in [word for word in words if word in SETTINGS] or SETTINGS:
            run = measure(name, seed, data)
            accuracy = run.pop("accuracy")
            print_figure("flower_run", accuracy, "test accuracy", on=_ON, case=f"{name} seed {seed}", **run)


def measure(name: str, seed: int, data: Path) -> dict[str, Any]:
    """The accuracy, bytes and processor time of one run with these of the `SETTINGS`."""
    with tempfile.TemporaryDirectory() as temporary:
        _prepare(Path(temporary), data, SETTINGS[name], seed)
        if name == "scikit_learn":
            return run_scikit_learn(Path(temporary), data)
        if name == "flower_head":
            write_head(Path(temporary))
            return run_flower(Path(temporary), data)
        return run_ours(Path(temporary), data)


def write_head(folder: Path) -> None:
    """Leave in `folder` the head that sums give its sites. Flower's clients start from it."""
    starts = {}
    for file in sorted(folder.glob("site*.toml")):
        place = NodeFiles(file.stem, file, folder / f"head-{file.stem}")
        place.run_folder.mkdir()
        starts[file.stem] = start = HeadStart(Learner(spec_of_node(place), torch.device("cpu")))
    sum_in_lockstep({site: (SumsConfig(), each.fit) for site, each in starts.items()})
    save_file(dict(start.layer.linear.named_parameters()), folder / "head.safetensors")


def _prepare(folder: Path, data: Path, settings: Mapping[str, Any], seed: int) -> None:
    """Write the data and the file of each site. Each validates on rows of its own."""
    units = read_units([data / "train.csv"], TableFormat(), SplitColumns(label="category"))
    sites = deal(units, Dealing(len(SITES), alpha=0.1, seed=seed, max_units=4000), keeps_test=False)
    shared = {**settings, "group": {}, "topology": "full"}
    shared["training"] = settings.get("training", {}) | {"seed": seed}
    write_node_files(folder, "", shared, sites=SITES)
    for site, rows in sites.items():
        tables = {
            "data": [str(write_rows(folder / f"{site}.jsonl", rows.train))],
            "held_out": [str(write_rows(folder / f"{site}-held-out.jsonl", rows.validation))],
        }
        file = folder / f"{site}.toml"
        file.write_text(file.read_text() + tomli_w.dumps({"task": _task() | tables}))


def run_ours(folder: Path, data: Path) -> dict[str, float]:
    """The accuracy, bytes and processor time of four nodes."""
    processor_s = run_modules(
        [["p2pcodistill", "node", str(folder / f"{site}.toml")] for site in SITES], folder, {}
    )
    traffic = [
        [
            record
            for record in EventTail(folder / site / "events.jsonl").read()
            if record["event"] == "traffic-measured"
        ]
        for site in SITES
    ]
    weights = (sorted((folder / site / "model").glob("*.safetensors")) for site in SITES)
    if len({b"".join(file.read_bytes() for file in files) for files in weights}) != 1:
        raise RuntimeError("the sites have ended with different models")
    num_bytes = sum(records[-1]["num_bytes_sent"] for records in traffic)
    return {"accuracy": _accuracy(folder / SITES[0], data), "bytes": num_bytes, "processor_s": processor_s}


def run_flower(folder: Path, data: Path) -> dict[str, float]:
    """The same of Flower's server and four clients."""
    address, environment = flower_surroundings(folder)
    roles = [["benchmarks.learning.flower_peer", role, str(folder), address] for role in ("server", *SITES)]
    processor_s = run_modules(roles, folder, environment)
    num_bytes = sum(json.loads((folder / f"flower-{site}" / "bytes.json").read_text()) for site in SITES)
    return {
        "accuracy": _accuracy(folder / f"flower-{SITES[0]}", data),
        "bytes": num_bytes,
        "processor_s": processor_s,
    }


def run_scikit_learn(folder: Path, data: Path) -> dict[str, float]:
    """The accuracy of a logistic regression on the pooled rows, and the mean of those on each site's own.

    The pooled validation rows choose the penalty, by their loss.
    """

    def examples(files: Iterable[Path]) -> tuple[Any, list[str]]:
        return _embedded([json.loads(line) for file in files for line in file.read_bytes().splitlines()])

    with (data / "test.csv").open(newline="", encoding="utf-8") as file:
        test = _embedded([*csv.DictReader(file)])
    files = [folder / f"{site}.jsonl" for site in SITES]
    train, (inputs, labels) = examples(files), examples(folder.glob("*-held-out.jsonl"))
    tried = [LogisticRegression(C=inverse, max_iter=1000).fit(*train) for inverse in (10, 30, 100, 300, 1000)]
    best = min(tried, key=lambda model: log_loss(labels, model.predict_proba(inputs), labels=model.classes_))
    alone = [clone(best).fit(*examples([file])).score(*test) for file in files]
    return {"accuracy": round(best.score(*test), 4), "alone": round(statistics.fmean(alone), 4)}


def _embedded(rows: Sequence[Mapping[str, str]]) -> tuple[Any, list[str]]:
    """The embeddings of these rows at the length 1, and their labels."""
    if new := sorted({row["text"] for row in rows} - _EMBEDDINGS.keys()):
        _EMBEDDINGS.update(zip(new, normalize(_embeddings(new)), strict=True))
    return np.stack([_EMBEDDINGS[row["text"]] for row in rows]), [row["category"] for row in rows]


@torch.no_grad()
def _embeddings(texts: Sequence[str]) -> Any:
    """For each text, the mean over its tokens of the frozen model's last layer."""
    name = _task()["pretrained"]
    network, tokenizer = AutoModel.from_pretrained(name), AutoTokenizer.from_pretrained(name)
    means = np.empty((len(texts), network.config.hidden_size), np.float32)
    by_length = np.argsort([*map(len, texts)])  # so that batches need little padding
    for places in np.array_split(by_length, len(texts) // 64 + 1):
        batch = [texts[place] for place in places]
        inputs = tokenizer(batch, padding=True, truncation=True, max_length=128, return_tensors="pt")
        mask = inputs["attention_mask"].unsqueeze(-1)
        means[places] = ((network(**inputs).last_hidden_state * mask).sum(1) / mask.sum(1)).numpy()
    return means


def _task() -> dict[str, Any]:
    return dict(load_scenario_table(ROOT / "simulations" / "comparisons" / "banking77_minilm.toml")["task"])


def _accuracy(run_folder: Path, data: Path) -> float:
    model = load(*find_model(run_folder / "model"), torch.device("cpu"))
    return round(model.evaluate([data / "test.csv"], lambda _num_rows: None).metrics["accuracy"].value, 4)


if __name__ == "__main__":
    main(sys.argv[1:])
