"""What a Lightning trainer does after its last update: it saves the global model, and codistils the site's own from it."""

from __future__ import annotations

import contextlib
import copy
import inspect
import itertools
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers.logger import DummyLogger, Logger
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.utilities import CombinedLoader
from torch import Tensor

from p2pcodistill.assembly.exports import note_export
from p2pcodistill.codistiller import Codistiller, idle_codistiller
from p2pcodistill.core.runfolder import RECOMMENDATION_FILE
from p2pcodistill.federated.global_model.description import describe_global_model
from p2pcodistill.lightning.validation import logged_figures
from p2pcodistill.own_model.choice import GLOBAL, OWN
from p2pcodistill.own_model.own_model import OwnModel
from p2pcodistill.own_model.own_training import (
    Measured,
    make_own_model,
    own_steps,
    recommend_one,
    shift_last_bias,
    student_of,
)
from p2pcodistill.own_model.recommendation import retire_unless_for
from p2pcodistill.results.writing import staged_as, write_result

OWN_MODEL_NAME = "own-model"
_FIGURES = ("callback_metrics", "logged_metrics", "progress_bar_metrics")


def end_training(trainer: Trainer) -> None:
    """On every rank: let no further update follow, whatever minimum the trainer has."""
    trainer.should_stop = True
    trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None


def save_results(trainer: Trainer, pl_module: LightningModule) -> None:
    """On every rank: save a global model as the last checkpoint, and the site's own beside it."""
    codistiller, path = pl_module.codistiller, last_checkpoint(trainer)
    if not codistiller.has_global_model or codistiller.stop_requested or trainer.checkpoint_callback is None:
        return
    own_path, file = path.with_stem(OWN_MODEL_NAME), path.with_name(RECOMMENDATION_FILE)
    if (finished := codistiller.global_model) is not None:
        retire_unless_for(finished.digest, file, own_path)
    save_last(trainer)
    if finished is not None:
        describe_global_model(path.parent, finished)
    if trainer.is_global_zero:
        note_export("kept", path, codistiller.num_steps)
    if not codistiller.own_model_share:
        return
    loop = _OwnLoop(trainer, pl_module, own_path)
    own = make_own_model(
        codistiller,
        loop,
        num_steps=own_steps(codistiller.own_model_share, codistiller.num_steps),
        digest=finished.digest if finished else "",
        folder=path.with_name(f"{OWN_MODEL_NAME}-progress"),
    )
    if not codistiller.votes_to_stop():
        recommend_one(codistiller, own, loop.measure().loss, file, {OWN: own_path, GLOBAL: path})
        if own is not None and trainer.is_global_zero:
            note_export("own", own_path, codistiller.num_steps)


