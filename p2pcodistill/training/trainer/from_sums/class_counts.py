"""With `[sums]`, a member of a global model tells the class frequencies of all members instead of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.federated.sums.asking import NO_WAIT, UNTIL_OVERDUE
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.head_thresholds import people_by_class, people_of
from p2pcodistill.federated.sums.summing import Steps, SumResult
from p2pcodistill.training.tasks.offers import IndexedTask
from p2pcodistill.training.trainer.learner import Learner

_BATCH_ROWS = 4096


def counts_to_add(learner: Learner) -> list[float] | None:
    """The site's class counts as they may go into a sum; None if its task has none.

    A class that fewer than `sums.min_rows` people have counts as half that number, however many they are. A total then only
    says that a site has a few, and the correction for label shift needs no more.
    """
    counts, min_rows = learner.offers.class_counts, (learner.spec.sums or SumsConfig()).min_rows
    if counts is None:
        return None
    people, task = counts, cast(IndexedTask, learner.task)
    groups = getattr(task, "groups", None) if learner.spec.task.is_built_in else None
    if groups is not None and len(groups):
        labels_N = getattr(task, "labels_N", None)
        if labels_N is None:
            batches = torch.split(torch.arange(len(groups), device="cpu"), _BATCH_ROWS)
            labels_N = torch.cat([task.read_batch(indices_B)[1].cpu() for indices_B in batches])
        people = people_by_class(labels_N.long(), people_of(groups, len(groups)), len(counts)).tolist()
    return [min_rows / 2 if 0 < num < min_rows else count for count, num in zip(counts, people, strict=True)]


def pool_class_counts(codistiller: Codistiller, counts: Sequence[float]) -> Steps[list[float] | None]:
    """On every rank: the sum of the members' class `counts`; None if this site's are not in it.

    It then tells its own, and takes them out of a sum that later members may complete, or they would count twice.
    """
    total = yield from _add(codistiller, counts, None, UNTIL_OVERDUE)
    if total.has_own_part:
        pooled: list[float] = total.tensor.tolist()
        return pooled
    enter_class_sum(codistiller, counts, adds=False)
    return None


def enter_class_sum(codistiller: Codistiller, counts: Sequence[float], *, adds: bool) -> None:
    """On every rank of a site that needs no total, so that it is not awaited in vain. It `adds` its `counts`, or nothing."""
    _add(codistiller, counts, None if adds else 0, NO_WAIT)


def _add(
    codistiller: Codistiller, counts: Sequence[float], num_rows: int | None, patience: str
) -> Steps[SumResult]:
    counts_K = torch.tensor([*counts], dtype=torch.float64, device="cpu")
    return codistiller.sums.add("classes", counts_K, num_rows=num_rows, number=0, patience=patience)


def tell_pooled_counts(codistiller: Codistiller, own: Sequence[float], pooled: Sequence[float]) -> None:
    """On every rank, before the first `poll`: let the site stand for the `pooled` counts among the members.

    The correction for label shift stays the same. The global model gets from these counts to those of all members, which
    differ if one has come late, and the site adds the way from its `own` ones.
    """
    assert codistiller.exchanging is not None, "the site has a global model"
    codistiller.exchanging.plan.describe(class_counts=pooled)
    own_K, pooled_K = (
        (torch.tensor([*counts], dtype=torch.float64, device="cpu") + 1).log().log_softmax(0)
        for counts in (own, pooled)
    )
    codistiller.own_logit_shift = (own_K - pooled_K).float().to(codistiller.context.teachers.device)
