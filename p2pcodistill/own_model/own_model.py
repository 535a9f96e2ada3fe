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
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison

TEACHER_WEIGHT = 0.5
RATE_SHARE = 0.5
"""Of the peak learning rate of the run."""
_WARMUP_SHARE = 0.1


class OwnModel:
    """Personalises a global model: you fine-tune it on this site's data while it distils from a frozen copy of
    itself.

    It needs no node and no peers, and sends nothing. Add `loss` to your training loss, scale the learning rate by
    `rate_factor`, and call `finish` at the end.

    Args:
        model: The global model, which is fine-tuned in place. Its trainable weights are copied to make the teacher.
        forward: Runs the model or its teacher on a batch, as in `join`.
        outputs: How to interpret the model's outputs, as in `join`.
        class_axis: The class dimension of the outputs.

    Raises:
        ConfigError: The model has no trainable parameters, or cannot be copied.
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
        """Return the weighted loss of distillation from the global model, to be added to the supervised loss.

        Args:
            logits: The model's outputs.
            inputs: The batch's inputs, as `forward` takes them.
            mask: The positions to include, as in `Codistiller.loss`.

        Returns:
            A float32 scalar.

        Raises:
            ConfigError: `logits` is not a tensor.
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
        """Return the learning rate of the next step, as a fraction of the run's peak learning rate.

        Args:
            step: The number of fine-tuning steps completed so far.
            num_steps: The total number of fine-tuning steps.

        Returns:
            A factor that warms up briefly, and then decays to 0.
        """
        return (
            RATE_SHARE * min(1.0, (step + 1) / max(1.0, _WARMUP_SHARE * num_steps)) * (1 - step / num_steps)
        )

    @torch.no_grad()
    def finish(self) -> None:
        """Interpolate the weights halfway back to the global model. Call it once, after the last step.

        Running statistics, such as those of batch normalisation, are left unchanged.
        """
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
        self._context, self._comparison = context, TeacherComparison(context)

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        if self._context.gate.outputs.kind == "none":
            return None
        psi, self.state = self._comparison.psi_of_copy(self.part.module, batch, self.state)
        return TEACHER_WEIGHT * psi
