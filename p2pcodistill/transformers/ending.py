"""What a `Trainer` does after its last update: it takes the global model, and codistils the site's own from it."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from transformers.trainer_utils import sort_checkpoints

from p2pcodistill.assembly.exports import Export, note_export
from p2pcodistill.assembly.this_site import read_simulation
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.runfolder import RECOMMENDATION_FILE
from p2pcodistill.core.strategies.divergence import may_checkpoint
from p2pcodistill.federated.global_model.description import describe_global_model
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.own_model.choice import OWN
from p2pcodistill.own_model.own_model import OwnModel
from p2pcodistill.own_model.own_training import (
    Measured,
    make_own_model,
    own_steps,
    recommend_one,
    shift_last_bias,
    student_of,
)
from p2pcodistill.own_model.recommendation import forget, retire_unless_for
from p2pcodistill.results.writing import staged_as, write_result
from p2pcodistill.transformers.checkpoints import is_of_site, is_replaceable
from p2pcodistill.transformers.logits import fit_to_copy
from p2pcodistill.transformers.trials import on_trial, replaced

OWN_MODEL_FOLDER, GLOBAL_MODEL_FOLDER, FINAL_MODEL_FOLDER = "own-model", "global-model", "final-model"


def end_training(trainer: Any) -> None:
    """On every rank of a `trainer` that `codistil` has prepared: end with the global model or, if sites average, with the
    mean of their last weights if that is better."""
    codistiller, can_evaluate = trainer.codistiller, trainer.eval_dataset is not None
    updates = trainer.codistilled_updates

    def evaluate() -> float:
        return float(trainer.evaluate().get(f"{trainer.evaluation_prefix}loss", math.inf))

    if trainer.args.load_best_model_at_end and not (codistiller.has_global_model or trainer.is_cut_short):
        codistiller.publish(has_changed=True)
    # Outside of training, some evaluations leave the model in half precision.
    with replaced(trainer, is_in_train=True):
        with on_trial(trainer):
            updates.finish(evaluate if can_evaluate else None, Path(trainer.args.output_dir))
        if codistiller.stop_requested:  # the trainer may have made all of its steps
            updates.conclude()
            return
        if codistiller.has_global_model:
            _end_at_home(trainer, evaluate() if can_evaluate else math.nan)
        else:
            has_evaluated = codistiller.ending.has_changed or trainer.args.eval_strategy != "no"
            if codistiller.ending.has_changed:
                _save_final_weights(trainer)
            elif trainer.args.should_save and is_of_site(
                kept := _kept_checkpoint(trainer), trainer.codistillation_site
            ):
                export(trainer, "kept", kept)
            # A simulation compares the final models.
            if can_evaluate and (
                read_simulation() is not None or (has_evaluated and updates.lacks_final_loss())
            ):
                evaluate()
        with on_trial(trainer):
            updates.conclude()
        if not codistiller.stop_requested:
            _keep_only_the_best(trainer)


def export(trainer: Any, which: Export, folder: Path) -> None:
    """Have the node's last screen name this `folder`, unless it only has the shards of FSDP2."""
    if trainer.codistillation_site and trainer.is_world_process_zero() and any(folder.rglob("*.safetensors")):
        note_export(which, folder, trainer.codistiller.num_steps)


def _kept_checkpoint(trainer: Any) -> Path:
    """The one that has, or would have, the weights with which the trainer's own loop has ended."""
    if trainer.args.load_best_model_at_end and (best := trainer.state.best_model_checkpoint):
        return Path(best)
    return Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")


def _keep_only_the_best(trainer: Any) -> None:
    """What `save_total_limit=1` means at the end of training."""
    args, best = trainer.args, trainer.state.best_model_checkpoint
    if args.should_save and best and args.save_total_limit == 1:
        for checkpoint in sort_checkpoints(args.output_dir):
            if not Path(checkpoint).samefile(best):
                shutil.rmtree(checkpoint, ignore_errors=True)


def _save_final_weights(trainer: Any) -> None:
    """Put them into the checkpoint that has the weights from before the ending, which is the one that users load. If that
    cannot be, they get a folder of their own. A trainer that writes no checkpoints leaves saving to the script."""
    args, best, context = trainer.args, trainer.state.best_model_checkpoint, trainer.codistiller.context
    if args.save_strategy == "no" or not may_checkpoint(context):
        return
    last = Path(args.output_dir, f"checkpoint-{trainer.state.global_step}")
    checkpoint = _kept_checkpoint(trainer)
    # The mean was chosen by the loss, and may be worse by another metric.
    is_by_loss = (
        f"eval_{str(args.metric_for_best_model).removeprefix('eval_')}" == f"{trainer.evaluation_prefix}loss"
    )
    may_replace = (is_by_loss or not best or Path(best) != checkpoint) and not trainer.is_fsdp_enabled
    is_doomed = best and args.save_total_limit == 1 and Path(best) != checkpoint  # see `_keep_only_the_best`
    may_replace = (
        may_replace and not is_doomed and is_replaceable(checkpoint, last.parent, trainer.codistillation_site)
    )
    if context.ranks.broadcast_object(may_replace):
        staged = last.with_name("_final-weights")
        if args.should_save:
            forget(staged)  # whatever a kill has left
        trainer.save_weights(str(staged))
        if args.should_save:
            for file in sorted(each for each in staged.rglob("*") if each.is_file()):
                os.renames(file, checkpoint / file.relative_to(staged))  # the folder goes with its last file
            if is_replaceable(last, last.parent, trainer.codistillation_site):
                trainer.save_codistiller(last)  # a restart from there takes no second mean
        export(trainer, "kept", checkpoint)
    else:
        folder = last.with_name(f"{'_' if args.push_to_hub else ''}{FINAL_MODEL_FOLDER}")
        _save_as(trainer, folder)
        context.warn(f"no checkpoint has the final weights: load {folder}", topic="checkpoint")
        export(trainer, "kept", folder)
    context.ranks.barrier()  # the script may load it on any rank


