"""Gossip averaging, also known as decentralized SGD with local steps (D-PSGD, Lian et al. 2017; Koloskova et al. 2020).

    w_i += share * sum over neighbours (teachers) j of weight_ij * (w_j - w_i)

`share` is the mixing coefficient, and the edge weights are those of the topology at that exchange (`mixing`). Only the
tensors that the site trains are averaged (`trained`), and running statistics stay local (FedBN, Li et al. 2021).

There are no rounds: each term is added when a newer checkpoint of j has arrived (`own_snapshots`, `arithmetic`). With
"auto", the `rule` decides whether it is added; with a fixed coefficient, the gate does (`steps`). After the last step,
the student may be replaced by the average of its own and its neighbours' final weights (`final_average`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.strategies.averaging.arithmetic import floats_of, running_statistics
from p2pcodistill.core.strategies.averaging.final_average import FinalAverage
from p2pcodistill.core.strategies.averaging.roles import TeacherRoles
from p2pcodistill.core.strategies.averaging.steps import AveragingSteps
from p2pcodistill.core.strategies.base import Batch, Context, Strategy


class Averaging(Strategy):
    """The strategy that `codistillation.averaging_share` selects. Without teachers, it only makes the site's checkpoints
    suitable for averaging by others."""

    name = "averaging"
    tries_weights = True
    is_tied_to_run = True
    gathers_logits = True  # it only reads their shape

    def __init__(self, *, replaces_teaching: bool = False) -> None:
        self.replaces_teaching = replaces_teaching
        """Whether neighbours that are averaged are excluded from distillation."""

    def setup(self, context: Context) -> None:
        self._context = context
        has_teachers = context.link is not None and bool(context.teachers.teachers)
        self._averaging = AveragingSteps(context) if has_teachers else None
        self._roles = (
            TeacherRoles(context, self._averaging) if self._averaging and self.replaces_teaching else None
        )
        self._final_mean: FinalAverage | None = None
        self._has_updated = False

    def loss(self, batch: Batch, step: int) -> None:
        # If `forward` fails on a sharded student, the job ends. With a fixed coefficient, that would first happen after
        # the last step and lose the training, so no batches are cached in that case.
        if self._averaging is not None and (
            self._averaging.is_auto or not self._context.teachers.student.is_sharded
        ):
            self._averaging.validation.statistics.note_batch(batch, step)

    def wants_batch(self, step: int) -> bool:
        return self._averaging is not None and self._averaging.validation.statistics.wants_batch(step)

    def after_update(self, step: int) -> None:
        if self._averaging is not None:
            self._averaging.trained.after_update(step)
            self._averaging.validation.statistics.note_weights()
            if not self._has_updated:
                self._averaging.after_first_update(step)
        self._has_updated = True

    def keep_copies(self, step: int) -> Sequence[Snapshot]:
        return () if self._averaging is None else self._averaging.remember(step)

    def after_load(self, teacher: str, step: int) -> None:
        if self._averaging is not None:
            # This sets `is_averaged`, which the fit of the distillation weights needs, also after a resume.
            self._averaging.is_like(teacher)

    def after_sync(self, step: int) -> None:
        link = self._context.link
        if self._averaging is not None and link is not None and self._final_mean is None:
            # Before the student's first exchange, there is no snapshot to compare the teachers' checkpoints with.
            if not link.run_clock.owes_first(step):
                self._averaging.origins.note_announced(link.newest, step)
            if self._has_updated:
                self._averaging.advance(step)
        if self._roles is not None:
            self._roles.assign(step, is_training=self._final_mean is None)

    def restart(self, step: int, *, teacher: str | None) -> None:
        if self._averaging is None:
            return
        self._averaging.stop()
        self._averaging.recent = None
        self._averaging.validation.statistics.note_weights(is_stale=False)
        if teacher is not None:  # ignore the checkpoints that are already loaded
            for name, version in self._context.teachers.versions.items():
                self._averaging.origins.settle(name, version)
                self._averaging.is_like(name)

    @property
    def has_ending(self) -> bool:
        return self._averaging is not None and self._context.config.final_average_wait_s > 0

    def finish(self, evaluate: Callable[[], float], step: int) -> bool | None:
        assert self._averaging is not None, "it has an ending"
        if self._final_mean is None:
            self._averaging.stop()
            self._averaging.after_training(step)
            self._averaging.origins.forget_snapshots()
            self._final_mean = FinalAverage(self._context, self._averaging, num_steps=step)
        return self._final_mean.poll(evaluate)

    def finish_unvalidated(self) -> bool:
        return self._averaging is not None and self._averaging.validation.statistics.renew()

    def trained_names(self) -> list[str]:
        """Return the names of the tensors to include in an average of the members' final weights. All ranks have to call
        this, after the last update."""
        student = self._context.teachers.student
        names = running_statistics(student)
        if self._averaging is not None:
            with student.opened():
                names |= self._averaging.trained.names_ever_trained()
        if self._averaging is None or not self._has_updated:  # no gradients have been observed
            names |= {name for name, weight in student.parameters().items() if weight.requires_grad}
        return sorted(names.intersection(floats_of(student)))

    def state_dict(self) -> dict[str, Any] | None:
        return None if self._averaging is None else self._averaging.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._averaging is not None:
            self._averaging.load_state_dict(state)
