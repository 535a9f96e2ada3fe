"""Codistillation in the `Trainer` of transformers and its subclasses, such as TRL's `SFTTrainer`, in one line:

    p2pcodistill.transformers.codistil(trainer)
    trainer.train()

`codistil` puts a class before the trainer's own, which observes `compute_loss`. So whatever a subclass has changed stays in
force, and nothing of the library is copied.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import os
import weakref
from collections.abc import Mapping, Sized
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState
from transformers.trainer_utils import has_length

from p2pcodistill.assembly.exports import forget_exports
from p2pcodistill.assembly.joining import WEIGHT_FOLLOWS, check_options, find_site, join, record_rows
from p2pcodistill.assembly.simulated import check_trial, held_out_of
from p2pcodistill.assembly.updates import Updates, describe_site
from p2pcodistill.assembly.validation_sample import ValidationSample, mean_loss
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import unwrap
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.models.part import Published
from p2pcodistill.core.strategies.divergence import may_checkpoint
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.federated.global_model.description import describe_global_model
from p2pcodistill.own_model.own_model import OwnModel
from p2pcodistill.transformers.budget import ENDLESS, Budget, TokenCount
from p2pcodistill.transformers.checkpoints import (
    STATE_FILE,
    choose_checkpoint,
    keeping_dtypes,
    load_codistiller,
    load_state,
    lock,
    save_state,
)
from p2pcodistill.transformers.classes import classes_of
from p2pcodistill.transformers.comparison import Step, TrainerDistillation, answer
from p2pcodistill.transformers.ending import end_training, export
from p2pcodistill.transformers.head import TrainerHead
from p2pcodistill.transformers.label_shift import correction, count_classes, has_plain_loss, is_classifier
from p2pcodistill.transformers.logits import depends_on, fit_to_copy, inner_model, observed
from p2pcodistill.transformers.rates import Rates
from p2pcodistill.transformers.sigterm import replace_jit_checkpoint
from p2pcodistill.transformers.trials import copied, past_wrappers, replaced


def codistil(
    trainer: Trainer,
    *,
    published: Published = "trained",
    head_from_sums: bool = False,
    log_metrics: bool = False,
    **options: Any,
) -> None:
    """Let `trainer` learn from this site's teachers, and publish its model. Call it once, before `trainer.train()`.

    If the site's file has the table `[global_model]`, the model is the global one when `trainer.train()` returns. The
    trainer counts its examples and their classes, and corrects a classifier's loss for label shift. It then saves the
    global model as `global-model` in the `output_dir`, and codistils the site's own, which it saves there as `own-model`,
    beside a `recommendation.json`.

    With a budget of tokens (`global_model.num_tokens`, or `num_tokens=`), the trainer trains until that is spent. Its
    schedule of learning rates is then spread over the run, however many steps this site makes.

    Under a node, `trainer.train()` resumes by itself from the newest complete checkpoint that this site has written in this
    run. Without a node, it trains alone, as before. The trainer takes care of `trainer.codistiller`, which with
    FSDP2 it only has once training begins.

    Args:
        trainer: A `Trainer` of transformers or TRL, which is changed in place.
        published: What travels. By default, only weights that need a gradient now; choose `"all"` if others change later,
            as with gradual unfreezing.
        head_from_sums: Compute a classifier's last layer from masked sums of all members before the first step, and switch
            off dropout on its inputs. That needs the table `[sums]` and the same model at all sites.
        log_metrics: Add `codistiller.metrics()` to the trainer's logs, which go to all loggers in `report_to` and into
            `trainer_state.json`. It is off by default, because the keys contain the neighbours' names.
        **options: The other keywords of `p2pcodistill.join`. The model is asked for its `outputs`, `classes` and
            `vocabulary`, unless they are given. A `forward` gets the batch as a dict, and also runs for the student. A
            `criterion` gets the logits and the batch's labels; of classes, only the positions that have one. `shared`
            inputs are a dict of the model's keywords.

    Raises:
        ConfigError: The trainer's settings are not supported, or another site is training in the same `output_dir`.
        GroupError: It has been called for this trainer before.
        TypeError: An option is no keyword of `join`.

    Examples:
        ```python
        p2pcodistill.transformers.codistil(trainer)
        trainer.train()
        ```
    """
    check_options(options, "codistil")
    options["published"] = published
    if isinstance(trainer, _CodistillingTrainer):
        raise GroupError("codistil was called twice for this trainer: once is enough")
    is_fsdp1 = trainer.is_fsdp_enabled and trainer.accelerator.state.fsdp_plugin.fsdp_version != 2
    if is_fsdp1 or trainer.is_deepspeed_enabled:
        raise ConfigError(
            'DeepSpeed and the first FSDP are not supported: use DDP, or fsdp_config={"version": 2}'
        )
    if trainer.accelerator.num_processes != int(os.environ.get("WORLD_SIZE", "1")):
        raise ConfigError(
            "each rank would train a model of its own: on a machine without GPUs, transformers needs use_cpu=True in "
            "TrainingArguments"
        )
    site = find_site()
    if site and trainer.args.should_save:
        weakref.finalize(trainer, os.close, lock(Path(trainer.args.output_dir)))
    trainer.model_init = None  # it would only make the same model again, from the same seed
    if (trainer.args.fp16_full_eval or trainer.args.bf16_full_eval) and not trainer.is_fsdp_enabled:
        trainer.model.to(trainer.args.device)  # otherwise, it is moved when training begins
    head = TrainerHead(trainer) if head_from_sums else None
    comparison = TrainerDistillation(trainer.model, options)
    if "forward" in vars(inner_model(trainer.model)) or trainer.args.use_liger_kernel:
        comparison.student.keep_hidden()
    # The trainer only shards its model when training begins.
    codistiller = None if trainer.is_fsdp_enabled else _join(trainer, options)
    kind, is_plain = type(trainer), is_classifier(trainer) and has_plain_loss(trainer)
    trainer.__class__ = type(kind.__name__, (_CodistillingTrainer, kind), {"__module__": kind.__module__})
    trainer.begin_codistillation(codistiller, options, comparison, site, has_plain_loss=is_plain, head=head)
    trainer.logs_codistiller_metrics = log_metrics


def _join(trainer: Trainer, options: Mapping[str, Any]) -> Codistiller:
    model, tokenizer = trainer.model, getattr(trainer.processing_class, "tokenizer", trainer.processing_class)
    vocabulary = tokenizer.get_vocab() if hasattr(tokenizer, "get_vocab") else None
    classes = classes_of(getattr(inner_model(model), "config", None))
    known: dict[str, Any] = {
        "forward": answer,
        "classes": classes,
        "vocabulary": vocabulary,
        "weight": WEIGHT_FOLLOWS,
    }
    with fit_to_copy(model):
        joined = join(model, **known | {name: value for name, value in options.items() if value is not None})
    rows = trainer.train_dataset
    joined.sums.num_rows = options.get("weight") or (len(rows) if isinstance(rows, Sized) else None)
    return joined


def _num_rows(data: Any) -> int | None:
    """None for data without a length. sentence-transformers also takes a dict of several sets."""
    parts = [*data.values()] if isinstance(data, dict) and all(map(_is_data_set, data.values())) else [data]
    return sum(map(len, parts)) if all(map(has_length, parts)) else None


def _is_data_set(value: object) -> bool:
    return hasattr(value, "column_names")


class _CodistillingTrainer(Trainer):  # type: ignore[misc]
    """What `codistil` puts before the class of the user's trainer."""

    logs_codistiller_metrics = False

    def begin_codistillation(
        self,
        codistiller: Codistiller | None,
        options: Mapping[str, Any],
        comparison: TrainerDistillation,
        site: str | None,
        *,
        has_plain_loss: bool,
        head: TrainerHead | None,
    ) -> None:
        """`site` names the run and the site; None without a node."""
        self._codistiller, self._join_options = codistiller, options
        self.codistillation_site, self._head = site, head
        self._comparison, self._has_plain_loss = comparison, has_plain_loss
        self._checkpoint: Path | None = None
        self._has_trained = self._has_ended = self.is_trying_weights = self._resumes_unasked = False
        self.own_model: OwnModel | None = None
        """While the site's own model is made, after the global one."""
        self._divides: bool | None = None  # the label loss by the number of labels in the update
        self._distillation_losses: list[Tensor] = []
        self._tokens = TokenCount()
        self._budget: Budget | None = None
        self._rates: Rates | None = None
        self._num_planned_epochs = 0
        self._sample = ValidationSample(self._first_eval_loader)
        self.add_callback(_Steps(self))

    @property
    def codistiller(self) -> Codistiller:
        """This trainer's side of codistillation."""
        if self.own_model is not None:
            return self.own_model.codistiller
        if self._codistiller is None:
            raise GroupError("with FSDP2, trainer.codistiller is only there once training has begun")
        return self._codistiller

    def train(
        self, resume_from_checkpoint: str | os.PathLike[str] | bool | None = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Train, and publish the final model."""
        if self._has_trained and self.codistillation_site:
            raise GroupError(
                "trainer.train() was called twice, but a node trains one model, once: use a separate run for each training"
            )
        self._has_trained, self._resumes_unasked = True, resume_from_checkpoint is None
        if isinstance(resume_from_checkpoint, os.PathLike):
            resume_from_checkpoint = os.fspath(resume_from_checkpoint)
        checkpoint = choose_checkpoint(
            Path(self.args.output_dir), resume_from_checkpoint, self.codistillation_site
        )
        self._checkpoint = Path(checkpoint) if isinstance(checkpoint, str) else None
        self._comparison.student.reopen()
        try:
            if self._head is not None and self._checkpoint is None and not self.state.global_step:
                self._head.fit(self.codistiller)
            output = super().train(checkpoint, *args, **kwargs)
            end_training(self)
            self._has_ended = not self.is_cut_short
        finally:
            self._comparison.student.close()
            if self._budget is not None:
                self._budget.release()
            if self._codistiller is not None:
                self._codistiller.close()
        return output

    def create_scheduler(self, *args: Any, **kwargs: Any) -> Any:
        """Remember the script's learning rates, before a checkpoint overwrites them."""
        scheduler = super().create_scheduler(*args, **kwargs)
        if self._rates is None and self.codistillation_site:
            self._rates = Rates(self)
        return scheduler

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        load = functools.partial(super()._load_optimizer_and_scheduler, checkpoint)
        if self._rates is None or checkpoint is None:
            load()
            return
        saved = load_state(Path(checkpoint)).get("rates", {}) if Path(checkpoint, STATE_FILE).exists() else {}
        if not self._rates.resume(load, saved, is_asked=not self._resumes_unasked):
            warn(
                f"{checkpoint} has no optimizer, as with save_only_model, so its moments begin anew; the schedule goes on "
                f"at step {self.state.global_step}"
            )

    def _load_from_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        with keeping_dtypes(self.model):
            super()._load_from_checkpoint(*args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """The checkpoint of a stop is there to resume from, so it has the optimizer, unless the trainer cannot save that."""
        is_whole = self.is_cut_short and not getattr(self, "is_distributed_loading_by_transformers", False)
        with replaced(self.args, save_only_model=self.args.save_only_model and not is_whole):
            super()._save_checkpoint(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        """The trainer would delete its last checkpoint in favour of the best, although a stop or the ending may need it."""
        with replaced(self.args, save_total_limit=None):
            return super()._finalize_training(*args, **kwargs)

    @property
    def is_cut_short(self) -> bool:
        """Whether a stop ends the training before its last step, which the trainer itself takes for the end."""
        return self.codistiller.stop_requested and self.state.global_step < self.state.max_steps

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        """Only a budget ends the epochs of a run that has one. With FSDP2, it is not yet known whether it has."""
        self._num_planned_epochs, *others = super().set_initial_training_values(*args, **kwargs)
        is_open = self._codistiller is None or self._codistiller.has_budget
        return ENDLESS if is_open else self._num_planned_epochs, *others

    def _run_epoch(self, **keywords: Any) -> None:
        budget = self._budget
        if keywords["epoch"] >= self._num_planned_epochs if budget is None else budget.is_spent:
            self.control.should_training_stop = True
        else:
            super()._run_epoch(**(keywords if budget is None else budget.epoch_keywords(keywords)))

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> Any:
        """With a budget, the epoch of a stream lasts until that has ended."""
        batches, num_items = super().get_batch_samples(*args, **kwargs)
        if self._budget is not None and not batches:
            self.control.should_epoch_stop = True
        return batches, num_items

    def training_step(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Count the batch's tokens, too."""
        if self.codistiller.is_connected or self.codistiller.has_budget:
            self._tokens.add(inputs)
        return super().training_step(model, inputs, *args, **kwargs)

    @property
    def _counts_tokens(self) -> bool:
        """Examples only count where the site's share or the budget needs them."""
        return self._tokens.has_sequences or self.codistiller.has_global_model or self.codistiller.has_budget

    def _load_best_model(self) -> None:
        if self.codistiller.has_global_model:
            warn("load_best_model_at_end is disregarded: all sites end with the global model")
        elif not self.is_cut_short:
            with keeping_dtypes(self.model):
                super()._load_best_model()

    @property
    def evaluation_prefix(self) -> str:
        """What the metrics of the evaluation set begin with; of several, the first one counts."""
        sets = self.eval_dataset
        return f"eval_{next(iter(sets))}_" if isinstance(sets, dict) else "eval_"

    def compute_loss(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """The label loss, with the gradient of the distillation loss as well.

        Its value remains that of the label loss, so that curves can be compared with those of other trainings.
        """
        try:
            is_training = self.model.training and torch.is_grad_enabled()
            if self.is_trying_weights and not is_training and self.corrects_labels:
                return self._evaluate_corrected(model, inputs, *args, **kwargs)
            is_evaluating = self.is_in_train and not (torch.is_grad_enabled() or self.is_trying_weights)
            if is_evaluating and (held_out := held_out_of(self.codistiller)):
                held_out.add_batch(inputs)
            if not torch.is_grad_enabled() and self._fits_teachers:
                return self._validate(model, inputs, *args, **kwargs)
            if not (is_training and (self._is_learning or self.corrects_labels)):
                return super().compute_loss(model, inputs, *args, **kwargs)
            batch = dict(inputs)  # some trainers take the labels out
            num_items = kwargs.get("num_items_in_batch")
            if num_items is not None and self._divides is None:
                # Now its gradient shows whether the loss depends on it.
                num_items = torch.as_tensor(num_items, dtype=torch.float32).detach().clone().requires_grad_()
                kwargs["num_items_in_batch"] = num_items
            with observed(model) as calls:
                result = super().compute_loss(model, inputs, *args, **kwargs)
            loss, *others = result if isinstance(result, tuple) else (result,)
            if num_items is not None and self._divides is None:
                self._divides = depends_on(loss, num_items)
            keywords = {name: value for name, value in kwargs.items() if name != "return_outputs"}
            step = Step(
                batch, self._labels_in(batch), calls, loss, lambda: self._compute_again(batch, keywords)
            )
            with self.accelerator.autocast():
                loss = loss + self._distil(step, num_items)
            return (loss, *others) if isinstance(result, tuple) else loss
        finally:
            self._comparison.student.forget_hidden()

    @property
    def _fits_teachers(self) -> bool:
        """Whether the batches of an evaluation are needed to fit the teachers' weights."""
        if not (self.is_in_train and self._comparison.is_settled) or self.is_trying_weights:
            return False
        return self.codistiller.context.validator.wants_batches

    def _validate(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """`compute_loss` for a batch of the evaluation set, which the codistiller gets to see."""
        batch = dict(inputs)
        with replaced(self._comparison.student, is_validating=True), observed(model) as calls:
            result = super().compute_loss(model, inputs, *args, **kwargs)
        loss = result[0] if isinstance(result, tuple) else result
        # Of several calls, some may be those of a reference model.
        if len(calls) == 1 and self._comparison.student.has_logits(calls[0]):
            with self.accelerator.autocast():
                self._comparison.loss(
                    self.codistiller, Step(batch, self._labels_in(batch), calls, loss, lambda: loss)
                )
        return result

    def _evaluate_corrected(
        self, model: nn.Module, inputs: Any, return_outputs: bool = False, **kwargs: Any
    ) -> Any:
        """The loss for this site's class frequencies. Otherwise, every member with other labels would seem to do harm."""
        labels = self._labels_in(inputs)
        loss, output = super().compute_loss(model, inputs, return_outputs=True, **kwargs)
        loss = loss + correction(self.codistiller, output["logits"], labels, self.args.label_smoothing_factor)
        return (loss, output) if return_outputs else loss

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save the model. In checkpoints, also save the codistiller, before the trainer deletes older ones."""
        if not _internal_call and self._codistiller is not None and self._codistiller.has_global_model:
            self._save_if_sharded(output_dir or self.args.output_dir)
        super().save_model(output_dir, _internal_call=_internal_call)
        finished = None if self._codistiller is None else self._codistiller.global_model
        if finished is not None and not _internal_call and self.args.should_save:
            describe_global_model(Path(output_dir or self.args.output_dir), finished)
        if not _internal_call and self._has_ended:
            export(self, "script", Path(output_dir or self.args.output_dir))
        if _internal_call and output_dir is not None:
            self.save_codistiller(Path(output_dir))

    def save_codistiller(self, checkpoint: Path) -> None:
        """Where each rank saves its shards of the model, it also saves its fragments of the global model."""
        is_split = (
            self._saves_shards and self.codistiller.has_global_model and not self.args.save_on_each_node
        )
        if is_split or self.args.should_save:
            state = {
                "site": self.codistillation_site,
                "codistiller": self.codistiller.state_dict(sharded=is_split),
            }
            if self._rates is not None:
                state["rates"] = self._rates.state_dict()
            if is_split:
                state["num_ranks"] = self.args.world_size
            save_state(checkpoint, state, self.args.process_index if is_split else 0)

    @property
    def _saves_shards(self) -> bool:
        return self.is_fsdp_enabled and "FULL_STATE_DICT" not in str(
            self.accelerator.state.fsdp_plugin.state_dict_type
        )

    def save_weights(self, folder: str) -> None:
        """Save the model as it is now, without anything of the run."""
        self._save_if_sharded(folder)
        super().save_model(folder, _internal_call=True)

    def _save_if_sharded(self, folder: str) -> None:
        """With sharded checkpoints, the trainer's `save_model` writes nothing. But no checkpoint has the global model."""
        if self._saves_shards:
            weights = self.accelerator.get_state_dict(self.model)
            if self.args.should_save:
                self._save(folder, state_dict=weights)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log to the node as well, and add the distillation loss and, if asked to, the codistiller's metrics."""
        if "loss" in logs:
            self.codistiller.log(loss=logs["loss"])
            if logs.get("learning_rate") and (exchanging := self.codistiller.exchanging) is not None:
                logs["learning_rate"] *= exchanging.rate_factor
            if self.logs_codistiller_metrics and self.own_model is None:
                logs |= self.codistiller.metrics()
            if self._distillation_losses:  # their mean over the logging interval, as for `loss`
                logs["distillation_loss"] = torch.stack(self._distillation_losses).mean().item()
                self._distillation_losses.clear()
        super().log(logs, *args, **kwargs)

    def begin_updates(self) -> None:
        """Join, if that had to wait, resume, and wait for the other members of a global model."""
        if self._codistiller is None:
            self._codistiller = _join(self, self._join_options)
        if self.codistiller.has_global_model and not hasattr(self, "codistilled_updates"):
            self._describe_site()
        if self.codistiller.is_connected:
            record_rows(self.codistiller, _num_rows(self.train_dataset))
            if self.is_world_process_zero():
                forget_exports()
            replace_jit_checkpoint(self)
            preemption.listen()
        self._restore_codistiller()
        check_trial(
            self.codistiller, self.state.max_steps, "an eval_dataset" if self.eval_dataset is None else None
        )
        self.codistiller.context.validator.serve(
            validate=None if self.eval_dataset is None else self._validation_loss,
            advice="give the trainer an eval_dataset with labels",
        )
        with fit_to_copy(self.model):
            self.codistilled_updates = Updates(
                self.codistiller, self.state.global_step, self.state.max_steps or None
            )
        self._tokens = TokenCount(self.get_tp_size() * self.get_cp_size())
        if self.codistiller.has_budget:
            self._budget = Budget(self, self.codistiller)
        else:
            self.state.num_train_epochs = self._num_planned_epochs

    def end_update(self) -> None:
        """Tell the codistiller of an update, and follow the progress of a run with a budget."""
        is_last = self.state.global_step >= self.state.max_steps and not self.args.load_best_model_at_end
        if (fit := self.codistiller.context.fit) is not None:
            fit.repeats.reported_passes = self.state.epoch
        num_tokens = self._tokens.take(self.codistiller) if self._counts_tokens else None
        num_left = max(0, self.state.max_steps - self.state.global_step)
        may_validate = self.codistiller.has_teachers and self._join_options.get("shared") is None
        with contextlib.nullcontext() if may_validate else fit_to_copy(self.model):
            self.codistilled_updates.step(is_last=is_last, num_left=num_left, num_tokens=num_tokens)
        if self._budget is not None:
            self._budget.follow()

    def _first_eval_loader(self) -> Any:
        if isinstance(self.eval_dataset, dict):
            return self.get_eval_dataloader(next(iter(self.eval_dataset)))
        return self.get_eval_dataloader()

    def _validation_loss(self, model: nn.Module) -> Tensor | None:
        """The trainer's own loss on a sample of the evaluation set. Callbacks and metrics see nothing of it."""
        other = self._copy()
        losses = []
        for batch in self._sample.batches(self.codistiller):
            if self.is_fsdp_enabled and self._labels_in(batch) is None:
                return None  # sharded ranks could not go on after an error
            with (
                self.compute_loss_context_manager(),
                self.accelerator.autocast(),
                past_wrappers(self.model_wrapped),
            ):
                losses.append(other.compute_loss(model, self._prepare_inputs(batch)).mean())
        return mean_loss(losses, self.codistiller)

    def _describe_site(self) -> None:
        """Tell the global model what the trainer only knows by now, unless the script has said it."""
        given, exchanging = self._join_options, self.codistiller.exchanging
        known = {"optimizer": _LiveOptimizer(self), "num_steps": self.state.max_steps}
        known["weight"] = _num_rows(self.train_dataset)
        has_classes = given.get("outputs") in (None, "classes") and "class_counts" not in given
        if has_classes and exchanging is not None and exchanging.plan.wants_class_counts:
            known["class_counts"] = count_classes(self, is_plain=self._has_plain_loss)
        describe_site(self.codistiller, known, given)

    def _restore_codistiller(self) -> None:
        """Continue from the checkpoint from which the trainer has just resumed, if any."""
        if self._checkpoint is None:
            if self.accelerator.num_processes > 1:  # fails at once if another rank has found a checkpoint
                self.codistiller.load_state_dict(self.codistiller.state_dict())
            return
        if (self._checkpoint / STATE_FILE).exists():
            state = load_codistiller(self._checkpoint)
        else:  # it was made without codistillation, and only tells the step
            state = self.codistiller.state_dict() | {"num_steps": self.state.global_step}
        self.codistiller.load_state_dict(state)
        self._checkpoint = None  # with auto_find_batch_size, training may begin several times

    @property
    def _is_learning(self) -> bool:
        """Whether the next batch matters to the codistiller: it is the first, or there are teachers, or were until now.

        The script's own strategies may add to the loss of any batch."""
        codistiller = self.codistiller
        if self.own_model is not None:
            return not (self._comparison.is_idle or self._comparison.uses_own_loss)
        if self._comparison.is_idle or self._join_options.get("strategies"):
            return not self._comparison.is_idle
        return (codistiller.has_teachers or codistiller.distils) and (
            not self._comparison.is_settled
            or codistiller.batches.are_wanted(codistiller.num_steps)
            or codistiller.last_distillation_loss is not None
        )

    @property
    def corrects_labels(self) -> bool:
        """A loss of the script's own has to call `Codistiller.correct` by itself."""
        return self._has_plain_loss and self.codistiller.logit_shift is not None

    def _labels_in(self, batch: Mapping[str, Any]) -> Any:
        """A tensor, a dict if the model takes several, or None."""
        name = self.label_names[0] if len(self.label_names) == 1 else "labels"
        several = {name: batch[name] for name in self.label_names if name in batch}
        return batch.get("shift_labels", batch.get(name, several or None))

    def _copy(self) -> _CodistillingTrainer:
        """For calls of `compute_loss` that must leave no trace: subclasses note metrics in dicts."""
        other = copy.copy(self)
        other.__dict__.update(
            {
                name: copied(value)
                for name, value in vars(self).items()
                if name.startswith("_") or type(value) is dict
            }
        )
        return other

    def _compute_again(self, batch: Mapping[str, Any], keywords: Mapping[str, Any]) -> Tensor:
        """The label loss."""
        with torch.no_grad(), past_wrappers(self.model_wrapped):
            loss: Tensor = super(_CodistillingTrainer, self._copy()).compute_loss(
                unwrap(self.model), dict(batch), **keywords
            )
        return loss

    def _distil(self, step: Step, num_items: Tensor | int | None) -> Tensor:
        """A term of value 0 with the gradients of the distillation loss and of the correction for label shift, which are
        weighed like the label loss.

        Given `num_items`, the number of labels in the whole update, some models and subclasses return a sum over the batch,
        divided by it. Others return the mean over the batch all the same. The trainer multiplies either by the number of
        ranks.
        """
        loss = step.loss.new_zeros(())
        num_labels: Tensor | int | None = None
        if self._is_learning:
            loss, num_labels = self._comparison.loss(self.codistiller, step)
        if self.corrects_labels:
            logits, smoothing = step.calls[0].output["logits"], self.args.label_smoothing_factor
            loss = loss + correction(self.codistiller, logits, step.labels, smoothing)
            num_labels = (step.labels != IGNORED_CLASS).sum() if num_labels is None else num_labels
        has_labels = not isinstance(num_labels, int) or num_labels > 0
        if has_labels and self.codistiller.last_distillation_loss is not None:
            self._distillation_losses.append(self.codistiller.last_distillation_loss)
        if num_items is not None:
            if self._divides and num_labels is not None:
                loss = loss * (num_labels / torch.as_tensor(num_items).detach().clamp_min(1))
            if self.args.average_tokens_across_devices and (
                self.model_accepts_loss_kwargs or self.compute_loss_func
            ):
                # Ranks that split tensors see the same batch.
                loss = loss * (self.accelerator.num_processes // self.get_tp_size())
        return loss - loss.detach()

    def note_evaluation(self, metrics: Mapping[str, float]) -> None:
        """Tell the node and the gate how the model does on the evaluation set, if these `metrics` have its loss."""
        prefix = self.evaluation_prefix
        named = {key.removeprefix(prefix): value for key, value in metrics.items() if key.startswith(prefix)}
        if "loss" not in named:
            return
        others = {
            name: value
            for name, value in named.items()
            if isinstance(value, int | float) and name not in ("loss", "runtime") and "per_second" not in name
        }
        self.codistiller.log(val_loss=named["loss"], **others)
        if self._comparison.uses_own_loss:
            self.codistiller.note_held_out_loss(named["loss"])


class _LiveOptimizer:
    """The state of whatever optimizer the trainer has: with `auto_find_batch_size`, training may begin several times."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    @property
    def optimizer(self) -> Any:
        return self._trainer.optimizer

    @property
    def state(self) -> Any:
        return self._trainer.optimizer.state

    @property
    def param_groups(self) -> Any:
        return self._trainer.optimizer.param_groups


class _Steps(TrainerCallback):  # type: ignore[misc]
    """Tells a trainer's codistiller about steps and evaluations, and the trainer when to stop."""

    def __init__(self, trainer: _CodistillingTrainer) -> None:
        self._trainer = trainer

    @property
    def _codistiller(self) -> Codistiller:
        return self._trainer.codistiller

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self._trainer.begin_updates()

    def on_step_end(self, args: Any, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._trainer.end_update()
        if self._codistiller.stop_requested:
            control.should_save = control.should_save or may_checkpoint(self._codistiller.context)
            control.should_training_stop = True
            control.should_evaluate = False  # there is little time

    def on_epoch_end(self, _: Any, __: Any, control: TrainerControl, **___: Any) -> None:
        if self._codistiller.stop_requested:
            control.should_save = control.should_evaluate = False

    def on_evaluate(self, *_: Any, metrics: Mapping[str, float], **__: Any) -> None:
        if self._trainer.is_in_train:
            self._trainer.note_evaluation(metrics)
            if held_out := held_out_of(self._codistiller):
                held_out.clear()  # of several sets, only the first counts
