"""The length of the reference loop's run, from a sum of all members' rows and batches."""

from __future__ import annotations

import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.federated.sums.asking import NO_WAIT, UNTIL_OVERDUE
from p2pcodistill.federated.sums.events import LengthChosen
from p2pcodistill.federated.sums.summing import Steps
from p2pcodistill.training.config.length import steps_for

_SUM = "length"


def rows_and_batch(spec: GroupSpec, num_rows: float | None, num_workers: int) -> tuple[int, int]:
    """A site's part: its training rows, and how many of them a step reads. Both are 0 if its task does not count them."""
    rows = round(num_rows or 0)
    return rows, min(rows, spec.training.step_batch_size * num_workers)


def offer_rows(codistiller: Codistiller, part: tuple[int, int]) -> None:
    """On every rank of a site that knows its length: add to the sum for the others' sake, and do not wait for it."""
    codistiller.sums.add(_SUM, torch.tensor(part), num_rows=part[0], number=0, patience=NO_WAIT)


def choose_length(
    codistiller: Codistiller, spec: GroupSpec, part: tuple[int, int]
) -> Steps[tuple[int, bool]]:
    """On every rank: the steps that follow from `training.num_passes`. If there is no total, since too few members have
    come or may add, they follow from the site's own rows. Also returns whether there was a total."""
    total = yield from codistiller.sums.add(
        _SUM, torch.tensor(part), num_rows=part[0], number=0, patience=UNTIL_OVERDUE
    )
    num_rows, num_step_rows = total.tensor.tolist() if total.members else part
    training = spec.training
    num_steps = steps_for(training, num_rows, num_step_rows, spec.codistillation.exchange_interval_steps)
    num_passes = num_steps * num_step_rows / num_rows if num_rows else 0.0
    codistiller.report(LengthChosen(num_steps, num_passes, num_rows, max(1, len(total.members))))
    return num_steps, bool(total.members)
