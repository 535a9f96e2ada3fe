"""The reference loop's head from sums: for pretrained classifiers of texts and pictures, at sites with `[sums]`."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import replace
from typing import cast

import torch
from torch import Tensor, nn

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.config.site import GroupSpec
from p2pcodistill.data.digest import digest_of_data
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.sums.head import Batch, Head, LastLayer, Rows, fit_head
from p2pcodistill.sums.rules import scope_of
from p2pcodistill.sums.summing import Steps, Sums
from p2pcodistill.tasks.offers import ClassifyingTask
from p2pcodistill.trainer.learner import Learner

_SUMMED_FILE = "summed-data.txt"


class HeadStart:
    """Switches off the dropout before the head of `learner`. Raises ConfigError if its model has no such head."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self.layer = LastLayer(
            learner.model, functools.partial(_logits, learner, learner.model, torch.tensor([0]))
        )
        self.layer.remove_dropout()

    def take(self, codistiller: Codistiller) -> Steps[Head]:
        """On every rank: compute the head with the other members, and make it the start of the global model."""
        rows = rows_of(self._learner, self._learner.model, *codistiller.sums.ranks.place)
        spec = self._learner.spec
        is_watched = not spec.training.num_steps and codistiller.sums.ranks.place[0] == 0
        has_other_data = is_watched and _has_other_data(spec)
        head = yield from self.fit(codistiller.sums, rows)
        if has_other_data and head.has_other_moments:
            head = replace(head, has_changed=True)
        if codistiller.exchanging is not None:
            codistiller.exchanging.take_start()
        return head

    def fit(self, sums: Sums, rows: Rows) -> Steps[Head]:
        """Give the model the head that follows from `rows` and `sums`. Without steps, each stage has a new one."""
        spec = self._learner.spec
        return fit_head(
            sums,
            self.layer,
            rows,
            is_lasting=spec.training.num_steps > 0,
            balances_classes=spec.task.is_balanced,
        )


def _has_other_data(spec: GroupSpec) -> bool:
    """Whether the site's data are not those with which it first came to the sums of this stage and these members."""
    scope = scope_of(spec.global_model.stage if spec.global_model else 1, spec.former.withdrawals)
    path, digest = spec.training_folder / _SUMMED_FILE, digest_of_data(spec.task.data)
    with contextlib.suppress(FileNotFoundError):
        noted_scope, _, noted = path.read_text(encoding="ascii", errors="replace").partition(" ")
        if noted_scope == scope:
            return noted != digest
    path.parent.mkdir(parents=True, exist_ok=True)
    write_durably(path, f"{scope} {digest}".encode())
    return False


def rows_of(learner: Learner, model: nn.Module, rank: int = 0, num_ranks: int = 1) -> Rows:
    """A rank's share of the training rows of `learner`, as `model` sees them."""
    task = cast(ClassifyingTask, learner.task)
    own_N = learner.offers.by_length(len(task.labels_N))[rank::num_ranks]

    def batches() -> Iterator[Batch]:
        # Without gradients, twice as many rows fit as in a step.
        for indices_B in torch.split(own_N, 2 * learner.spec.training.batch_size) if len(own_N) else ():
            yield functools.partial(_logits, learner, model, indices_B), task.labels_N[indices_B]

    return Rows(task.labels_N[own_N], batches)


def _logits(learner: Learner, model: nn.Module, indices_B: Tensor) -> Tensor:
    """In float32 at all sites, whatever precision they train in."""
    task = cast(ClassifyingTask, learner.task)
    logits_BK: Tensor = task.forward(model, task.read_batch(indices_B)[0], None)[0]
    return logits_BK
