"""The callback that gives a Lightning module its codistiller."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sized
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.utilities import CombinedLoader
from torch import Tensor
from torch.utils.data import SubsetRandomSampler

from p2pcodistill.assembly.exports import forget_exports
from p2pcodistill.assembly.joining import WEIGHT_FOLLOWS, check_options, join, record_rows
from p2pcodistill.assembly.simulated import check_trial, held_out_of
from p2pcodistill.assembly.this_site import read_simulation
from p2pcodistill.assembly.updates import Updates, describe_site
from p2pcodistill.codistiller import Codistiller, idle_codistiller
from p2pcodistill.core.checks.replicas import sample_of
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.hooks import add_attribute, remove_attribute
from p2pcodistill.core.models.part import Published
from p2pcodistill.core.strategies.divergence import may_checkpoint
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.lightning.budget import LightningBudget
from p2pcodistill.lightning.checkpoints import Checkpoints
from p2pcodistill.lightning.ending import (
    end_training,
    last_checkpoint,
    on_trial,
    save_at_stop,
    save_results,
    validate,
)
from p2pcodistill.lightning.length import updates_left
from p2pcodistill.lightning.other_callbacks import Bracket
from p2pcodistill.lightning.validation import ValidationLoss, logged_figures
from p2pcodistill.own_model.events import OTHER_MODEL_TESTED


class Codistillation(Callback):  # type: ignore[misc]
    """Gives the module a `codistiller` while it is fitted, and takes care of it.

    If the site's file has the table `[global_model]`, the module is the global model when `fit` returns, and so is
    `last.ckpt`. To correct for label shift, pass `class_counts`, and compute the loss from `codistiller.correct(logits)`.
    The site's own model is then codistilled from it, and saved as `own-model.ckpt`, beside a `recommendation.json`.
    A moving average of the weights does not replace the global model.

    Otherwise, each `ModelCheckpoint` is offered the final weights, such as a last mean, like those of an epoch. The node
    reports, and neighbours get, what `ckpt_path="best"` loads.

    With a budget of tokens (`global_model.num_tokens`, or `num_tokens=`), the trainer trains until that is spent. Its
    `max_steps` or `max_epochs` then only give the schedule its shape. Calls of `codistiller.loss` count the tokens.

    Asked to stop, the trainer writes `last.ckpt` and ends, from which `fit(ckpt_path="last")` resumes. The trial steps of
    Lightning's `Tuner` have no teachers.

    What the module logs as `train_loss`, `val_loss` and `val_...` also reaches the node, as do `val/loss` and the like.
    The callback logs `distillation_loss` beside it.

    Args:
        published: What travels. By default, only weights that need a gradient when training begins; choose `"all"` if
            others change, such as those of a momentum encoder.
        log_metrics: Log `codistiller.metrics()` to the trainer's loggers, every `log_every_n_steps`. It is off by default,
            because the keys contain the neighbours' names.
        **options: The other keywords of `p2pcodistill.join`, such as `outputs`. By default, teachers are called like the
            module itself.

    Raises:
        TypeError: An option is no keyword of `join`.

    Examples:
        ```python
        trainer = lightning.Trainer(callbacks=[p2pcodistill.lightning.Codistillation()])
        ```
    """

    def __init__(
        self, *, published: Published = "trained", log_metrics: bool = False, **options: Any
    ) -> None:
        check_options(options, "Codistillation")
        self._options = {"published": published, **options}
        self._logs_metrics = log_metrics
        self._codistiller: Codistiller | None = None
        self._updates: Updates | None = None
        self._saved: Mapping[str, Any] = {}
        self._bracket: Bracket | None = None
        self._budget: LightningBudget | None = None
        self._validation: ValidationLoss | None = None
        self._step = 0
        self._checkpoints: Checkpoints | None = None
        self._can_validate = self._has_new_weights = False
        self._global_samples: dict[str, Tensor] = {}
        self._hidden = _hide_single_rank()
        if GROUP_SPEC_VARIABLE in os.environ:
            # The node has launched this script. Lightning would take the tasks of the node's job for the ranks.
            SLURMEnvironment.detect = staticmethod(lambda: False)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        _require_all_devices(trainer)
        if trainer.world_size == 1:
            os.environ.update(self._hidden)
        # The tuner trains before `on_fit_start`, without any callbacks, and `validation_step` may call `loss`.
        if stage == "fit" or self._codistiller is None:
            add_attribute(pl_module, "codistiller", idle_codistiller())

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage == "fit" or self._codistiller is None:
            remove_attribute(pl_module, "codistiller")
            self._release_trainer()

    def _release_trainer(self) -> None:
        """Leave the trainer with the callbacks and limits that it had."""
        if self._bracket is not None:
            self._bracket.remove()
        if self._budget is not None:
            self._budget.release()
        self._bracket = self._budget = self._validation = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        options: dict[str, Any] = {"weight": WEIGHT_FOLLOWS, **self._options}
        if trainer.is_global_zero:
            forget_exports()
        try:
            pl_module.codistiller = self._codistiller = join(pl_module, **options)
        except GroupError:
            _require_all_ranks(trainer)
            raise
        if pl_module._compiler_ctx is not None:  # Dynamo would compile the bookkeeping anew for each step
            vars(self._codistiller)["loss"] = torch.compiler.disable(self._codistiller.loss)  # type: ignore[no-untyped-call]
        self._codistiller.sums.num_rows = self._options.get("weight")
        if self._codistiller.has_budget:
            self._budget = LightningBudget(trainer, self._codistiller)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._budget is not None:
            self._budget.take_schedulers()
        self._begin(trainer, pl_module.codistiller)
        lacking = None if trainer.enable_validation else "a validation loader"
        check_trial(pl_module.codistiller, trainer.estimated_stepping_batches, lacking)
        if trainer.enable_validation and self._options.get("validate") is None:
            self._validation = ValidationLoss(trainer)
        pl_module.codistiller.context.validator.serve(
            validate=self._validation,
            advice="give the trainer a validation loader, and log val_loss in validation_step",
            is_loss=False,
        )
        if self._budget is not None:
            self._budget.follow()

    def _begin(self, trainer: Trainer, codistiller: Codistiller) -> None:
        self._step = trainer.global_step
        self._checkpoints = Checkpoints(trainer, codistiller, self)
        site = _site_of(trainer)
        record_rows(codistiller, site["weight"])
        if codistiller.has_global_model:
            describe_site(codistiller, site, self._options)
            module = trainer.lightning_module
            self._bracket = Bracket(
                trainer,
                lambda: self._finish_validating(trainer, module),
                lambda: self._save(trainer, module),
                codistiller.context.warn,
            )
        if self._step > 0:
            # A checkpoint that was made without codistillation only tells the step.
            codistiller.load_state_dict(self._saved or self.state_dict() | {"num_steps": self._step})
            self._saved = {}  # several times as large as the model, on every rank
        self._updates = Updates(codistiller, min(self._step, codistiller.num_steps), _num_steps_of(trainer))

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        if trainer.global_step == self._step or self._updates is None:
            return  # gradients are still being accumulated
        self._step = trainer.global_step
        codistiller = pl_module.codistiller
        if (fit := codistiller.context.fit) is not None and math.isfinite(trainer.num_training_batches):
            fit.repeats.reported_passes = trainer.current_epoch
        self._updates.step(
            is_last=self._budget is None and _is_last_step(trainer),
            num_left=updates_left(trainer, codistiller.num_steps + 1),
        )
        if self._budget is not None:
            self._budget.follow()
        if trainer.log_every_n_steps and self._step % trainer.log_every_n_steps == 0:
            self._log(trainer, pl_module)
        if codistiller.stop_requested:
            end_training(trainer)
            if may_checkpoint(codistiller.context):
                save_at_stop(trainer, is_within_epoch=not (trainer.is_last_batch or _is_last_step(trainer)))

    def _log(self, trainer: Trainer, pl_module: LightningModule) -> None:
        codistiller = pl_module.codistiller
        if (loss := logged_figures(trainer, "train").get("loss")) is not None:
            codistiller.log(loss=loss)
        if codistiller.last_distillation_loss is not None:
            pl_module.log("distillation_loss", codistiller.last_distillation_loss)
        if self._logs_metrics and trainer.is_global_zero:
            metrics = {name: float(value) for name, value in codistiller.metrics().items()}
            metrics.pop("distillation_loss", None)  # logged above, on every rank
            # `log_dict` would copy each number to the GPU, which blocks, and round it to float32.
            step = trainer.fit_loop.epoch_loop._batches_that_stepped  # as in Lightning's own logging
            for logger in trainer.loggers:
                logger.log_metrics(metrics, step=step)

    def on_validation_batch_start(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        if (
            self._codistiller is not None
            and not dataloader_idx
            and (held_out := held_out_of(self._codistiller))
        ):
            if not batch_idx:
                held_out.clear()
            held_out.add_batch(batch)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        metrics = logged_figures(trainer, "val")
        if (
            "loss" not in metrics
            and self._codistiller is not None
            and trainer.is_global_zero
            and read_simulation()
        ):
            why = 'the comparison with training alone needs losses: call self.log("val_loss", ...) in validation_step'
            if not trainer.sanity_checking:  # some modules log nothing there
                raise ConfigError(why)
            warn(why)
        if not trainer.sanity_checking and self._codistiller is not None and "loss" in metrics:
            self._codistiller.log(val_loss=metrics.pop("loss"), **metrics)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._bracket is None:
            self._finish_validating(trainer, pl_module)
            self._save(trainer, pl_module)

    def _finish_validating(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # All ranks have to validate or none, also if only rank 0 logs the loss.
        has_loss = trainer.enable_validation and "loss" in logged_figures(trainer, "val")
        has_loss |= trainer.enable_validation and read_simulation() is not None
        self._finish(trainer, pl_module, can_validate=trainer.strategy.broadcast(has_loss))

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Resumed from the last step, Lightning skips training and its hooks.
        if self._codistiller is not None:
            self._begin(trainer, self._codistiller)
            has_own_model = self._codistiller.is_connected and not self._codistiller.has_global_model
            if has_own_model:
                trainer.strategy.model_to_device()  # it has been torn down
            self._finish(trainer, pl_module, can_validate=has_own_model and trainer.enable_validation)
            self._save(trainer, pl_module)
            if has_own_model:
                pl_module.cpu()
        elif self._bracket is not None:  # the module's own hook comes after all callbacks
            self._bracket.restore()

    def _finish(self, trainer: Trainer, pl_module: LightningModule, *, can_validate: bool) -> None:
        codistiller = pl_module.codistiller
        assert self._updates is not None, "training has begun"
        # With a correction, the validation loss is for the classes of all sites, and would blame members for theirs.
        is_fair = can_validate and codistiller.logit_shift is None
        with on_trial(trainer, self):
            folder = last_checkpoint(trainer).parent if trainer.checkpoint_callbacks else None
            self._updates.finish((lambda: validate(trainer)) if is_fair else None, folder)
        self._can_validate = can_validate and not codistiller.stop_requested
        self._has_new_weights = (
            self._updates.lacks_final_loss() if can_validate else codistiller.ending.has_changed
        )
        if self._has_new_weights or read_simulation() is not None:  # which compares the final models
            self._log_validation(trainer, pl_module)
        self._saved = codistiller.state_dict()  # for checkpoints that are written after the end
        if self._bracket is not None and not codistiller.stop_requested:
            self._bracket.keep(codistiller.context.teachers.student)

    def _log_validation(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._can_validate:
            validate(trainer)
            self.on_validation_end(trainer, pl_module)

    def _save(self, trainer: Trainer, pl_module: LightningModule) -> None:
        assert self._updates is not None and self._checkpoints is not None, "training has begun"
        if self._bracket is not None:
            self._bracket.restore()
        if not (codistiller := pl_module.codistiller).ending.is_cut_short:
            if (
                not codistiller.stop_requested
                and trainer.checkpoint_callbacks
                and may_checkpoint(codistiller.context)
            ):
                self._checkpoints.offer_final_weights(are_new=self._has_new_weights)
                save_results(trainer, pl_module)
            with (
                self._checkpoints.kept_in_module(
                    lambda: self._log_validation(trainer, pl_module)
                ) as is_other,
                on_trial(trainer, self),
            ):
                self._updates.conclude(has_changed=is_other)
        if pl_module.codistiller.global_model is not None:
            self._global_samples = _samples_of(pl_module)
        self._end(pl_module)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: Any) -> None:
        if self._checkpoints is not None:
            self._checkpoints.note_saving()

    def on_test_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._global_samples and self._codistiller is None:
            now = _samples_of(pl_module)
            if any(
                not now[name].equal(of.to(now[name]))
                for name, of in self._global_samples.items()
                if name in now
            ):
                warn(OTHER_MODEL_TESTED)

    on_validation_start = on_predict_start = on_test_start

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._release_trainer()
        if self._codistiller is not None:
            self._end(pl_module)

    def _end(self, pl_module: LightningModule) -> None:
        pl_module.codistiller.close()
        remove_attribute(pl_module, "codistiller")
        self._codistiller = self._updates = self._checkpoints = None

    def state_dict(self) -> dict[str, Any]:
        """What Lightning keeps of the codistiller in its checkpoints."""
        return dict(self._saved) if self._codistiller is None else self._codistiller.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Remember the state until training begins."""
        self._saved = state_dict


