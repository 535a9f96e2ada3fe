"""What a site does by itself after its run: it codistils its own model, trains one alone, and says which to use."""

from __future__ import annotations

import math

from p2pcodistill.core.runfolder import OWN_PROGRESS_FOLDER
from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN
from p2pcodistill.own_model.own_training import Measured, make_own_model, own_steps
from p2pcodistill.training.trainer.home.baseline import train_baseline
from p2pcodistill.training.trainer.home.own_loop import OwnLoop
from p2pcodistill.training.trainer.home.verdict import announce, choose, measure
from p2pcodistill.training.trainer.loop import Training


def finish_at_home(training: Training) -> None:
    """On every rank, once `training` has ended with its final model: do as much of that as the site's file asks for.

    If the node asks to stop meanwhile, the next start goes on from there.
    """
    learner, codistiller = training.learner, training.codistiller
    spec, wants_own = learner.spec, codistiller.own_model_share > 0
    doubt = learner.offers.doubt_convergence
    if doubt is not None and training.is_rank_zero and (warning := doubt(training.state.kept_model)):
        codistiller.context.warn(warning)
    measured = {OWN: codistil_own_model(training)} if wants_own else {}
    if spec.trains_baseline and not codistiller.votes_to_stop():
        measured[LONE] = train_baseline(training) or Measured(math.nan, {})  # it has diverged, or was stopped
    if (wants_own or spec.trains_baseline) and not codistiller.votes_to_stop() and training.is_rank_zero:
        measured[GLOBAL] = measure(learner, training.state.kept_model)
        choice = choose(learner, {name: of for name, of in measured.items() if of is not None})
        announce(choice, spec.model_path.parent, _digest_of(training), codistiller.report)


def codistil_own_model(training: Training) -> Measured | None:
    """On every rank: make and save the own model of a `training` that has ended with a global one; see `make_own_model`."""
    spec, codistiller = training.learner.spec, training.codistiller
    return make_own_model(
        codistiller,
        OwnLoop(
            training.learner, training.student, codistiller.context.ranks, shift_K=codistiller.logit_shift
        ),
        num_steps=own_steps(codistiller.own_model_share, spec.training.num_steps),
        digest=_digest_of(training),
        folder=spec.training_folder / OWN_PROGRESS_FOLDER,
    )


def _digest_of(training: Training) -> str:
    finished = training.codistiller.global_model
    return "" if finished is None else finished.digest
