"""Prevents catastrophic forgetting when members are absent, by distilling from a frozen copy of the global model. Without
it, a site that trains last makes the model forget the others' data."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.barriers import try_barrier
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.device_memory import require_device_memory
from p2pcodistill.core.models.forward import State
from p2pcodistill.core.models.local import SharedLocalTensors
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.precision import PackedTensor, copy_packed
from p2pcodistill.core.strategies.base import Batch, Context, TeachingStrategy
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.training.weights import FlatWeights

TRIAL_UPDATE = 3
"""The update of each launch in which the teacher is tried. By then, the optimizer and a whole step have had their memory."""


class FrozenTeacher(TeachingStrategy):
    """A frozen copy of the global model from when those members left. One forward pass serves as the teacher for all of
    them.

    A member may leave hours into a run. So the copy is tested in an early update, and freed again until it is needed. If
    it cannot be made or run, the site warns then, and trains without it. All ranks call the same methods.
    """

    name = "frozen_global_model"
    gathers_logits = True

    def __init__(self, config: GlobalModelConfig, *, has_others: bool) -> None:
        self._config = config
        self._is_usable = config.distils and has_others
        self.share = 0.0
        """The share of all members' weight for which it teaches now."""
        self.has_batches = False
        """Whether the script shows its logits. Without these, nobody can teach."""
        self._part: ModelPart | None = None
        self._packed: Mapping[str, PackedTensor] = {}
        self._lent: SharedLocalTensors | None = None
        self._has_weights = False
        self._state: State = None
        self._num_updates = 0
        self._failure = ""

    def setup(self, context: Context) -> None:
        self._context, self._comparison = context, TeacherComparison(context)

    def running(self, step: int) -> Collection[str]:
        """The copy runs on trial, or while it has weights and a `share`."""
        runs = self._num_updates + 1 == TRIAL_UPDATE or (self.share > 0 and self._has_weights)
        return (self.name,) if runs and self._part is not None else ()

    def load(self, layout: FlatLayout, read_weights: Callable[[], Iterable[tuple[str, Tensor]]]) -> None:
        """Teach from now on with the whole tensors that `read_weights` returns. It is not called if nobody can teach."""
        if self._is_usable and self._part is None:
            self._make()
        if self._part is None:
            return
        weights = FlatWeights(self._part, layout)
        with in_training_mode(self._part.module):
            weights.write(self._without_packed(read_weights()))
            weights.wait()
        self._has_weights = True

    def _without_packed(self, tensors: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
        for name, values in tensors:
            if (packed := self._packed.get(name)) is None:
                yield name, values
            else:
                packed.copy_(values.to(packed.device))

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """How far the student's predictions on `batch` are from those of the copy; None unless that teaches."""
        self.last_loss = None
        self.has_batches = True
        if self._part is None or self._failure or not self.running(step):
            return None
        try:
            if self.share > 0 and self._has_weights:
                psi, self._state = self._comparison.psi_of_copy(self._part.module, batch, self._state)
                self.last_loss = psi.detach()
                return self._config.distillation_weight * self.share * psi
            self._comparison.dry_run(*self._comparison.predict(self._part.module, batch, None)[:2])
        except Exception as error:
            if self._num_updates >= TRIAL_UPDATE:
                raise
            # Unless all ranks have failed, this one's next gathers would meet the others' gathers of the teacher.
            bank = self._context.teachers
            if bank.student.is_sharded and not try_barrier(self._context.ranks, bank.device):
                error.add_note(
                    "This happened in a teacher: lower codistillation.teacher_precision if it lacks memory, or set "
                    "global_model.distillation_weight = 0 at all sites."
                )
                raise
            self._failure = _why(error)
        return None

    def after_update(self, step: int) -> None:
        """Begin or end the trial."""
        self._num_updates += 1
        if self._lent is not None:
            self._lent.renew()
        if self._is_usable and self._num_updates <= TRIAL_UPDATE:
            self._agree()
        is_due = self._num_updates + 1 == TRIAL_UPDATE and self._context.gate.outputs.kind != "none"
        if not self.has_batches or (self._num_updates == TRIAL_UPDATE and not self._has_weights):
            self._drop()
        elif is_due and self._is_usable and self._part is None:
            self._make()

    def _make(self) -> None:
        student, precision = self._context.teachers.student, self._context.config.teacher_precision
        try:
            if self._num_updates < TRIAL_UPDATE:  # later, the memory of the trial would count as taken
                require_device_memory(student, precision, 1)
            self._part, self._packed = copy_packed(student, precision, None)
            self._lent = SharedLocalTensors(student.module, self._part.module, student.local)
            for module in self._part.module.modules():
                if isinstance(module, _NormBase):  # no running statistics belong to the weights that it gets
                    module.train()
        except Exception as error:
            self._failure = _why(error)
        self._agree()

    def _agree(self) -> None:
        """Give the teacher up on all ranks if it has failed on any."""
        if not self._context.ranks.min_max(bool(self._failure))[1]:
            return
        self._is_usable = False
        self._drop()
        warning = (
            "this site cannot distil from members that leave or are far ahead, so the global model may forget some of what "
            f"they have taught: {self._failure or 'see the output of the other ranks'}. To do without this in silence, set "
            "global_model.distillation_weight = 0 at all sites"
        )
        self._context.warn(warning)
        if self._failure and self._context.ranks.rank:
            note(warning)

    def _drop(self) -> None:
        self._part, self._packed, self._state, self._has_weights = None, {}, None, False
        self._lent = None


def _why(error: Exception) -> str:
    if isinstance(error, ConfigError):
        return str(error)
    if isinstance(error, torch.OutOfMemoryError | MemoryError):
        return (
            "there is no memory for a teacher; lower codistillation.teacher_precision or the size of a batch"
        )
    reason = str(error).partition("\n")[0]
    return (
        f"a copy of the model fails as a teacher ({type(error).__name__}: {reason}); give p2pcodistill.join a forward= that "
        "gets the logits from the inputs given to loss"
    )
