"""`common_start`: what two real nodes send, and how long they stand still, if they fine-tune all weights of one model.

    python -m benchmarks common_start banking77/train.csv bytes
    python -m benchmarks common_start banking77/train.csv wait [--mbit 10]

Both jobs use `--average --wait` and AdamW in float32, and the table needs the columns `text` and `category`. In `bytes`,
a small BERT learns the categories, with a head from each site's own seed and `--cross-site`. In `wait`, a language model
makes three tiny steps. A site stands still from the moment when both have made their first update until its first
`step()` returns. Memory is the peak of a worker's resident memory over the whole run.

To measure an earlier release, copy this file into its checkout, and run `python -m benchmarks.traffic.common_start` there.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.figure import print_figure
from benchmarks.sites.bulk import events_of
from benchmarks.sites.processes import ROOT, run_modules, traffic_of
from benchmarks.sites.site_pair import SITES, write_node_files


class Job(NamedTuple):
    """A batch has `num_rows` of at most `num_tokens`."""

    model: str
    num_steps: int
    num_rows: int
    num_tokens: int
    classifies: bool


JOBS = {
    "bytes": Job("google/bert_uncased_L-2_H-128_A-2", 60, 32, 32, classifies=True),
    "wait": Job("HuggingFaceTB/SmolLM2-135M-Instruct", 3, 1, 8, classifies=False),
}
LEARNING_RATE = 1e-4


def worker() -> None:
    """Train under a node, and write when the first update and exchange were done."""
    import torch
    import transformers

    import p2pcodistill

    result = Path(sys.argv[1])
    settings = json.loads(result.with_name("job.json").read_text())
    job, number = JOBS[settings["job"]], SITES.index(result.stem)
    with Path(settings["data"]).open(newline="", encoding="utf-8") as file:
        rows = [*csv.DictReader(file)]
    classes, own = sorted({row["category"] for row in rows}), rows[number :: len(SITES)]
    random.Random(number).shuffle(own)
    held_out, *batches = (own[start : start + job.num_rows] for start in range(0, len(own), job.num_rows))
    torch.manual_seed(number)
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(job.model)
    model: Any = (
        transformers.AutoModelForSequenceClassification.from_pretrained(job.model, num_labels=len(classes))
        if job.classifies
        else transformers.AutoModelForCausalLM.from_pretrained(job.model, dtype=torch.float32)
    )

    def loss_on(model: Any, batch: list[dict[str, str]]) -> Any:
        texts, labels = [row["text"] for row in batch], [classes.index(row["category"]) for row in batch]
        inputs = tokenizer(
            texts, truncation=True, max_length=job.num_tokens, padding=True, return_tensors="pt"
        )
        return model(**inputs, labels=torch.tensor(labels) if job.classifies else inputs["input_ids"]).loss

    optimizer = torch.optim.AdamW(model.train().parameters(), LEARNING_RATE, fused=True)
    begun_s = time.monotonic()
    codistiller = p2pcodistill.join(
        model,
        outputs="none",
        num_steps=job.num_steps,
        validate=lambda model: loss_on(model, held_out),
        test=lambda model: ({"loss": float(loss_on(model, held_out))}, len(held_out)),
    )
    join_s, steps = time.monotonic() - begun_s, []
    for batch in batches[: job.num_steps]:
        loss_on(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        updated_s = time.monotonic()
        codistiller.step()
        steps.append({"updated_s": updated_s, "exchanged_s": time.monotonic(), "load": os.getloadavg()[0]})
    codistiller.finish()
    peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    result.write_text(json.dumps(steps[0] | {"join_s": join_s, "peak_bytes": peak_bytes}))


def measure(folder: Path, data: Path, name: str, mbit: float | None) -> None:
    """Run the job of this `name`, and print the figures of the site that is worse off."""
    job = JOBS[name]
    (folder / "job.json").write_text(json.dumps({"job": name, "data": str(data.resolve())}))
    write_node_files(folder, __spec__.name, {"max_upload_mbit": mbit} if mbit else {})
    flags = ["--average", "--wait", "3600", *["--cross-site"] * job.classifies]
    nodes = [["p2pcodistill", "node", str(folder / f"{site}.toml"), *flags] for site in SITES]
    run_modules(nodes, folder, {"PYTHONPATH": str(ROOT)})
    print((folder / "output.log").read_text()[-4000:], file=sys.stderr)
    sites = [json.loads((folder / f"{site}.json").read_text()) for site in SITES]
    consensus = {each["digest"] for site in SITES for each in events_of(folder / site, "consensus-saved")}
    print_figure(
        "common_start",
        max(traffic_of(folder / site)["bytes"] for site in SITES),
        "bytes sent by a site",
        on=f"{job.model}, all weights, {job.num_steps} steps, {f'{mbit:g} Mbit/s' if mbit else 'no limit'}",
        case=name,
        still_s=round(
            max(each["exchanged_s"] for each in sites) - max(each["updated_s"] for each in sites), 1
        ),
        num_means=min(len(events_of(folder / site, "weights-averaged")) for site in SITES),
        num_consensus_models=len(consensus),
        **{key: round(max(each[key] for each in sites), 1) for key in ("join_s", "peak_bytes", "load")},
    )


def main(arguments: Sequence[str]) -> None:
    """Make one run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("--mbit", type=float, help="each site's upload; without it, there is no limit")
    parser.add_argument("--keep", type=Path, help="an empty folder for the nodes' files")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as name:
        measure(options.keep or Path(name), options.data, options.job, options.mbit)


if __name__ == "__main__":
    main(sys.argv[1:])
