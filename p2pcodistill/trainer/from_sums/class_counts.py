"""With `[sums]`, a member of a global model tells the class frequencies of all members instead of its own."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.sums.asking import NO_WAIT, UNTIL_OVERDUE
from p2pcodistill.sums.summing import Steps


def pool_class_counts(
    codistiller: Codistiller, counts: Sequence[float], *, adds: bool, waits: bool
) -> Steps[list[float] | None]:
    """On every rank: the sum of the members' class `counts`; None if this site's are not in it, or unless it `waits`.

    Every member with classes enters the sum, whether it `adds` or not, so that none is awaited in vain.
    """
    steps = codistiller.sums.add(
        "classes",
        torch.tensor([*counts], dtype=torch.float64, device="cpu"),
        num_rows=None if adds else 0,
        number=0,
        patience=UNTIL_OVERDUE if waits else NO_WAIT,
    )
    if not waits:
        return None
    total = yield from steps
    return total.tensor.tolist() if total.has_own_part else None


def tell_pooled_counts(codistiller: Codistiller, own: Sequence[float], pooled: Sequence[float]) -> None:
    """On every rank, before the first `poll`: let the site stand for the `pooled` counts among the members.

    The correction for label shift stays the same. The global model gets from these counts to those of all members, which
    differ if one has come late, and the site adds the way from its `own` ones.
    """
    assert codistiller.exchanging is not None, "the site has a global model"
    codistiller.exchanging.describe_site(class_counts=pooled)
    own_K, pooled_K = (
        (torch.tensor([*counts], dtype=torch.float64, device="cpu") + 1).log().log_softmax(0)
        for counts in (own, pooled)
    )
    codistiller.own_logit_shift = (own_K - pooled_K).float().to(codistiller.context.teachers.device)
