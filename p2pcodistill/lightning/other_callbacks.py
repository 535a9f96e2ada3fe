"""Keeps other callbacks from putting weights of their own in the place of the global model, as moving averages do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import Checkpoint
from torch import nn

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.models.copying import on_host
from p2pcodistill.core.models.part import ModelPart

DISREGARDED = (
    "a moving average or a hook would replace the weights at the end of training, which is disregarded: the module and its "
    "last checkpoint have the global model, as at all sites"
)


class Bracket:
    """Two more callbacks of `trainer`. When training ends, the first calls `before` ahead of all other callbacks, and the
    second calls `after` behind all but those that write checkpoints."""

    def __init__(
        self, trainer: Trainer, before: Callable[[], None], after: Callable[[], None], warn: Warner
    ) -> None:
        self._warn = warn
        self._trainer, self._added = trainer, (_AtEnd(before), _AtEnd(after))
        writing = [each for each in trainer.callbacks if isinstance(each, Checkpoint)]
        others = [each for each in trainer.callbacks if not isinstance(each, Checkpoint)]
        trainer.callbacks = [self._added[0], *others, self._added[1], *writing]
        self._kept: tuple[ModelPart, dict[str, torch.Tensor]] | None = None

    def keep(self, part: ModelPart) -> None:
        """The weights of `part` are the global model now. Lightning's own averages become that model, too."""
        self._kept = part, on_host(part.state())
        if any(type(each).on_save_checkpoint is not Callback.on_save_checkpoint for each in self._others):
            self._added[1].on_save_checkpoint = _save_present_weights
        for callback in self._others:
            if isinstance(average := getattr(callback, "_average_model", None), nn.Module):
                module = (
                    average.module if isinstance(average, torch.optim.swa_utils.AveragedModel) else average
                )
                module.load_state_dict(part.module.state_dict(), strict=False)
                self._warn(DISREGARDED)

    def restore(self) -> None:
        """Undo what has happened to the weights since `keep`."""
        if self._kept is None:
            return
        part, kept = self._kept
        for name, tensor in part.state().items():
            if not torch.equal(tensor.detach().cpu(), kept[name]):
                tensor.detach().copy_(kept[name])
                self._warn(DISREGARDED)

    def remove(self) -> None:
        """Leave the trainer with the callbacks that it had."""
        self._trainer.callbacks = self._others

    @property
    def _others(self) -> list[Callback]:
        return [each for each in self._trainer.callbacks if not any(each is added for added in self._added)]


class _AtEnd(Callback):  # type: ignore[misc]
    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._call()


def _save_present_weights(trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
    present = trainer.strategy.lightning_module_state_dict()
    checkpoint["state_dict"] = {
        name: present.get(name, saved) for name, saved in checkpoint["state_dict"].items()
    }
