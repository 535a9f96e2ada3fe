"""One site of the benchmark `natural_sites` in a process of its own, under a node or under Flower.

python -m benchmarks.learning.natural_site FOLDER/SITE.json ADDRESS    # a client of Flower
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file

import p2pcodistill
from benchmarks.learning.natural_jobs import Hand, Job, consensus_errors, figures_of, make_learner, travelling
from examples.speakers import Rows


def write_hands(folder: Path, job: Job, hands: Sequence[Hand], seed: int) -> None:
    """Give each site a file with its rows and its job."""
    for site, hand in zip(job.sites, hands, strict=True):
        arrays = [array for rows in hand for array in rows]
        np.savez(folder / f"{site}.npz", *arrays, job=json.dumps(asdict(job)), seed=seed)


def _begin(result: Path) -> tuple[Job, Hand, Any]:
    torch.set_num_threads(1)
    with np.load(result.with_suffix(".npz")) as stored:
        job, seed = Job(**json.loads(stored["job"].item())), int(stored["seed"])
        hand = Hand(*(Rows(stored[f"arr_{first}"], stored[f"arr_{first + 1}"]) for first in (0, 2, 4, 6)))
    return job, hand, make_learner(job, hand, seed, job.sites.index(result.stem))


def worker() -> None:
    """Train under a node."""
    result = Path(sys.argv[1])
    job, hand, learner = _begin(result)
    if job.name == "reviews":
        learner.train(job.factors, codistils=True)
    else:
        learner.train(job.factors)
        learner.codistiller.finish()
    errors = figures_of(learner, hand)
    if (file := p2pcodistill.site().folder / "consensus.safetensors").exists():
        if unknown := learner.model.load_state_dict(load_file(file), strict=False).unexpected_keys:
            raise RuntimeError(f"the consensus model has the unknown tensor {unknown[0]}")
        errors |= consensus_errors(learner, hand)
    result.write_text(json.dumps(errors))


def flower_client(result: Path, address: str) -> None:
    """Train for one epoch in each round. The last round only brings the final model."""
    from benchmarks.learning.flower_peer import take_part

    job, hand, learner = _begin(result)
    arrays, factors = [tensor.numpy() for tensor in travelling(learner.model)], job.factors

    def train() -> None:
        if factors:
            learner.train([factors.pop(0)])
        else:
            num_bytes = job.num_epochs * sum(array.nbytes for array in arrays)
            result.write_text(json.dumps(figures_of(learner, hand) | {"bytes": num_bytes}))

    take_part(address, arrays, learner.num_rows, train)


if __name__ == "__main__":
    flower_client(Path(sys.argv[1]), sys.argv[2])
