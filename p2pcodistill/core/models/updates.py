"""Detects which tensors of a model are being trained. Averaging and the global model both use this rule.

A change counts as training if the tensor has had a gradient, if it is a running statistic, or if it changes in two
updates in a row, as a codebook or a momentum encoder does. Any other change is a setting of the script, such as a
threshold for each epoch, and so are all buffers of a loss function. `requires_grad` is unreliable, since a GAN toggles it
in every update.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.loss import _Loss
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.checkpoint.stacks import stack, stackable_groups
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_WATCHED_UPDATES = 3
"""Two changes in a row lie between the ends of so many."""


class UpdateRecency:
    """Records when each tensor was last updated. A GAN's generator may only be updated in every fifth step."""

    def __init__(self) -> None:
        self._last: dict[str, int] = {}
        self._longest_gap: dict[str, int] = {}
        self._present: set[str] = set()  # those of the last call, whose `_last` may be out of date
        self._present_gap = 0  # their `_longest_gap` is at least this
        self._now = 0

    def note(self, names: Iterable[str], now: int) -> None:
        """These have had a turn since the last call."""
        names = {*names}
        if names == self._present and now - self._now <= self._present_gap:  # as in most updates
            self._now = now
            return
        self._last |= dict.fromkeys(self._present, self._now)
        self._present, self._present_gap = names, max(1, now - self._now)
        for name in names:
            gap = now - self._last.get(name, self._now)
            self._last[name], self._longest_gap[name] = now, max(gap, self._longest_gap.get(name, 1))
        self._now = now

    def ongoing(self) -> set[str]:
        """Those that have not paused for longer than they did before."""
        return self._present.union(
            name for name, last in self._last.items() if self._now - last < self._longest_gap[name]
        )


@dataclass(slots=True)
class _Window:
    """Some updates in a row. The tensors have an element for each name, and stay on the device."""

    names: list[str]
    num_updates: int = 0
    checksums: Tensor | None = None
    always_changed: Tensor | bool = True


class TrainedTensorDetector:
    """Observes which tensors of `part` the updates of one rank change. Only `take_steady` synchronises with the device."""

    def __init__(self, part: ModelPart) -> None:
        self._part, state = part, part.read()
        self.statistics = buffers_of(part.module, _NormBase)
        """The names of running statistics."""
        self.of_losses = buffers_of(part.module, _Loss) & state.buffers
        """The names of buffers that are settings, however they change."""
        self.with_gradient: set[str] = set()
        """The weights that have had one."""
        self.count = 0
        """The updates of this launch."""
        self._watchable = {
            name for name, each in state.tensors.items() if each.numel() and not each.is_complex()
        }
        self._watchable -= self.statistics | self.of_losses
        self._weights = {
            name: weight
            for name, weight in part.parameters().items()
            if (name in state.tensors or weight.requires_grad)
            and weight.is_floating_point()
            and not weight.is_inference()
        }
        self._in_this_update: set[str] = set()
        self._hooks = {name: self._await_gradient(name) for name in self._weights}
        self._switched_on = UpdateRecency()
        self._window: _Window | None = None
        self._complete: list[_Window] = []

    def _await_gradient(self, name: str) -> RemovableHandle:
        """PyTorch refuses a hook for a frozen weight, but keeps one that it has."""
        weight, found = self._weights[name], self._in_this_update
        was_on, weight.requires_grad = weight.requires_grad, True
        hook: RemovableHandle = weight.register_post_accumulate_grad_hook(lambda _: found.add(name))  # type: ignore[no-untyped-call]
        weight.requires_grad = was_on
        return hook

    def after_update(self) -> None:
        """Call this after every update. Weights that are trained as usual lose their hooks after the first."""
        self.count += 1
        self.with_gradient |= self._in_this_update
        on = {name for name in self.with_gradient if self._weights[name].requires_grad}
        self._switched_on.note(on | self._in_this_update, self.count)
        self._in_this_update.clear()
        for name in on & self._hooks.keys():
            self._hooks.pop(name).remove()
        for name in self.with_gradient - on - self._hooks.keys():
            self._hooks[name] = self._await_gradient(name)
        if (window := self._window) is None:
            return
        if not window.num_updates:
            window.names = [name for name in window.names if name not in self.with_gradient]
        before = self._renew(window)
        if before is not None and window.checksums is not None:
            window.always_changed = (before != window.checksums) & window.always_changed
        window.num_updates += 1
        if window.num_updates == _WATCHED_UPDATES:
            self._complete.append(window)
            self._window = None

    def after_write(self) -> None:
        """Other sites' work has just been written into the model, which is no update."""
        if self._window is not None and self._window.num_updates:
            self._renew(self._window)

    def switched_on(self) -> set[str]:
        """Those `with_gradient` that still need one, or that the script only lets rest as it has done before."""
        return self._switched_on.ongoing()

    def watch(self, names: Collection[str] | None = None) -> None:
        """Detect in the next updates which of these tensors, or of all, change steadily without a gradient. It does
        nothing while that is under way."""
        if self._window is None:
            self._window = _Window(sorted(self._watchable if names is None else self._watchable & {*names}))

    def take_steady(self) -> set[str] | None:
        """What `watch` has found since the last call; None if it has no new result."""
        windows, self._complete = self._complete, []
        if not windows:
            return None
        return {
            name
            for window in windows
            if isinstance(window.always_changed, Tensor)
            for name, is_steady in zip(window.names, window.always_changed.tolist(), strict=True)
            if is_steady
        }

    def _renew(self, window: _Window) -> Tensor | None:
        """Give the `window` the present checksums. Returns the last ones, if these are in the same order."""
        if not window.names:
            return None
        state, before = self._part.state(), window.checksums
        names, window.checksums = checksums({name: state[name] for name in window.names})
        if names == window.names:
            return before
        window.names, window.always_changed = names, True
        return None


def checksums(tensors: Mapping[str, Tensor]) -> tuple[list[str], Tensor]:
    """The names in an order of their own, and for each the sum of the bits, which is exact and needs little memory. The
    halves count differently, since the rows for two classes move by opposite amounts. The sums stay on the first tensor's
    device."""
    if not tensors:
        return [], torch.zeros(0, dtype=torch.int64, device="cpu")
    groups, sums = stackable_groups(tensors), list[Tensor]()
    for names in groups:
        values = stack(tensors, names)
        bits = (values if values.ndim > 1 else values[:, None]).view(_INTEGERS[values.itemsize])
        axes = [*range(1, bits.ndim)]
        first, second = (half.sum(axes, dtype=bits.dtype).long() for half in bits.tensor_split(2, dim=1))
        sums.append((first + 3 * second).to(sums[0].device if sums else values.device))
    return [*chain.from_iterable(groups)], torch.cat(sums)
