"""Detects weights that a script loads between `join` and its first update, by whatever method.

Unless the loop calls `Codistiller.wait` before it trains, the codistiller's first `step` only comes after that update,
too late to see the initial weights. So hooks inspect the weights when the first gradient arrives, and before an optimizer
steps. They never wait for other ranks, and only copy weights that have changed.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Collection, Iterator, Mapping

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pcodistill.core.checkpoint.stacks import stack_flattened, stackable_groups
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.distributed.devices import is_capturing
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.updates import checksums
from p2pcodistill.core.observer.optimizer_hooks import step_listeners
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.errors import ConfigError

_NUM_SAMPLES = 16
_RTOL = 1e-2
"""A weight that differs by less than this relative tolerance may only have been cast, or perturbed and restored."""


class InitialWeightsTracker:
    """Passes the weights from which training really begins to the `collaboration`. It does nothing unless a `part` of the
    model is exchanged.

    All ranks make the same calls.
    """

    def __init__(self, context: Context, collaboration: Collaboration, part: ModelPart | None) -> None:
        self._context, self._ranks, self._collaboration = context, context.ranks, collaboration
        self._late = None if part is None else LateLoadDetector(part)

    def before_poll(self) -> None:
        """If the site waits before its first update, fix its present weights as the initial weights."""
        if self._late is not None and not self._collaboration.has_start:
            self._collaboration.fix_start(has_changed=self._ranks.min_max(self._late.have_changed())[1] > 0)

    def after_wait(self) -> None:
        """Restart the detection after a wait, because the library's own writes do not count as loading a checkpoint."""
        if self.stop_watching():
            self._late = LateLoadDetector(self._context.teachers.student)

    def after_update(self) -> None:
        """Fix the weights from before the first update as the initial weights, unless others have been fixed already.

        If the script has changed the weights after they were fixed, this warns, or raises ConfigError if the global model
        would be wrong.
        """
        if (late := self.stop_watching()) is None:
            return
        has_changed = self._ranks.min_max(bool(late.copies))[1] > 0
        if not self._collaboration.has_start:
            with late.before_update():
                self._collaboration.fix_start(has_changed=has_changed)
        elif has_changed:
            why = (
                "the weights have changed after codistiller.wait or updates had taken them as the start, and before the "
                "first update: load weights before that call, or before a trainer's on_train_begin or on_train_start"
            )
            if self._ranks.min_max(late.were_replaced)[1] and self._collaboration.distorts_late_start:
                raise ConfigError(why)
            self._context.warn(why)

    def stop_watching(self) -> LateLoadDetector | None:
        """Remove the hooks, and return the detector that was active, if any."""
        late, self._late = self._late, None
        if late is not None:
            late.close()
        return late


class LateLoadDetector:
    """Monitors this rank's weights of `part`, from now until `close`."""

    def __init__(self, part: ModelPart) -> None:
        self._part = part
        self._weights = self._find()
        readable = self._readable()
        self._checksums, self._samples = _checksums_of(readable), self._sample(readable)
        self._has_checked = False
        self.copies: dict[str, Tensor] = {}
        """The weights from before the first update, on the host; empty unless they had changed."""
        self.were_replaced = False
        """Whether most of the sampled values had changed by then, as they do when another model is loaded."""
        watch = weakref.ref(self)  # the weights must not keep the copies alive

        def on_gradient(_: Tensor) -> None:
            if not is_capturing() and (late := watch()) and not late._has_checked:
                late._detect_load(late._weights)

        self._hooks = [
            weight.register_post_accumulate_grad_hook(on_gradient)  # type: ignore[no-untyped-call]
            for weight in self._weights.values()
            if weight.requires_grad
        ]
        step_listeners().add(self)

    def close(self) -> None:
        """Remove the hooks."""
        step_listeners().discard(self)
        for hook in self._hooks:
            hook.remove()

    def have_changed(self) -> bool:
        """Whether the weights have changed since this detector was created. Do not call it during an update."""
        self._weights = self._find()
        return _checksums_of(self._readable()) != self._checksums

    @contextlib.contextmanager
    def before_update(self) -> Iterator[None]:
        """Inside this context, the model holds the `copies`."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        for name, copy in self.copies.items():
            own = to_local(self._weights[name]).detach()
            self.copies[name] = own.to("cpu", copy=True)
            own.copy_(copy)

    def on_step(self, optimizer: Optimizer, *, is_done: bool, has_closure: bool) -> None:
        """Called before and after the step of any optimizer. The step's own changes do not count as loading a checkpoint."""
        updated = {id(weight) for group in optimizer.param_groups for weight in group["params"]}
        known = {*map(id, self._weights.values())}
        if (updated - known).intersection(map(id, self._part.module.parameters())):
            self._weights = self._find()  # loading may have assigned new parameters
            self._has_checked &= known == {*map(id, self._weights.values())}
        names = [name for name, weight in self._weights.items() if id(weight) in updated]
        if names and is_done:
            self._samples = self._sample(self._readable())
        elif names:
            self._detect_load(names)

    def _detect_load(self, names: Collection[str]) -> None:
        """Copy the weights if the script has loaded others. At the first check, any change counts. At later ones, such as
        after a trial step, most sampled values of the weights in `names` have to differ."""
        samples = self._sample(readable := self._readable())
        now, before = (
            torch.cat([each.get(name, samples[name]) for name in names]) for each in (samples, self._samples)
        )
        is_replaced = bool(2 * (~now.isclose(before, rtol=_RTOL)).sum() > now.count_nonzero())
        if is_replaced or (not self._has_checked and _checksums_of(readable) != self._checksums):
            self.copies = {name: own.to("cpu", copy=True) for name, own in self._local().items()}
        self.were_replaced |= is_replaced
        self._samples = samples
        self._has_checked = True

    def _find(self) -> dict[str, Tensor]:
        exchanged = self._part.names
        return {
            name: weight
            for name, weight in self._part.parameters().items()
            if weight.is_floating_point() and (exchanged is None or name in exchanged)
        }

    def _local(self) -> dict[str, Tensor]:
        return {name: to_local(weight).detach() for name, weight in self._weights.items()}

    def _readable(self) -> dict[str, Tensor]:
        """Return the local weights that can be compared. This omits embeddings with `max_norm`, which each forward pass
        modifies."""
        renormalised = {
            id(module.weight)
            for module in self._part.module.modules()
            if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None
        }
        return {
            name: own
            for name, own in self._local().items()
            if type(own) is Tensor and own.numel() and id(self._weights[name]) not in renormalised
        }

    def _sample(self, readable: Mapping[str, Tensor]) -> dict[str, Tensor]:
        samples = dict.fromkeys(self._weights, torch.zeros(_NUM_SAMPLES, device="cpu"))
        for names in stackable_groups(readable):
            values_TN = stack_flattened(readable, names)
            values_TS = values_TN[:, :: -(-values_TN.shape[1] // _NUM_SAMPLES)].cpu()
            padded_TS = torch.zeros(len(names), _NUM_SAMPLES, device="cpu")
            padded_TS[:, : values_TS.shape[1]] = values_TS
            samples.update(zip(names, padded_TS.unbind(), strict=True))
        return samples


def _checksums_of(tensors: Mapping[str, Tensor]) -> list[int]:
    return checksums(tensors)[1].tolist()
