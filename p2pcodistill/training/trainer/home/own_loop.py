"""The steps by which the reference loop codistils a site's own model; see `own_model/own_training.py`."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.models.forward import State, map_tensors
from p2pcodistill.core.runfolder import OWN_MODEL_FILE
from p2pcodistill.own_model.own_model import OwnModel
from p2pcodistill.own_model.own_training import Measured, student_of
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.tasks.fine_tuning.network_model import collect_router_losses
from p2pcodistill.training.trainer.accumulation import accumulate_gradient
from p2pcodistill.training.trainer.home.own_head import blend_in_own_head
from p2pcodistill.training.trainer.home.verdict import PRIVATE_NOTICE, PRIVATE_NOTICE_FILE, measure
from p2pcodistill.training.trainer.label_smoothing import LabelSmoothing
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.model_file import save_model
from p2pcodistill.training.trainer.optimizer import learning_rate, make_optimizer, set_step
from p2pcodistill.training.trainer.rng import random_states, restore_random_states, seed_random_states

_SHIFT_FILE = "logit-shift.json"


def keep_logit_shift(spec: GroupSpec, digest: str, shift_K: Tensor | None) -> None:
    """Note how the site's class frequencies differ from those of the global model with this `digest`."""
    if shift_K is not None:
        spec.training_folder.mkdir(FOLDER_MODE, exist_ok=True)
        write_durably(spec.training_folder / _SHIFT_FILE, json.dumps({digest: shift_K.tolist()}).encode())


def read_logit_shift(spec: GroupSpec, digest: str) -> Tensor | None:
    """What `keep_logit_shift` has noted for that model, if anything."""
    try:
        return torch.tensor(
            json.loads((spec.training_folder / _SHIFT_FILE).read_bytes())[digest], device="cpu"
        )
    except OSError, ValueError, KeyError, TypeError:
        return None


class OwnLoop:
    """Implements `own_training.Loop`. `student` is the learner's model, wrapped for these `ranks`.

    `shift_K` gives the logits the site's class frequencies.
    """

    def __init__(self, learner: Learner, student: nn.Module, ranks: Ranks, *, shift_K: Tensor | None) -> None:
        self._learner, self._student, self._rank = learner, student, ranks.rank
        self._shift_K = shift_K
        self._config = config = learner.spec.training
        self._optimizer = make_optimizer(config, learner.model)
        set_step(self._optimizer, config, max(0, config.num_steps - 1))  # for the weight decay of the end
        steady = config.model_copy(update={"learning_rate_schedule": "constant", "learning_rate_drops": ()})
        peak_rate = learning_rate(steady, config.warmup_steps, num_workers=ranks.world_size)
        self.peak_rates = [peak_rate] * len(self.groups)
        self._smoothing = LabelSmoothing(config)
        self._state: State = None

    @property
    def groups(self) -> list[dict[str, Any]]:
        """Those of the optimizer, which replaces them when it loads a state."""
        return self._optimizer.param_groups

    @contextlib.contextmanager
    def student_of(self, codistiller: Codistiller) -> Iterator[OwnModel]:
        """Teacher and student begin with the site's class frequencies, and with `[sums]` partly with its own head."""
        spec = self._learner.spec
        with self._learner.bias.shifted(self._shift_K):
            if spec.sums is not None and takes_head(spec.task):
                blend_in_own_head(self._learner, codistiller.context.ranks)
            self._own = student_of(codistiller)
            seed_random_states(self._config.seed + 1, self._rank)
            try:
                yield self._own
            finally:
                del self._own
                self._optimizer.zero_grad()
                self._optimizer.state.clear()

    def update(self, step: int) -> None:
        """See `Loop`."""
        self._optimizer.zero_grad()
        accumulate_gradient(self._student, self._config.gradient_accumulation_steps, self._next_loss)
        if self._config.max_gradient_norm:
            nn.utils.clip_grad_norm_(self._learner.model.parameters(), self._config.max_gradient_norm)
        self._optimizer.step()

    def _next_loss(self) -> Tensor:
        task = self._learner.task
        inputs, targets = task.next_batch()
        with self._learner.autocast():
            with collect_router_losses(self._learner.model) as router_losses:
                logits, state = task.forward(self._student, inputs, self._state)
            loss, distillation = task.loss(logits, targets), self._own.loss(logits, inputs)
        self._state = map_tensors(Tensor.detach, state)
        return self._smoothing.smooth(loss, logits, targets) + sum(router_losses, distillation)

    def state_dict(self) -> dict[str, Any]:
        """See `Loop`."""
        return {
            "optimizer": self._optimizer.state_dict(),
            "task": self._learner.task.state_dict(),
            "states": (self._state, self._own.teacher_state),
            "smoothing": self._smoothing.state_dict(),
            "random": random_states(self._learner.device),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `Loop`."""
        device = self._learner.device
        self._optimizer.load_state_dict(state["optimizer"])
        self._learner.task.load_state_dict(state["task"])
        self._state, self._own.teacher_state = map_tensors(lambda tensor: tensor.to(device), state["states"])
        self._smoothing.load_state_dict(state["smoothing"], device)
        restore_random_states(state["random"], device)

    def save(self) -> None:
        """At a site with `[privacy]`, the model is never there without a notice."""
        if self._rank != 0:
            return
        spec, save_folder = self._learner.spec, self._learner.offers.save_folder
        path = spec.model_path.with_name(OWN_MODEL_FILE)
        if spec.privacy is not None and save_folder is None:
            write_durably(path.with_suffix(f".{PRIVATE_NOTICE_FILE}"), PRIVATE_NOTICE.encode())
        elif spec.privacy is not None and save_folder is not None:
            save_plain = save_folder

            def save_with_notice(model: nn.Module, folder: Path) -> None:
                save_plain(model, folder)
                (folder / PRIVATE_NOTICE_FILE).write_text(PRIVATE_NOTICE, encoding="utf-8")

            save_folder = save_with_notice
        save_model(self._learner.model, path, save_folder)

    def measure(self) -> Measured:
        """See `Loop`."""
        return measure(self._learner, self._learner.model) if self._rank == 0 else Measured(0.0, {})
