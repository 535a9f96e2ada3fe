"""A site that only evaluates: it has neighbours, and neither data nor a model of its own.

It publishes the mean of what its teachers' newest checkpoints predict on shared examples. So weak machines learn from many
large models without fetching or running one. On machines of equal speed, that gains nothing: a site that also trains is
worth more.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.assembly.config import ExchangeSpec
from p2pcodistill.assembly.joining import read_group_spec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.group.job.key import is_in_job
from p2pcodistill.core.group.joining import connect, find_node, prepare_launch
from p2pcodistill.core.models.forward import Forward, forward_stateless
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.core.telemetry.training_events import EvaluatingStarted, FramesDescribed
from p2pcodistill.errors import GroupError

POLL_INTERVAL_S = 0.2
"""How often to look for newer checkpoints."""


def evaluate_teachers(
    model: nn.Module,
    shared: Shared,
    *,
    forward: Forward | None = None,
    published: Published = "all",
    teacher_models: Mapping[str, nn.Module] = MappingProxyType({}),
    quiet_s: float = 600.0,
) -> None:
    """Run a site that does not train: it evaluates its teachers on shared examples, and publishes their predictions.

    It publishes again whenever a teacher's newer checkpoint arrives. It returns when all teachers have finished and
    their last checkpoints are evaluated, after `quiet_s` without a checkpoint, or when the node is stopped. Without
    a node, it returns at once.

    Args:
        model: An instance of the teachers' model. Its weights are ignored.
        shared: The examples on which the teachers are run.
        forward: Runs a teacher on a batch, as in `join`.
        published: Which tensors the teachers send, as in `join`.
        teacher_models: For each teacher whose architecture differs from `model`, an instance of its model, keyed by
            the site's name.
        quiet_s: The timeout in seconds for the next checkpoint.

    Raises:
        GroupError: The site has more than one rank.
    """
    launch = read_group_spec()
    if launch is None and not is_in_job():
        note("no p2pcodistill node has started this script: there is nobody to evaluate")
        return
    if launch is not None and launch.group.num_ranks > 1:
        raise GroupError("a site that only evaluates has one rank: remove group.num_ranks")
    if dist.is_initialized() and dist.get_world_size() > 1:
        raise GroupError("a site that only evaluates has one rank: launch a single process")
    if launch is not None:
        prepare_launch(launch)
        if launch.privacy is not None:
            raise GroupError(
                "[privacy] does not cover the predictions of evaluate_teachers: remove one of the two"
            )
    part = ModelPart.of(model, published)
    others = {name: ModelPart.of(other, published) for name, other in teacher_models.items()}
    exchange = connect(
        find_node(launch, is_rank_zero=True, spec_type=ExchangeSpec), part, others, is_rank_zero=True
    )
    exchange.trains = False
    spec = exchange.spec
    teachers = {name: 1.0 for table in spec.teachers for name in table}
    codistiller = Codistiller(
        part,
        # Teachers with fitted weights would wait until a student needs them, and there is none.
        spec.codistillation.model_copy(update={"averaging_share": 0.0, "weight": 1.0}),
        exchange=exchange,
        teachers=[teachers],
        members=spec.members,
        num_students=0,  # nobody gets the model
        forward=forward,
        run=spec.run,
        published=published,
        teacher_models=others,
    )
    try:
        predictions = SharedPredictions(_Mean(codistiller, part.module, forward or forward_stateless), shared)
        codistiller.report(EvaluatingStarted())
        codistiller.report(FramesDescribed(has_predictions=True))
        evaluated: dict[str, Version] = {}
        changed_s = math.inf
        while not codistiller.stop_requested and time.monotonic() - changed_s < quiet_s:
            codistiller.step()
            newest = codistiller.teacher_versions
            newest = {name: newest[name] for name in codistiller.teacher_weights}
            if newest in ({}, evaluated):
                if teachers and (link := codistiller.context.link) and link.finished.issuperset(teachers):
                    break
                time.sleep(POLL_INTERVAL_S)
                continue
            evaluated = newest
            predictions.renew_alone()
            exchange.publish(predictions.part.take_snapshot(codistiller.num_steps))
            changed_s = time.monotonic()
    finally:
        codistiller.close()


class _Mean(nn.Module):
    """The mean prediction of all teachers that may teach now; that of `model` until there is one."""

    def __init__(self, codistiller: Codistiller, model: nn.Module, forward: Forward) -> None:
        super().__init__()
        self._codistiller, self._model, self._forward = codistiller, model, forward

    def forward(self, *inputs: Any) -> Tensor:
        """The logarithm of the mean probabilities, without those of a ruined teacher."""
        given = inputs[0] if len(inputs) == 1 else inputs
        models = self._codistiller.teacher_models
        teachers = [models[name] for name in self._codistiller.teacher_weights] or [self._model]
        predicted = [self._forward(teacher, given, None)[0].float().softmax(-1) for teacher in teachers]
        return torch.stack(predicted).nanmean(0).log()
