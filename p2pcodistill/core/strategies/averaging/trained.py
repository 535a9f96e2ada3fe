"""Which tensors a site's own training changes. Averaging leaves all others as they are.

A frozen backbone, the class weights of a criterion, or the mean by which inputs are normalised belong to the site. There
are many ways to freeze a tensor, so this looks at what happens to it. A layer that is unfrozen later joins in.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.averaging.moves import floats_of, on_host_at_once
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.teachers.bank import buffers_of
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.part import ModelPart

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class TrainedTensors:
    """Watches `part`, which these `optimizers` update. All ranks make the same calls, and get the same answers.

    A tensor is trained if it has changed since the last look. So is a parameter that has ever had a gradient or changed,
    for as long as an optimizer updates it: its gradient or its learning rate may be zero for a while.
    """

    def __init__(self, part: ModelPart, ranks: Ranks, optimizers: Callable[[], Optimizers]) -> None:
        self._part, self._ranks, self._optimizers = part, ranks, optimizers
        self._of_criteria = buffers_of(part.module, _Loss)  # a script may compute them anew for each epoch
        self._active: set[str] = set()
        self._hooks = [
            weight.register_post_accumulate_grad_hook(functools.partial(self._note_gradient, name))  # type: ignore[no-untyped-call]
            for name, weight in part.parameters().items()
            if weight.requires_grad
        ]
        self._has_gradients = False
        self._checksums: dict[str, int] | None = None
        self._step: int | None = None
        self._names: list[str] = []

    def _note_gradient(self, name: str, _weight: Tensor) -> None:
        self._active.add(name)
        self._has_gradients = True

    def after_first_update(self, step: int) -> None:
        """What a script has loaded or set before its first update is no training."""
        while self._hooks:
            self._hooks.pop().remove()
        self._checksums = self._step = None
        self.names(step)

    def names(self, step: int) -> list[str]:
        """The trained tensors after `step` updates."""
        if step != self._step:
            with in_training_mode(self._part.module):
                state = floats_of(self._part)
                updated, before = self._updated(), self._checksums
                self._checksums = _checksums(
                    {name: each for name, each in state.items() if before is None or name not in updated}
                )
            changed = {name for name, now in self._checksums.items() if (before or {}).get(name, now) != now}
            self._active |= changed
            found = (updated | changed) - self._of_criteria
            counts = torch.tensor([name in found for name in state], dtype=torch.int64, device="cpu")
            self._ranks.all_reduce(counts)
            self._names = [name for name, count in zip(state, counts.tolist(), strict=True) if count]
            self._step = step
        return self._names

    def note_move(self, state: Mapping[str, Tensor]) -> None:
        """Averaging has just changed the trained tensors of `state`, which is no training."""
        if self._checksums:
            self._checksums |= _checksums(
                {name: state[name] for name in self._names if name in self._checksums}
            )

    def _updated(self) -> set[str]:
        """The parameters that count as trained without a look at their values."""
        weights = {name: id(each) for name, each in self._part.parameters().items() if each.requires_grad}
        groups = self._optimizers().param_groups
        if {*weights.values()}.isdisjoint(id(each) for group in groups for each in group["params"]):
            if self._has_gradients and self._checksums is not None:
                return set()  # the script updates its weights by hand
        else:
            moving = [group for group in groups if group.get("initial_lr") or group.get("lr")] or groups
            held = {id(each) for group in moving for each in group["params"]}
            weights = {name: key for name, key in weights.items() if key in held}
        is_known = self._has_gradients or (self._hooks and self._active)
        return weights.keys() & self._active if is_known else {*weights}

    def state_dict(self) -> dict[str, Any]:
        """For a launch that only has to finish."""
        return {"trained": sorted(self._active)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, whose weights the script loads."""
        self._active |= {*state.get("trained", ())}
        self._checksums = self._step = None


def _checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Sums of the bits, which are exact and need no memory."""
    bits = (each.view(_INTEGERS[each.itemsize]) for each in tensors.values())
    sums = on_host_at_once([each.sum(dtype=each.dtype).long() for each in bits])
    return dict(zip(tensors, sums.tolist(), strict=True))
