"""A site's own model: the student of the global model, on the site's own data.

    own = p2pcodistill.OwnModel(model)
    loss = criterion(logits, targets) + own.loss(logits, inputs)
    own.finish()

Training on at home fits a model to the site, and the global model as its teacher keeps it from forgetting what the others
have taught. The result lies half-way between the two (Wortsman et al. 2022, arXiv 2109.01903).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses.outputs import OutputKind
from p2pcodistill.core.models.forward import Forward, State
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Batch, Context, Strategy
from p2pcodistill.core.strategies.distillation import distil_from

TEACHER_WEIGHT = 0.5
RATE_SHARE = 0.5
"""Of the peak learning rate of the run."""
_WARMUP_SHARE = 0.1


class OwnModel:
    """Turns a model that holds the global one into the site's own. It needs no node and no peer, and sends nothing.

    Args:
        model: The global model, which is changed in place. Its trained weights are copied for the teacher.
        forward: Runs the model or its teacher on a batch, as for `join`.
        outputs: What the model's outputs mean, as for `join`.
        class_axis: The axis of the outputs that has the classes.

    Raises:
        ConfigError: Nothing of the model is trained, or it cannot be copied.
    """

    def __init__(
        self,
        model: nn.Module | ModelPart,
        *,
        forward: Forward | None = None,
        outputs: OutputKind | None = "classes",
        class_axis: int = -1,
    ) -> None:
        self._part = ModelPart.of(model, "trained").with_local()
        self._teacher = _Teacher(self._part.copy())
        self.codistiller = Codistiller(
            self._part,
            CodistillationConfig(),
            exchange=None,
            teachers=[],
            forward=forward,
            outputs=outputs,
            class_axis=class_axis,
            strategies=[self._teacher],
        )
        """For code that expects one: its `loss` is that of this class, and it corrects no logits."""

    def loss(self, logits: Tensor, inputs: Any, *, mask: Tensor | None = None) -> Tensor:
        """The term to add to the loss on labels, a float32 scalar.

        Args:
            logits: The model's outputs.
            inputs: What `forward` takes.
            mask: The positions that count, as for `Codistiller.loss`.

        Returns:
            The loss of distillation from the global model, weighted.

        Raises:
            ConfigError: `logits` is no tensor.
        """
        return self.codistiller.loss(logits, inputs, mask=mask)

    @property
    def teacher_state(self) -> State:
        """What a recurrent teacher carries from batch to batch."""
        return self._teacher.state

    @teacher_state.setter
    def teacher_state(self, state: State) -> None:
        self._teacher.state = state

    @staticmethod
    def rate_factor(step: int, num_steps: int) -> float:
        """What the run's peak learning rate is multiplied by for the update after `step` of `num_steps`.

        Args:
            step: The completed updates of the own model.
            num_steps: All its updates.

        Returns:
            A factor that rises briefly, and then falls to 0.
        """
        return (
            RATE_SHARE * min(1.0, (step + 1) / max(1.0, _WARMUP_SHARE * num_steps)) * (1 - step / num_steps)
        )

    @torch.no_grad()
    def finish(self) -> None:
        """After the last update, once: move the weights half-way back to the global model. Running statistics stay."""
        snapshot, theirs = self._part.read(), self._teacher.part.state()
        for name, own in self._part.state().items():
            if name in snapshot.tensors and name not in snapshot.buffers and name not in snapshot.aliases:
                own.add_(theirs[name].to(own)).div_(2)


class _Teacher(Strategy):
    name = "own_model"
    gathers_logits = True

    def __init__(self, part: ModelPart) -> None:
        self.part = part
        self.state: State = None

    def setup(self, context: Context) -> None:
        self._context = context

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        if self._context.gate.outputs.kind == "none":
            return None
        psi, self.state = distil_from(self.part.module, self._context, batch, self.state)
        return TEACHER_WEIGHT * psi
