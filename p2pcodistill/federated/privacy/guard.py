"""The global model at a private site, which publishes nothing once anything but a charged step has changed the model."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.history import ModelMembers
from p2pcodistill.federated.global_model.training.local_training import LocalTraining
from p2pcodistill.federated.privacy.config import NO_LOCAL_TENSORS, PrivacyPlan, without_private_paths


class GuardedGlobalModel(GlobalModel):
    """Knows nothing of the site's data. `num_charged` returns the steps that the ledger has been charged for.

    Memory: one more copy of what travels.
    """

    _tells_first_updates = False
    _contributes_first_update = False
    """The weights are only guarded once training has begun, so nothing shows that an earlier update was private."""

    def __init__(
        self,
        config: GlobalModelConfig,
        roster: ModelMembers,
        plan: PrivacyPlan,
        num_charged: Callable[[], int],
    ) -> None:
        local = LocalTraining(num_steps=plan.num_steps)
        super().__init__(without_private_paths(config, plan.num_units), roster, local)
        self._num_charged = num_charged
        self._accepted: dict[str, Tensor] = {}

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        if context.teachers.student.local:
            raise ConfigError(NO_LOCAL_TENSORS)
        context = super().setup(context, strategies)
        self.accept()
        return context

    def _watched(self) -> dict[str, Tensor]:
        """Until training begins, the global model replaces any weights, so a script may load its checkpoint."""
        buffers = dict(self._replica.context.model.named_buffers())
        return self._replica.part.state() | buffers if self.syncer.has_begun else buffers

    def accept(self) -> None:
        """The model, as it is now, follows from noisy sums and from what is public."""
        self._accepted = {name: _bytes_of(tensor).clone() for name, tensor in self._watched().items()}

    def verify(self) -> None:
        """Raise ConfigError if the model has changed since `accept`."""
        for name, tensor in self._watched().items():
            if name not in self._accepted or not torch.equal(_bytes_of(tensor), self._accepted[name]):
                raise ConfigError(
                    f"{name!r} has been changed by something else than a private step, so nothing more is published: with "
                    "[privacy], only optimizer.step() after backward() may change weights, and nothing may change buffers"
                )

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        self.verify()
        yield
        self.accept()

    @property
    def published_steps(self) -> int:
        """Steps that were charged and then lost in a crash cannot be made again, so they are skipped as well."""
        self._require_charged(super().published_steps)
        return self._num_charged()

    def _num_spent(self) -> int:
        return self._num_charged()

    def plan_steps(self, num_steps: int) -> None:
        """The plan of the budget stands."""

    def note_stall(self) -> None:
        """Nothing that is published may depend on a validation."""

    def _require_charged(self, num_steps: int) -> None:
        if num_steps > self._num_charged():
            raise ConfigError(
                f"this site has made {num_steps} steps in this run, but its privacy ledger has only {self._num_charged()}: "
                "a ledger must never be replaced or restored from a backup; begin a run with another name"
            )

    def poll(self) -> None:
        with self._guarded():
            super().poll()
        self._require_charged(super().published_steps)

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """The sizes of private batches stay at the site, so shares go by steps."""
        with self._guarded():
            return super().step(step, 0, is_last=is_last)

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        with self._guarded():
            return super().publish_last(step, has_changed=has_changed)

    def finish(self, evaluate: Evaluate, step: int) -> bool | None:
        with self._guarded():
            return super().finish(evaluate, step)

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        """The next launch publishes the progress that a training checkpoint holds."""
        self.verify()
        return super().state_dict(sharded=sharded)

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        self._require_charged(state["num_steps"])
        super().load_state_dict(state, is_same_run=is_same_run)
        self.accept()


def _bytes_of(tensor: Tensor) -> Tensor:
    """Unlike numbers, these are equal to themselves even if they are NaN."""
    flat = tensor.detach().flatten()
    return flat.contiguous().view(torch.uint8) if flat.numel() else flat
