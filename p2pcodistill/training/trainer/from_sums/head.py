"""The reference loop's head from sums: for pretrained classifiers of texts and pictures, at sites with `[sums]`."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.head import Head, HeadExamples, fit_head
from p2pcodistill.federated.sums.last_layer import LastLayer
from p2pcodistill.federated.sums.rules import scope_of
from p2pcodistill.federated.sums.summing import Steps, Sums
from p2pcodistill.training.data.inventory import digest_of_data
from p2pcodistill.training.tasks.offers import ClassifyingTask
from p2pcodistill.training.trainer.from_sums.head_rows import HeadRows
from p2pcodistill.training.trainer.learner import Learner

_SUMMED_FILE = "summed-data.txt"
_TAKEN_FILE = "head-scope.txt"
"""The scope of the sums of the last head that the site has taken."""


class HeadStart:
    """Switches off the dropout before the head of `learner`. Raises ConfigError if its model has no such head."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._rows, self._validation = _rows_of(learner)
        self.layer = LastLayer(learner.model, functools.partial(self._rows.logits_of, torch.tensor([0])))
        self.layer.remove_dropout()

    def take(self, codistiller: Codistiller) -> Steps[Head]:
        """On every rank: compute the head with the other members, and make it the start of the global model."""
        spec, is_rank_zero = self._learner.spec, codistiller.sums.ranks.rank == 0
        has_other_data = is_rank_zero and not spec.training.num_steps and _has_other_data(spec)
        head = yield from self._fit_unless_few_have_changed(codistiller, is_rank_zero=is_rank_zero)
        if has_other_data and head.has_other_moments:
            head = replace(head, has_changed=True)
        if codistiller.exchanging is not None:
            codistiller.exchanging.launcher.take_start(head.fitted_to)
        return head

    def _fit_unless_few_have_changed(self, codistiller: Codistiller, *, is_rank_zero: bool) -> Steps[Head]:
        """If a second head would show a few rows, the site takes the head of the others, and its rows count in the steps.
        Without steps, it raises ConfigError. Only rank 0 decides what the site adds."""
        spec, linear = self._learner.spec, self.layer.linear
        stage = spec.global_model.stage if spec.global_model and not spec.training.num_steps else 1
        path, scope = spec.training_folder / _TAKEN_FILE, scope_of(stage, spec.former.withdrawals).encode()
        if not is_rank_zero or (
            path.exists() and path.read_bytes() == scope
        ):  # the totals are there, and stay
            return (yield from self.fit(codistiller.sums))
        rows = HeadRows(self._learner, linear.out_features, linear.in_features)
        if why := rows.why_not():
            if not spec.training.num_steps:
                raise ConfigError(why)
            codistiller.context.warn(f"adds nothing to the head, since {why}")
        head = yield from self.fit(codistiller.sums, may_add=not why, before_adding=rows.note)
        make_folder(path.parent)
        write_durably(path, scope)
        return head

    def fit(
        self, sums: Sums, *, may_add: bool = True, before_adding: Callable[[bool], None] | None = None
    ) -> Steps[Head]:
        """Give the model the head that follows from `sums`. Without steps, each stage has a new one."""
        spec, pooling = self._learner.spec, getattr(self._learner.task, "pooling", "model")
        return fit_head(
            sums,
            self.layer,
            self._rows,
            self._validation,
            is_lasting=spec.training.num_steps > 0,
            balances_classes=spec.task.is_balanced,
            pooling="" if pooling == "model" else pooling,
            may_add=may_add,
            before_adding=before_adding,
        )


def _has_other_data(spec: GroupSpec) -> bool:
    """Whether the site's data are not those with which it first came to the sums of this stage and these members."""
    scope = scope_of(spec.global_model.stage if spec.global_model else 1, spec.former.withdrawals)
    path, digest = spec.training_folder / _SUMMED_FILE, "".join(digest_of_data(spec.task.data))
    with contextlib.suppress(FileNotFoundError):
        noted_scope, _, noted = path.read_text(encoding="ascii", errors="replace").partition(" ")
        if noted_scope == scope:
            return not (noted and digest.startswith(noted))
    make_folder(path.parent)
    write_durably(path, f"{scope} {digest}".encode())
    return False


def _rows_of(learner: Learner) -> tuple[HeadExamples, HeadExamples]:
    """The site's training rows, and its validation rows."""
    task, offers = cast(ClassifyingTask, learner.task), learner.offers
    batch_size = (
        2 * learner.spec.training.batch_size
    )  # without gradients, twice as many rows fit as in a step
    read_training, read_held_out = (
        functools.partial(_logits, learner, read) for read in (task.read_batch, task.read_held_out)
    )
    return (
        HeadExamples(
            task.labels_N, read_training, batch_size, task.groups, offers.by_length(len(task.labels_N))
        ),
        HeadExamples(task.held_out_labels_N, read_held_out, batch_size, offers.held_out_groups),
    )


def _logits(learner: Learner, read: Callable[[Tensor], tuple[Any, Any]], indices_B: Tensor) -> Tensor:
    """In float32 at all sites, whatever precision they train in."""
    logits_BK: Tensor = learner.task.forward(learner.model, read(indices_B)[0], None)[0]
    return logits_BK