class _OwnLoop:
    """Implements `own_training.Loop` with the module's own `training_step`, data and optimizers. Callbacks and loggers see
    none of it."""

    def __init__(self, trainer: Trainer, pl_module: LightningModule, path: Path) -> None:
        self._trainer, self._module, self._path = trainer, pl_module, path
        self._batches: Iterator[Any] | None = None
        if pl_module.device != trainer.strategy.root_device:
            # It has resumed from the last step, and was torn down.
            trainer.strategy.model_to_device()
            trainer.strategy.load_optimizer_state_dict(
                {"optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers]}
            )
        self.groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
        self.peak_rates = [
            float(group.get("max_lr", group.get("initial_lr", group["lr"]))) for group in self.groups
        ]

    @contextlib.contextmanager
    def student_of(self, codistiller: Codistiller) -> Iterator[OwnModel]:
        shift_last_bias(codistiller)
        own = student_of(codistiller)
        callbacks, self._trainer.callbacks = self._trainer.callbacks, []
        self._module.codistiller = own.codistiller
        try:
            yield own
        finally:
            self._module.codistiller, self._trainer.callbacks = codistiller, callbacks
            self._module.zero_grad()

    def update(self, step: int) -> None:
        trainer, module = self._trainer, self._module
        self._batches = self._batches or self._endless(first_epoch=trainer.current_epoch + 1 + step)
        batches = [*itertools.islice(self._batches, trainer.accumulate_grad_batches)]
        module.log = lambda *_, **__: None
        try:
            if not module.automatic_optimization:
                self._training_step(batches[0], step)
                return
            (optimizer,) = trainer.optimizers

            def compute_gradient() -> Tensor | None:
                optimizer.zero_grad()
                loss = None
                for batch in batches:
                    if (loss := self._training_step(batch, step)) is not None:
                        trainer.strategy.backward(loss / len(batches), optimizer)
                return loss

            trainer.strategy.optimizer_step(optimizer, compute_gradient)
        finally:
            del module.log

    def _training_step(self, batch: Any, index: int) -> Tensor | None:
        trainer, module = self._trainer, self._module
        batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        takes_index = len(inspect.signature(module.training_step).parameters) > 1
        batch = trainer.strategy.batch_to_device(batch)
        arguments = (batch, index) if takes_index else (batch,)
        result = trainer.strategy.training_step(*arguments)
        loss: Tensor | None = result.get("loss") if isinstance(result, Mapping) else result
        return loss

    def _endless(self, first_epoch: int) -> Iterator[Any]:
        loader, has_batches = CombinedLoader(self._trainer.train_dataloader, "max_size_cycle"), True
        for epoch in itertools.count(first_epoch):
            if not has_batches:
                raise ValueError("the training data cannot be read once more")
            for part in loader.flattened:
                if hasattr(sampler := getattr(part, "sampler", None), "set_epoch"):
                    sampler.set_epoch(epoch)  # type: ignore[union-attr]
            has_batches = False
            for batch, *_ in loader:
                has_batches = True
                yield batch

    def state_dict(self) -> dict[str, Any]:
        return {}  # the optimizers go on from the last checkpoint, and the data with a new epoch

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass

    def save(self) -> None:
        strategy = self._trainer.strategy
        given = strategy.checkpoint_io

        def write(staged: Path) -> None:
            strategy.barrier()  # each rank may write a shard
            self._trainer.save_checkpoint(staged, weights_only=True)

        if isinstance(given, AsyncCheckpointIO):  # the file has to be there before it is put in place
            strategy.checkpoint_io = given.checkpoint_io
        try:
            if self._trainer.is_global_zero:
                write_result(self._path, write)
            else:
                write(staged_as(self._path))
        finally:
            strategy.checkpoint_io = given

    def measure(self) -> Measured:
        codistiller, self._module.codistiller = self._module.codistiller, idle_codistiller()
        try:  # it is judged as it would be used
            return Measured(validate(self._trainer) if self._trainer.enable_validation else math.nan, {})
        finally:
            self._module.codistiller = codistiller


def validate(trainer: Trainer) -> float:
    """The module's `val_loss` with the weights that it has now. Callbacks and loggers do not see them: they are on trial."""
    callbacks, loggers = trainer.callbacks, trainer.loggers
    trainer.callbacks, trainer.loggers, trainer.validating = [], [*map(_MutedLogger, loggers)], True
    try:
        trainer.fit_loop.epoch_loop.val_loop.run()
    finally:
        trainer.callbacks, trainer.loggers, trainer.training = callbacks, loggers, True
    return float(logged_figures(trainer, "val").get("loss", math.nan))  # only that of rank 0 counts


@contextlib.contextmanager
def on_trial(trainer: Trainer, own: Callback) -> Iterator[None]:
    """Whatever is evaluated within this context reaches neither the loggers nor the `own` callback, and leaves the
    trainer's figures as they were. Other callbacks stay, since a script's test may take its figures from them."""
    callbacks, loggers, state = trainer.callbacks, trainer.loggers, copy.copy(trainer.state)
    figures = {name: dict(getattr(trainer, name)) for name in _FIGURES}
    trainer.callbacks = [each for each in callbacks if each is not own]
    trainer.loggers = [*map(_MutedLogger, loggers)]
    try:
        yield
    finally:
        trainer.callbacks, trainer.loggers, trainer.state = callbacks, loggers, state
        for name, before in figures.items():
            setattr(trainer._logger_connector, f"_{name}", before)


class _MutedLogger(DummyLogger):  # type: ignore[misc]
    """Takes the place of `logger` for modules that use `self.logger.experiment`, or ask for its folder."""

    def __init__(self, logger: Logger) -> None:
        super().__init__()
        self._logger = logger

    @property
    def save_dir(self) -> Any:
        return self._logger.save_dir

    @property
    def log_dir(self) -> Any:
        return self._logger.log_dir


def save_last(trainer: Trainer) -> None:
    """On every rank: write the last checkpoint, and not into an earlier one that it is a link to."""
    path = last_checkpoint(trainer)
    if trainer.is_global_zero and path.is_symlink():
        path.unlink()
    trainer.save_checkpoint(path)


def save_at_stop(trainer: Trainer, *, is_within_epoch: bool) -> None:
    """On every rank: write the last checkpoint. Lightning takes a stop for the end of the epoch, so if it `is_within_epoch`,
    no other may follow: training would resume from that without the rest of the epoch."""
    path = str(last_checkpoint(trainer))
    for saver in trainer.checkpoint_callbacks:
        if not isinstance(saver, ModelCheckpoint):
            continue
        if saver is trainer.checkpoint_callback and saver.save_last:  # or it would go on with last-v1.ckpt
            saver.last_model_path = saver.last_model_path or path
        if is_within_epoch:
            saver._last_global_step_saved = trainer.global_step
            saver._last_checkpoint_saved = saver._last_checkpoint_saved or path
    save_last(trainer)


def last_checkpoint(trainer: Trainer) -> Path:
    """Where `fit(ckpt_path="last")` looks for the last checkpoint."""
    callback = trainer.checkpoint_callback or ModelCheckpoint()
    folder = callback.dirpath or trainer.default_root_dir
    return Path(folder, callback.CHECKPOINT_NAME_LAST + callback.FILE_EXTENSION)
