"""SparseLoCo's published rule (arXiv 2508.15706), in lockstep, as an arm of `versus_torchft`.

Each site adds its pseudo-gradient to a decaying error, and sends the largest numbers of each block of 64 x 64 in two bits.
The mean of all sites, times the outer rate, is the step. No frame is late, and the bytes are the entropy of the codes,
without any header. Both favour this arm.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from benchmarks.learning.pretraining_job import DENSITY, SITES, SPARSE_INTERVAL_STEPS, Job, Trainee

_BLOCK = 64


def compressed(error: Tensor) -> tuple[Tensor, float]:
    """What is sent of a matrix whose sides are multiples of 64, and its bits. A code is a sign and one of two sizes."""
    blocks = error.unflatten(1, (-1, _BLOCK)).unflatten(0, (-1, _BLOCK))
    sizes = blocks.abs()
    thresholds = sizes.transpose(1, 2).flatten(2).topk(round(DENSITY * _BLOCK**2)).values[..., -1]
    is_sent = sizes >= thresholds[:, None, :, None]
    is_large = is_sent & (sizes > sizes[is_sent].mean())
    sent = torch.zeros_like(blocks)
    for level in (is_large, is_sent & ~is_large):
        sent[level] = blocks[level].sign() * sizes[level].mean()
    counts = sent.unique(return_counts=True)[1]
    return sent.view_as(error), float(-(counts * (counts / counts.sum()).log2()).sum())


def run_sparseloco(job: Job) -> dict[str, Any]:
    """`job.outer` has the outer rate and the decay of the error."""
    rate, decay = job.outer
    trainees = [Trainee(job, [site]) for site in SITES]
    copies = [*zip(*(trainee.model.parameters() for trainee in trainees), strict=True)]
    model = [of_sites[0].detach().clone() for of_sites in copies]
    errors = [torch.zeros(len(SITES), *matrix.shape) for matrix in model]
    num_bits = 0.0
    for step in range(1, job.num_steps + 1):
        for trainee in trainees:
            trainee.update(step)
        if step % SPARSE_INTERVAL_STEPS:
            continue
        for matrix, of_sites, errors_of_sites in zip(model, copies, errors, strict=True):
            errors_of_sites.mul_(decay).add_(torch.stack(of_sites).detach() - matrix)
            for error in errors_of_sites:
                sent, bits = compressed(error)
                error.sub_(sent)
                matrix.add_(sent, alpha=rate / len(SITES))
                num_bits += bits * (len(SITES) - 1)
            for weights in of_sites:
                weights.detach().copy_(matrix)
    return trainees[0].outcome() | {"bytes": round(num_bits / 8)}