def _end_at_home(trainer: Any, global_loss: float) -> None:
    codistiller, output = trainer.codistiller, Path(trainer.args.output_dir)
    # The trainer uploads all that is in its folder, except for names that begin with an underscore.
    hidden = "_" if trainer.args.push_to_hub else ""
    folder, file = output / f"{hidden}{OWN_MODEL_FOLDER}", output / f"{hidden}{RECOMMENDATION_FILE}"
    digest = codistiller.global_model.digest if codistiller.global_model else ""
    global_folder = output / f"{hidden}{GLOBAL_MODEL_FOLDER}"
    if not may_checkpoint(codistiller.context):
        return
    if digest:
        retire_unless_for(digest, file, folder, global_folder)
    if not codistiller.own_model_share:
        return
    # The script only saves the global model when `train` returns, which an error or the end of the job may prevent.
    _save_as(trainer, global_folder, codistiller.global_model)
    export(trainer, "kept", global_folder)
    own = make_own_model(
        codistiller,
        _OwnLoop(trainer, folder),
        num_steps=own_steps(codistiller.own_model_share, codistiller.num_steps),
        digest=digest,
        folder=output / f"_{OWN_MODEL_FOLDER}-progress",
    )
    if not codistiller.votes_to_stop():
        recommend_one(codistiller, own, global_loss, file, {OWN: folder})
        if own is not None:
            export(trainer, "own", folder)


def _save_as(trainer: Any, folder: Path, finished: GlobalModelFinished | None = None) -> None:
    """Save the model as it is now, and describe it if it is the `finished` global one. `folder` is never half written."""

    def write(staged: Path) -> None:
        trainer.save_weights(str(staged))
        if finished is not None:
            describe_global_model(staged, finished)

    if trainer.args.should_save:
        folder.parent.mkdir(parents=True, exist_ok=True)
        write_result(folder, write)
    else:
        trainer.save_weights(str(staged_as(folder)))


class _OwnLoop:
    """Implements `own_training.Loop` with the trainer's own `training_step`, data and optimizer, without callbacks."""

    def __init__(self, trainer: Any, folder: Path) -> None:
        self._trainer, self._folder = trainer, folder
        self.groups = trainer.optimizer.param_groups
        self.peak_rates = [group.get("initial_lr", trainer.args.learning_rate) for group in self.groups]
        self._batches: Iterator[Any] | None = None

    @contextlib.contextmanager
    def student_of(self, codistiller: Codistiller) -> Iterator[OwnModel]:
        trainer = self._trainer
        if trainer.corrects_labels:
            shift_last_bias(codistiller)
        with fit_to_copy(trainer.model):
            own = student_of(codistiller)
        is_training = trainer.model.training
        try:
            with replaced(trainer.callback_handler, callbacks=[]), replaced(trainer, own_model=own):
                yield own
        finally:
            trainer.model.train(is_training)
            trainer.model.zero_grad()

    def update(self, step: int) -> None:
        trainer, args = self._trainer, self._trainer.args
        self._batches = self._batches or self._endless(first_epoch=math.ceil(trainer.state.epoch or 0) + step)
        batches, num_items = trainer.get_batch_samples(
            self._batches, args.gradient_accumulation_steps, args.device
        )
        trainer.current_gradient_accumulation_steps = len(batches)
        trainer.accelerator.sync_gradients = True
        for inputs in batches:
            trainer.training_step(trainer.model_wrapped, inputs, num_items)
        if args.max_grad_norm:
            trainer.accelerator.clip_grad_norm_(trainer.model_wrapped.parameters(), args.max_grad_norm)
        trainer.optimizer.step()
        trainer.model_wrapped.zero_grad()

    def _endless(self, first_epoch: int) -> Iterator[Any]:
        loader, has_batches = self._trainer.get_train_dataloader(), True
        for epoch in itertools.count(first_epoch):
            if not has_batches:
                raise ValueError("the training data cannot be read once more")
            if hasattr(loader, "set_epoch"):
                loader.set_epoch(epoch)
            has_batches = False
            for batch in loader:
                has_batches = True
                yield batch

    def state_dict(self) -> dict[str, Any]:
        return {}  # the optimizer goes on from the trainer's checkpoint, and the data with a new epoch

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass

    def save(self) -> None:
        _save_as(self._trainer, self._folder)

    def measure(self) -> Measured:
        trainer = self._trainer
        metrics = {} if trainer.eval_dataset is None else trainer.evaluate(metric_key_prefix="eval_own")
        name = f"eval_own{trainer.evaluation_prefix.removeprefix('eval')}loss"
        return Measured(float(metrics.get(name, math.nan)), {})
