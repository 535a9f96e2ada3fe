"""In a fork: the training modes of a lockstep arm, which decide when the script takes part in a collective."""

from __future__ import annotations

import hashlib
import sys
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.selection import Predictions
from p2pcodistill.core.config.codistillation import MIN_INTERVAL_STEPS, CodistillationConfig
from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.virtual.lockstep import vectors
from p2pcodistill.simulation.virtual.lockstep.messages import (
    LocalPlan,
    Request,
    Settings,
    Start,
    encode_request,
)

_ROUNDING_STEPS = 1e-6
"""A position in the run is a quotient, and may fall short of a whole step by this much."""
_NUM_CHECKED = 64
"""The checksum of a synchronous site covers so many numbers of its first and of its last trained tensor."""

type Collective = Callable[[Sequence[Any]], Any]
"""Sends an encoded request to the simulator, and returns its reply once all sites have made theirs."""


def lockstep_mode(
    settings: Settings, collective: Collective, progress: TrainingProgress, weight: float | None
) -> Collaboration:
    """The training mode of an arm with these `settings`. `weight` is that of `join`."""
    if settings.kind == "synchronous":
        return GradientMixing(settings, collective)
    return WeightMixing(settings, collective, progress, weight)


class _LockstepMode(Collaboration):
    """Holds the script in `join` until it has the first site's weights."""

    writes_weights = True

    def __init__(self, settings: Settings, collective: Collective) -> None:
        self._settings, self._collective = settings, collective
        self._has_common_start = False

    def strategies(self, config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
        """See `Collaboration`."""
        if shared is not None:
            raise ConfigError(
                f"with shared=, sites only exchange predictions, and {self._settings.kind} needs their weights: let the "
                "script leave out shared= in this arm, by the arm's script_arguments"
            )
        return []

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        """See `Collaboration`."""
        self._context, self._part = context, context.teachers.student
        # Rounds mix whatever the model holds, so nothing has to tell the script's writes from updates or from the mixing.
        # Sampling the weights for that would add a tenth to the steps of a small model.
        context.observer.close()
        return context

    @property
    def is_held(self) -> bool:
        """See `Collaboration`."""
        return not self._has_common_start

    def fix_start(self, *, has_changed: bool) -> None:
        """Called before the common start, and again with the weights from before the first update."""
        self.has_start = self._has_common_start

    def poll(self) -> None:
        """Take the first site's weights."""
        with self._part.opened():
            tensors = vectors.tensors_of(self._part).values()
            own = [*map(vectors.raw_bytes, tensors)] if self._settings.is_first else []
            values = self._request(Start(vectors.layout_of(self._part), own))
            for tensor, each in zip(tensors, values, strict=True):
                vectors.load_raw_bytes(tensor, each)
        self._has_common_start = True

    def _request(self, request: Request) -> Any:
        with self._context.validator.stopwatch.doing("waiting"):
            return self._collective(encode_request(request))


class WeightMixing(_LockstepMode):
    """FedAvg and D-PSGD: mixes the weights and floating-point buffers in rounds.

    The site with the shortest declared length has a round after every interval and after its last step. The others have
    theirs at the same fractions of their own lengths.
    """

    def __init__(
        self, settings: Settings, collective: Collective, progress: TrainingProgress, weight: float | None
    ) -> None:
        super().__init__(settings, collective)
        self._progress, self._weight = progress, weight
        self._loaded: str | None = None
        self._has_plan = False
        self._shortest_steps: float | None = None
        self._next_position: float = 0  # of the next round, in steps of the shortest site
        self._step = self._mixed_step = 0

    def strategies(self, config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
        """See `Collaboration`."""
        return [*super().strategies(config, shared), _FinalRound(self._mix_remainder)]

    def fix_start(self, *, has_changed: bool) -> None:
        """See `_LockstepMode`."""
        super().fix_start(has_changed=has_changed)
        if has_changed and self.has_start:
            digest = hashlib.sha256()
            for each in vectors.tensors_of(self._part).values():
                if isinstance(each, nn.Parameter):  # the first forward pass has changed the buffers
                    digest.update(vectors.raw_bytes(each))
            self._loaded = digest.hexdigest()

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """See `Collaboration`."""
        self._step = step
        if not self._has_plan:
            self._has_plan = True
            self._shortest_steps = self._request(
                LocalPlan(self._progress.length(step), self._weight, self._loaded)
            )
            self._schedule_round()
            while step > 1 and self._next_position < self._position() - _ROUNDING_STEPS:
                self._schedule_round()  # the script has resumed from a checkpoint
        # With a token budget, one long batch may pass several rounds, which the other sites count.
        while self._next_position <= self._position() + _ROUNDING_STEPS:
            self._mix()
            self._schedule_round()
        if is_last:
            self._mix_remainder()
        return 0.0

    def _position(self) -> float:
        share = self._progress.known_share(self._step)
        return self._step if share is None or self._shortest_steps is None else share * self._shortest_steps

    def _schedule_round(self) -> None:
        last, interval, min_rounds = (
            self._next_position,
            self._settings.interval_steps,
            self._settings.min_rounds,
        )
        shortest = self._shortest_steps if self._progress.known_share(self._step) is not None else None
        if shortest is not None and min_rounds:
            interval = min(interval, max(MIN_INTERVAL_STEPS, int(shortest // min_rounds)))
        self._next_position += interval
        if shortest is not None and last < shortest < self._next_position:
            self._next_position = shortest

    def has_mixed(self, step: int) -> bool:
        """See `Collaboration`."""
        return step == self._mixed_step

    def _mix_remainder(self) -> bool:
        """Take part in a round if there have been steps since the last one, and return whether there were."""
        return self._step != self._mixed_step and self._mix()

    def _mix(self) -> bool:
        if self.stop_requested:
            return False
        self._part.check_frozen()  # weights that were frozen in `join` may be no part of X
        self._mixed_step = self._step
        with self._part.opened():
            tensors = vectors.continuous(vectors.tensors_of(self._part).values())
            request = vectors.flatten(tensors)
            vectors.unflatten(self._request(request), request.dtype, tensors)
        return True


class _FinalRound(Strategy):
    """The round in `finish`, for a loop whose last step was not known to be the last. No validation can undo it."""

    def __init__(self, mix: Callable[[], bool]) -> None:
        self._mix = mix

    def finish(self, evaluate: Evaluate, step: int) -> bool:
        return self._mix()

    def finish_unvalidated(self) -> bool:
        return self._mix()


class GradientMixing(_LockstepMode):
    """Synchronous SGD: averages the gradients at the end of each backward pass, as DDP does. So gradient clipping and a
    `GradScaler` see the mean. Floating-point buffers are averaged along with them, which gives all sites one model."""

    def __init__(self, settings: Settings, collective: Collective) -> None:
        super().__init__(settings, collective)
        self._hooks: dict[Tensor, RemovableHandle] = {}
        self._is_queued = self._has_averaged = False
        self._first_checksum: int | None = None

    def poll(self) -> None:
        """See `_LockstepMode`."""
        super().poll()
        self._watch_gradients()

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """See `Collaboration`."""
        self._is_queued = False  # a backward pass that fails runs no callback
        self._part.check_frozen()  # weights that were frozen in `join` may be no part of X
        if not (self._has_averaged or self.stop_requested):
            self._require_no_update()
        self._watch_gradients()
        return 0.0

    def _require_no_update(self) -> None:
        """Without a backward pass, each site would train alone under the name of synchronous SGD."""
        checksum = _checksum_of(vectors.continuous(vectors.tensors_of(self._part).values()))
        if self._first_checksum not in (None, checksum):
            raise ConfigError(
                "synchronous SGD averages the gradients of backward(), but the script updates its weights without that "
                "call: call it on the loss, or choose the arm fedavg"
            )
        self._first_checksum = checksum

    def before_finish(self) -> None:
        """Later training, such as fine-tuning, is the site's own."""
        self.close()

    def close(self) -> None:
        """See `Collaboration`."""
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _watch_gradients(self) -> None:
        """A script may unfreeze weights at any step."""
        for each in self._part.module.parameters():
            if each.requires_grad and each not in self._hooks:
                self._hooks[each] = each.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]

    def _on_gradient(self, _parameter: Tensor) -> None:
        is_training = not (self._context.validator.is_asking or self.stop_requested)
        if is_training and not self._is_queued and not _is_accumulating(self._part.module):
            self._is_queued = True
            # Queued from a callback, it runs after all others, such as that with which DDP writes the gradients.
            _after_backward(lambda: _after_backward(self._average))

    def _average(self) -> None:
        self._is_queued, self._has_averaged = False, True
        tensors = vectors.continuous(vectors.tensors_of(self._part).values())
        trained = [each for each in tensors if each.requires_grad]
        # Through `data`, the write does not invalidate a graph that the script has retained.
        buffers = [
            each.data for each in tensors if not (each.requires_grad or isinstance(each, nn.Parameter))
        ]
        gradients = [
            torch.zeros_like(each) if each.grad is None else each.grad.to_dense() for each in trained
        ]
        is_used = torch.tensor(
            [float(each.grad is not None) for each in trained], dtype=torch.float32, device="cpu"
        )
        parts = [*gradients, *buffers, is_used]
        request = vectors.flatten(parts)
        mixed = self._request(
            request._replace(num_bytes=request.num_bytes - is_used.nbytes, checksum=_checksum_of(tensors))
        )
        vectors.unflatten(mixed, request.dtype, parts)
        # As with DDP's `find_unused_parameters`, a weight that no site has used gets no gradient.
        for each, gradient, share in zip(trained, gradients, is_used.tolist(), strict=True):
            if each.grad is None and share:
                each.grad = gradient
            elif each.grad is not None and each.grad.is_sparse:
                each.grad = gradient.to_sparse(each.grad.sparse_dim())


def _checksum_of(tensors: Sequence[Tensor]) -> int:
    trained = [each for each in tensors if each.requires_grad]
    samples = (each.detach().reshape(-1)[:_NUM_CHECKED] for each in (*trained[:1], *trained[-1:]))
    return zlib.crc32(b"".join(map(vectors.raw_bytes, samples)))


def _after_backward(callback: Callable[[], None]) -> None:
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def _is_accumulating(model: nn.Module) -> bool:
    """Whether Lightning, Accelerate or the `Trainer` would run this backward pass within DDP's `no_sync`. The last update of
    an epoch may have fewer passes, so sites with epochs of different lengths could not average after each."""
    lightning = sys.modules.get("lightning.pytorch")
    if lightning is not None and isinstance(model, lightning.LightningModule) and model._trainer is not None:
        return bool(model.automatic_optimization and model.trainer.fit_loop._should_accumulate())
    accelerate = sys.modules.get("accelerate.state")
    return accelerate is not None and not accelerate.GradientState._shared_state.get("sync_gradients", True)