def _samples_of(module: LightningModule) -> dict[str, Tensor]:
    trained = {name: to_local(weight) for name, weight in module.named_parameters() if weight.requires_grad}
    return {name: sample_of(weight) for name, weight in trained.items() if weight.numel()}


def _hide_single_rank() -> dict[str, str]:
    """Take the variables out of the environment by which a node tells a script that it is the only rank, and return them.

    Lightning starts no ranks of its own if it finds `LOCAL_RANK`, and would wait for the others.
    """
    if GROUP_SPEC_VARIABLE not in os.environ or os.environ.get("WORLD_SIZE") != "1":
        return {}
    return {name: os.environ.pop(name) for name in ("LOCAL_RANK", "RANK") if name in os.environ}


def _require_all_devices(trainer: Trainer) -> None:
    """Raise ConfigError if, under a node, the trainer still expects Slurm to have launched a rank for each device."""
    is_of_slurm = isinstance(getattr(trainer.strategy, "cluster_environment", None), SLURMEnvironment)
    if is_of_slurm and GROUP_SPEC_VARIABLE in os.environ and trainer.num_devices > 1:
        raise ConfigError(
            f"Lightning expects Slurm to launch its {trainer.num_devices} ranks, but the node has launched the script: "
            "create Codistillation before the Trainer, and pass that no SLURMEnvironment"
        )


