"""What the reference loop keeps in a training checkpoint, when it saves one, and how it goes on from one."""

from __future__ import annotations

import functools
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths
from p2pcodistill.core.telemetry.training_events import TrainingCheckpointed, TrainingRefused
from p2pcodistill.errors import GroupError
from p2pcodistill.migrations.training_state import upgraded_loop
from p2pcodistill.training.data.inventory import Inventory
from p2pcodistill.training.tasks.device import require_same_device
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoint, TrainingCheckpoints
from p2pcodistill.training.trainer.corrected_data import load_fitting, read_by, why_refused
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.rng import random_states, restore_random_states
from p2pcodistill.training.trainer.state import TrainingState

MAX_SAVING_RATIO = 0.05
"""The time that training a large model may spend on writing checkpoints, divided by that for training."""
LARGE_MODEL_PARAMETERS = 10_000_000


def open_checkpoints(
    learner: Learner, control_group: dist.ProcessGroup | None
) -> tuple[TrainingCheckpoints, TrainingCheckpoint | None]:
    """The run's checkpoints, and the one to resume from. The length of the run that it holds counts from now on."""
    spec, device = learner.spec, learner.device
    checkpoints = TrainingCheckpoints(
        spec.training_folder,
        control_group,
        kept_interval_steps=spec.training.kept_checkpoint_interval_steps,
        maps_files=device.type == "cuda",
    )
    if (checkpoint := load_fitting(checkpoints, learner.model)) is None:
        return checkpoints, None
    checkpoint = replace(checkpoint, shared=upgraded_loop(checkpoint.shared))
    if spec.group.device == "auto":
        require_same_device(checkpoint.shared["device"], device)
    if checkpoint.earlier_ranks and learner.offers.resume_from_ranks is None:
        num_earlier = len(checkpoint.earlier_ranks)
        raise GroupError(
            f"the training checkpoint of step {checkpoint.step} is of {num_earlier} rank(s), and this task cannot "
            f"deal its data anew: set group.num_ranks = {num_earlier}, or give the task a method resume_from_ranks"
        )
    if spec.training.num_passes:
        learner.take_length(checkpoint.shared["num_steps"] or spec.training.num_steps)
    return checkpoints, checkpoint


