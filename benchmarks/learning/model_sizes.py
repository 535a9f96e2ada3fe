"""`model_sizes`: whether sparse outer steps keep up with data-parallel training as the model grows.

    python -m benchmarks model_sizes FOLDER [--sizes small medium large] [--arms adamw sparse dense] [--rate-factor 1]

Four sites train the transformer of `versus_torchft` in three widths, with AdamW and one seed. Together, they read 20 bytes
for each weight, and none twice. For the largest model, the folder needs 46 MB in `.txt` or `.txt.xz` files.

`adamw` is data-parallel. `sparse` exchanges every 15 updates. `dense` does every 30, and only runs if it is named. Both have
the defaults of `orthogonal`, and run the production code in virtual time, with frames that are a fifth of an interval late.

All arms of a size take the same batches and learning rate. That rate falls with the root of the width, from the one that
suits the smallest model. `--rate-factor` tries another, and the table then shows the run with the best validation loss.
A cell takes about 1, 12 or 130 minutes of one core. With `--store`, cells that are run one by one add up in the summary.
"""

from __future__ import annotations

import argparse
import math
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks.figure import print_figure
from benchmarks.learning.pretraining_job import (
    BATCH_SIZE,
    DENSITY,
    INTERVAL_STEPS,
    SITES,
    SPARSE_INTERVAL_STEPS,
    WIDTH,
    WINDOW_BYTES,
    Job,
    Trainee,
    num_weights_of,
    write_pieces,
)
from benchmarks.learning.simulated_sites import run_simulated
from benchmarks.learning.versus_torchft import run_in_one_place
from p2pcodistill.errors import UserError

TOKENS_PER_WEIGHT = 20
SIZES = {"small": (WIDTH, BATCH_SIZE), "medium": (136, 16), "large": (280, 24)}
"""The width of each model, and the batch of a site."""
_SMALL_MODEL_RATE = 4e-3
_run_orthogonal = partial(run_simulated, outer_optimizer="orthogonal")
ARMS = {
    "adamw": partial(run_in_one_place, sites=SITES),
    "sparse": partial(_run_orthogonal, interval_steps=SPARSE_INTERVAL_STEPS, density=DENSITY),
    "dense": partial(_run_orthogonal, interval_steps=INTERVAL_STEPS),
}


def job_of(size: str, pieces: Path, rate_factor: float) -> Job:
    """The job of all arms of this size. Raises UserError if there is too little text for it."""
    width, batch_size = SIZES[size]
    num_steps = math.ceil(
        TOKENS_PER_WEIGHT * num_weights_of(width) / (len(SITES) * batch_size * WINDOW_BYTES)
    )
    rate = rate_factor * _SMALL_MODEL_RATE * math.sqrt(WIDTH / width)
    job = Job(str(pieces), rate, 0, num_steps, batch_size=batch_size, width=width, reads_once=True)
    Trainee(job, SITES)  # checks the text before any cell has run
    return job


def _measure(case: str, arm: str, job: Job, text: str) -> None:
    start_s = time.process_time()
    run = ARMS[arm](job)
    run.pop("digest", None)
    print_figure(
        "model_size",
        run.pop("test"),
        "nats a byte of test text",
        on=f"{job.num_steps} steps of {job.batch_size} x {WINDOW_BYTES} bytes at each site, one seed",
        case=case,
        text=text,
        arm=arm,
        num_weights=num_weights_of(job.width),
        learning_rate=job.learning_rate,
        processor_s=round(time.process_time() - start_s),
        **run,
    )


def main(arguments: list[str]) -> None:
    """Measure the named cells. Raises UserError for too little text."""
    parser = argparse.ArgumentParser("model_sizes")
    parser.add_argument("texts", nargs="?", type=Path)
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=[*SIZES])
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=["adamw", "sparse"])
    parser.add_argument("--rate-factor", type=float, choices=(0.25, 0.5, 1, 2, 4), default=1)
    options = parser.parse_args(arguments)
    if options.texts is None:
        print_figure("model_sizes", None, "", why="it needs a folder of texts", on="nothing")
        return
    with tempfile.TemporaryDirectory() as temporary:
        pieces = Path(temporary, "pieces.npy")
        text = write_pieces(options.texts, pieces)
        jobs = {size: job_of(size, pieces, options.rate_factor) for size in options.sizes}
        for size, job in jobs.items():
            for arm in options.arms:
                _measure(f"{size} {arm} rate {options.rate_factor:g}", arm, job, text)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