def _require_all_ranks(trainer: Trainer) -> None:
    """Raise ConfigError if several ranks were launched, of which the trainer knows only one."""
    num_ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if trainer.world_size == 1 < num_ranks:
        num_devices = int(os.environ.get("LOCAL_WORLD_SIZE", num_ranks))
        machines = f", num_nodes={num_ranks // num_devices}" if num_devices < num_ranks else ""
        raise ConfigError(
            f"there are {num_ranks} ranks, but Lightning trains on one device, as it does on a CPU by default: pass "
            f"devices={num_devices}{machines} to its Trainer"
        ) from None


def _site_of(trainer: Trainer) -> dict[str, Any]:
    """What the trainer knows of the keywords of `join` for the global model."""
    num_steps = _num_steps_of(trainer)  # which loads the training data
    weight: float | None = None
    if trainer.train_dataloader is not None:
        examples = [
            loader.sampler
            if isinstance(getattr(loader, "sampler", None), SubsetRandomSampler)
            else getattr(loader, "dataset", None)
            for loader in CombinedLoader(trainer.train_dataloader).flattened
        ]
        if all(isinstance(part, Sized) for part in examples):
            weight = sum(len(part) for part in examples if isinstance(part, Sized))
    return {"optimizer": trainer.optimizers, "weight": weight, "num_steps": num_steps}


def _num_steps_of(trainer: Trainer) -> int | None:
    num_steps = trainer.estimated_stepping_batches
    has_one = len(trainer.optimizers) == 1  # Lightning counts the steps of all
    return int(num_steps) if has_one and 0 <= num_steps < math.inf else None


def _is_last_step(trainer: Trainer) -> bool:
    """Whether the limits on steps or epochs end training after this update."""
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return bool(trainer.global_step == trainer.max_steps or (is_last_epoch and trainer.is_last_batch))
