"""A Lightning module's own validation loss, by which its teachers' weights are fitted."""

from __future__ import annotations

import contextlib
import copy
import inspect
import re
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.utilities import CombinedLoader
from torch import Tensor, nn
from torchmetrics import Metric

from p2pcodistill.assembly.validation_sample import ValidationSample, mean_loss
from p2pcodistill.core.telemetry.state.scores import ROWS_METRIC

_STAGES = {
    stage: re.compile(rf"^({words})[\W_]|[\W_]({words})(?![a-z])", re.IGNORECASE)
    for stage, words in (("train", "train|training"), ("val", "val|valid|validation|eval|dev"))
}
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))


class ValidationLoss:
    """A `Validate` that runs `validation_step` on a sample of the first validation loader.

    Lightning's own loop would show the trial to schedulers and checkpoints, and take the whole validation set."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._sample = ValidationSample(self._first_loader)

    def _first_loader(self) -> Any:
        loop = self._trainer.fit_loop.epoch_loop.val_loop
        loop.setup_data()
        loaders: CombinedLoader = loop._combined_loader
        return loaders.flattened[0]

    def __call__(self, model: nn.Module) -> Tensor | None:
        """The mean of what the steps log or return as their loss; None if they tell none."""
        codistiller = self._trainer.lightning_module.codistiller
        batches = self._sample.batches(codistiller)
        with _leaving_no_trace(model):
            losses = [self._step(batch, index) for index, batch in enumerate(batches)]
        return mean_loss([loss for loss in losses if loss is not None], codistiller)

    def _step(self, batch: Any, index: int) -> Tensor | None:
        trainer = self._trainer
        module = trainer.lightning_module
        logged: dict[str, Any] = {}
        module.log = lambda name, value, *_, **__: logged.update({name: value})
        module.log_dict = lambda dictionary, *_, **__: logged.update(dictionary)
        trainer.validating = True  # hooks may augment the batches of training
        try:
            batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
            arguments = (trainer.strategy.batch_to_device(batch), index, 0)
            num_taken = len(inspect.signature(module.validation_step).parameters)
            with trainer.precision_plugin.val_step_context():
                result = module.validation_step(*arguments[:num_taken])
        finally:
            trainer.training = True
        return _loss_among((dict(result) if isinstance(result, Mapping) else {"loss": result}) | logged)


def logged_figures(trainer: Trainer, stage: str) -> dict[str, Any]:
    """What the module has logged for the `stage` `train` or `val`, by names without that word. Its main loss is `loss`."""
    metrics = trainer.callback_metrics
    figures = {_STAGES[stage].sub("", name): metrics[name] for name in metrics if _STAGES[stage].search(name)}
    if stage == "val" and ROWS_METRIC in metrics and _is_of_validation(trainer, ROWS_METRIC):
        figures.setdefault(ROWS_METRIC, metrics[ROWS_METRIC])
    for name in [*figures]:
        figures.pop(f"{name}_epoch", None)  # with `on_step`, Lightning has it under both names
    for name in sorted(figures, key=len):  # the names of its parts are longer
        if "loss" in name.lower():
            return {"loss": figures.pop(name), **figures}
    return figures


def _is_of_validation(trainer: Trainer, name: str) -> bool:
    """`callback_metrics` mixes all stages, and a number of training rows must not release the figures of a few others."""
    return not any(result.meta.name == name for result in trainer.fit_loop.epoch_loop._results.values())


def _loss_among(told: Mapping[str, Any]) -> Tensor | None:
    """`val_loss`, or else the loss with the shortest name: the names of its parts are longer."""
    for name in sorted(told, key=lambda name: (name != "val_loss", name == "loss", len(name))):
        if "loss" in name.lower():
            value = told[name]
            if isinstance(value, Metric):
                value = value._forward_cache  # that of this batch
            if isinstance(value, float) or (isinstance(value, Tensor) and value.ndim == 0):
                return torch.as_tensor(value)
    return None


@contextlib.contextmanager
def _leaving_no_trace(model: nn.Module) -> Iterator[None]:
    """The modules work on copies of their attributes: a step may collect its outputs, or update metrics."""
    attributes = {module: vars(module) for module in model.modules()}
    try:
        for module, own in attributes.items():
            is_collecting = module is model or isinstance(module, Metric)
            if is_collecting:
                module.__dict__ = own | {name: _copied(own[name]) for name in own.keys() - _OF_EVERY_MODULE}
        yield
    finally:
        for module, own in attributes.items():
            module.__dict__ = own


def _copied(value: Any) -> Any:
    """`value` in containers of its own. A tensor that is an attribute or an entry may be a sum, and is copied, too."""
    if isinstance(value, dict):
        value = copy.copy(value)
        value.update({key: _copied(part) for key, part in value.items()})
    elif isinstance(value, list | set):
        value = copy.copy(value)
    elif isinstance(value, Tensor):
        value = value.clone()
    return value