class Restarts:
    """Saves and resumes the training of a `learner`. `Training` explains the other arguments."""

    def __init__(
        self,
        learner: Learner,
        state: TrainingState,
        codistiller: Codistiller,
        checkpoints: TrainingCheckpoints,
        *,
        num_workers: int,
        may_diverge: bool,
    ) -> None:
        self._learner, self._state, self._codistiller = learner, state, codistiller
        self._checkpoints, self._num_workers, self._may_diverge = checkpoints, num_workers, may_diverge
        self._rollback = 0 if codistiller.exchanging is None else codistiller.exchanging.rollback
        self._has_abandoned_checkpoints = False
        self._data: object = None  # on rank 0: the inventory of the data that are read now
        self._trained_data: object = None
        self._saved_step, self._saved_s, self._saving_took_s = 0, 0.0, [0.0]

    # --- saving -------------------------------------------------------------------------------------------------------

    def note_update(self) -> None:
        """The model has learnt from the present data."""
        self._trained_data = self._data

    def outdate(self) -> None:
        """The model has other weights than the training checkpoint of this step."""
        self._saved_step = 0

    def replace_abandoned(self, pooled_counts: object) -> None:
        """After a rollback, the old checkpoints stay until this new one can take over their place in the data."""
        if self._has_abandoned_checkpoints:
            if self._state.rank == 0:
                RunPaths(self._learner.spec.training_folder.parent).set_aside()
            self._saved_step = -1
            self.save(pooled_counts)

    def is_worth_saving(self) -> bool:
        """Whether a checkpoint is due that is worth the time for which all ranks wait; they agree on this."""
        kept_interval_steps = self._learner.spec.training.kept_checkpoint_interval_steps
        num_parameters = sum(parameter.numel() for parameter in self._learner.model.parameters())
        if num_parameters < LARGE_MODEL_PARAMETERS or (
            kept_interval_steps and self._state.step % kept_interval_steps == 0
        ):
            return True
        has_trained_s = self._state.clock() - self._saved_s
        # The shorter of the last two: a disk may have hung once.
        return self._checkpoints.all_agree(has_trained_s * MAX_SAVING_RATIO >= min(self._saving_took_s))

    def save(self, pooled_counts: object) -> None:
        """Unless this step has been saved. `pooled_counts` are those of `OpeningSums`."""
        learner, state = self._learner, self._state
        if self._saved_step == state.step:
            return
        self.refuse_divergence()
        start_s = state.clock()
        shared = {
            "model": kept_state(learner.model, keeps_frozen=learner.offers.published == "all"),
            "optimizer": state.optimizer.state_dict(),
            "average": None if state.average is None else state.average.state_dict(),
            "duration_s": state.duration_s,
            "rollback": self._rollback,
            "data": self._trained_data,
            "device": learner.device.type,
            "num_steps": learner.spec.training.num_steps,
            "pooled_counts": pooled_counts,
        }
        own = {
            "task": learner.task.state_dict(),
            "state": state.carried,
            "smoothing": state.smoothing.state_dict(),
            "codistiller": self._codistiller.state_dict(sharded=True),
            "random": random_states(learner.device),
        }
        self._checkpoints.save(state.step, shared=shared, own=own)
        self._saved_step, self._saved_s = state.step, state.clock()
        took_s = self._saved_s - start_s
        self._saving_took_s = [*self._saving_took_s[-1:], took_s]
        self._codistiller.report(TrainingCheckpointed(state.step, took_s))

    def refuse_divergence(self) -> None:
        """Raise GroupError if the weights are not finite, unless they may diverge."""
        if self._may_diverge:
            return
        model, step = self._learner.model, self._state.step
        if not torch.stack([torch.isfinite(parameter).all() for parameter in model.parameters()]).all():
            raise GroupError(
                f"training has diverged: weights are not finite after step {step}. To resume from the last training "
                f"checkpoint (step {self._saved_step}), lower training.learning_rate, both in the site's file and in "
                f"{self._learner.spec.model_path.with_name(CONFIG_FILE)}"
            )

    # --- resuming -----------------------------------------------------------------------------------------------------

    def resume(self, checkpoint: TrainingCheckpoint | None) -> TrainingCheckpoint | None:
        """Returns the `checkpoint` if training goes on from it. Raises GroupError if the data have changed too much."""
        if checkpoint is not None and checkpoint.shared["rollback"] < self._rollback:
            self._resume_data(checkpoint)
            self._has_abandoned_checkpoints = True
            checkpoint = None
        self._compare_data(checkpoint)
        if checkpoint is not None:
            self._resume(checkpoint)
        self._saved_s = self._state.clock()
        return checkpoint

    def _compare_data(self, checkpoint: TrainingCheckpoint | None) -> None:
        """Raise GroupError if the `checkpoint` has learnt from data that the result must not contain."""
        learner, spec, codistiller = self._learner, self._learner.spec, self._codistiller
        why = None
        if self._state.rank == 0:
            choose = functools.partial(read_by, spec.task.name)
            inventory = Inventory(
                spec.task.data,
                learner.offers.num_examples or 0,
                spec.training_folder.parent,
                choose,
                is_corpus=spec.task.name == "language-model",
            )
            self._data = self._trained_data = inventory.state_dict()
            if checkpoint is not None and checkpoint.step and (saved := checkpoint.shared["data"]):
                self._trained_data, change = saved, inventory.compare(saved)
                is_trained = not learner.has_budget and checkpoint.step >= spec.training.num_steps
                why = why_refused(spec, change, is_trained=is_trained)
                if codistiller.exchanging is not None:
                    codistiller.exchanging.has_other_data = change != "same"
        if why := codistiller.context.ranks.broadcast_object(why):
            codistiller.report(TrainingRefused(0))
            try:
                raise GroupError(why)
            finally:
                codistiller.close()

    def _resume(self, checkpoint: TrainingCheckpoint) -> None:
        learner, state = self._learner, self._state
        state.step = self._saved_step = checkpoint.step
        restore_weights(
            learner.model, checkpoint.shared["model"], keeps_frozen=learner.offers.published == "all"
        )
        state.optimizer.load_state_dict(checkpoint.shared["optimizer"])
        state.earlier_s = checkpoint.shared["duration_s"]
        if state.average is not None and checkpoint.shared["average"] is not None:
            state.average.load_state_dict(checkpoint.shared["average"])
        state.smoothing.load_state_dict(checkpoint.own["smoothing"], learner.device)
        if checkpoint.earlier_ranks:
            self._resume_from_other_ranks(checkpoint)
            return
        learner.task.load_state_dict(checkpoint.own["task"])
        state.carried = map_tensors(lambda tensor: tensor.to(learner.device), checkpoint.own["state"])
        self._codistiller.load_state_dict(checkpoint.own["codistiller"])
        restore_random_states(checkpoint.own["random"], learner.device)

    def _resume_data(self, checkpoint: TrainingCheckpoint) -> None:
        """After a rollback, only the data go on: the batches that led to a spike do not come again."""
        if not checkpoint.earlier_ranks:
            self._learner.task.load_state_dict(checkpoint.own["task"])
            restore_random_states(checkpoint.own["random"], self._learner.device)
        elif self._learner.offers.resume_from_ranks is not None:
            self._learner.offers.resume_from_ranks([each["task"] for each in checkpoint.earlier_ranks])

    def _resume_from_other_ranks(self, checkpoint: TrainingCheckpoint) -> None:
        """The data are dealt anew, so carried states are dropped. A new rank draws random numbers from its own seed."""
        num_earlier = len(checkpoint.earlier_ranks)
        assert self._learner.offers.resume_from_ranks is not None, "the checkpoint would have been refused"
        self._learner.offers.resume_from_ranks([each["task"] for each in checkpoint.earlier_ranks])
        fragments = ChainMap(*(each["codistiller"].get("fragments", {}) for each in checkpoint.earlier_ranks))
        self._codistiller.load_state_dict(checkpoint.own["codistiller"] | {"fragments": fragments})
        self._codistiller.reset_state()
        if self._state.rank < num_earlier:
            restore_random_states(checkpoint.own["random"], self._learner.device)
        batch_size = self._learner.spec.training.step_batch_size
        before, now = batch_size * num_earlier, batch_size * self._num_workers
        self._codistiller.context.warn(
            f"step {checkpoint.step} was saved by {num_earlier} rank(s), and there are {self._num_workers} now: the "
            f"site's batch changes from {before} to {now}"
        )


def kept_state(model: nn.Module, *, keeps_frozen: bool) -> dict[str, Tensor]:
    """What a restart needs of `model`. Frozen weights that do not travel are loaded again from where they came."""
    parameters = model.named_parameters(remove_duplicate=False)
    left_out = {name for name, parameter in parameters if not (keeps_frozen or parameter.requires_grad)}
    return {name: tensor for name, tensor in model.state_dict().items() if name not in left_out}


def restore_weights(model: nn.Module, saved: Mapping[str, Tensor], *, keeps_frozen: bool) -> None:
    """Load what `kept_state` has returned. Raises GroupError if that does not fit."""
    loaded = model.load_state_dict(saved, strict=keeps_frozen)
    trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    if lost := [*loaded.unexpected_keys, *trained.intersection(loaded.missing_keys)]:
        raise GroupError(
            f"the training checkpoint does not fit the model, beginning with {lost[0]!r}: install the versions of "
            "transformers and peft that the run began with, or start a new run"
        )
