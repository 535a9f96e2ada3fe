"""Makes a site's own model from a saved global one, without a node: later, or at a site that has only received the model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.runfolder import OWN_PROGRESS_FOLDER
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.migrations.training_state import upgraded_loop
from p2pcodistill.own_model.own_training import Measured, make_own_model
from p2pcodistill.own_model.recommendation import digest_in
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.config.length import budget_of, of_length
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoints
from p2pcodistill.training.trainer.home.loading import load_weights
from p2pcodistill.training.trainer.home.own_loop import OwnLoop, read_logit_shift
from p2pcodistill.training.trainer.learner import Learner


def has_open_length(spec: GroupSpec) -> bool:
    """Whether only the run itself finds out how many steps it makes."""
    return bool(spec.training.num_passes or budget_of(spec.global_model))


def with_its_length(spec: GroupSpec) -> GroupSpec:
    """`spec` with the steps that its run has derived from its passes or its budget; unchanged if no checkpoint tells any."""
    shared = (
        TrainingCheckpoints(spec.training_folder, None).newest_shared() if has_open_length(spec) else None
    )
    if shared is None or (num_steps := upgraded_loop(shared)["num_steps"]) is None:
        return spec
    table = spec.global_model and spec.global_model.model_copy(update={"num_tokens": None})
    return spec.model_copy(update={"training": of_length(spec.training, num_steps), "global_model": table})


def codistil_saved(
    spec: GroupSpec, model: Path, *, num_steps: int, report: Callable[[Event], None], made_from: str = ""
) -> tuple[Learner, Measured | None]:
    """Make the own model of the global `model` on one device, and save it beside the `model_path` of `spec`.

    It trains for `num_steps`. What an interrupted call has left counts if it was `made_from` the same.
    Returns the learner, which holds the global model, and the figures of the own one; None after a warning if that has
    failed. Raises UserError.
    """
    learner = Learner(spec, choose_device(spec.group, num_local_ranks=1, local_rank=0))
    load_weights(learner, model)
    codistiller = Codistiller(
        learner.model,
        CodistillationConfig(),
        exchange=None,
        teachers=[],
        forward=learner.task.forward,
        published=learner.offers.published,
        **learner.offers.meaning(learner.task, is_custom=isinstance(spec.task, CustomTaskConfig)),
    )
    digest = digest_in(model, model.parent)
    return learner, make_own_model(
        codistiller,
        OwnLoop(learner, learner.model, codistiller.context.ranks, shift_K=read_logit_shift(spec, digest)),
        num_steps=num_steps,
        digest=digest + made_from,
        folder=spec.training_folder / OWN_PROGRESS_FOLDER,
        report=report,
    )
