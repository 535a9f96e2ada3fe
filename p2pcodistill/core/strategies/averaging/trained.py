"""Which tensors a site's own training changes. Averaging leaves all others as they are.

A frozen backbone, the class weights of a criterion, or the mean by which inputs are normalised belong to the site. There
are many ways to freeze a tensor, so this looks at what happens to its values. A layer that is unfrozen later joins in.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.strategies.averaging.moves import floats_of, on_host_at_once, running_statistics
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.teachers.bank import buffers_of
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.part import ModelPart

FIRST_STEPS = 10
"""For so long, a trained parameter may not have moved yet, as in a warm-up or behind a layer of zeros."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class TrainedTensors:
    """Watches `part`. All ranks make the same calls, and get the same answers.

    A parameter is trained if it has changed between the last two calls of `look`, and so are running statistics. Other
    buffers have to change in two updates in a row, since a script may set its constants anew for each epoch.
    """

    def __init__(self, part: ModelPart, ranks: Ranks) -> None:
        self._part, self._ranks = part, ranks
        self._buffers = part.read().buffers - running_statistics(part)
        self._of_criteria = buffers_of(part.module, _Loss)
        self._with_gradient: set[str] = set()  # in the first update
        self._hooks = [
            weight.register_post_accumulate_grad_hook(functools.partial(self._note_gradient, name))  # type: ignore[no-untyped-call]
            for name, weight in part.parameters().items()
            if weight.requires_grad
        ]
        self._first_step: int | None = None
        self._checksums: dict[str, int] = {}
        self._changed: set[str] = set()  # since the last look
        self._of_buffers: list[Tensor] = []  # their checksums after consecutive updates, still on the device
        self._watched_buffers: list[str] = []
        self._trained = {name for name, weight in part.parameters().items() if weight.requires_grad}

    def _note_gradient(self, name: str, _weight: Tensor) -> None:
        self._with_gradient.add(name)

    def after_update(self, step: int) -> None:
        """Call this after every update. What a script has loaded or set before its first one is no training."""
        if self._first_step is None:
            self._first_step = step
            while self._hooks:
                self._hooks.pop().remove()
            if self._ranks.min_max(bool(self._with_gradient))[1]:
                self._trained &= self._buffers  # a resumed run may train other parameters
            state = self._state()
            self._watched_buffers = sorted(state.keys() & self._buffers - self._of_criteria)
            self._checksums = _checksums({name: state[name] for name in state if name not in self._buffers})
        if self._watched_buffers and len(self._of_buffers) < 3:
            state = self._state()
            sums = [_checksum(state[name]) for name in self._watched_buffers]
            self._of_buffers.append(torch.stack([each.to(sums[0].device) for each in sums]))

    def look(self) -> None:
        """Decide anew. If nothing has changed, as at a learning rate of zero, the last result stands."""
        state = self._state()
        self.note_training(state, self._checksums)
        found = self._on_any_rank(self._changed, state)
        weights = self._part.parameters()
        if not found.isdisjoint(weights):
            self._trained = found | (self._trained & self._buffers)
            self._with_gradient |= {name for name in found & weights.keys() if weights[name].requires_grad}
        else:
            self._trained |= found
        self._changed = set()
        if len(self._of_buffers) == 3:
            first, second, third = self._of_buffers
            flags = ((first != second) & (second != third)).tolist()
            changing = {name for name, flag in zip(self._watched_buffers, flags, strict=True) if flag}
            self._trained = (self._trained - self._buffers) | self._on_any_rank(changing, state)
            self._of_buffers = []

    def names(self) -> list[str]:
        """The trained tensors. Until the second update, none is known."""
        if self._trained <= self._buffers | running_statistics(self._part):
            self.look()
        frozen = {name for name, weight in self._part.parameters().items() if not weight.requires_grad}
        trained = self._trained - self._on_any_rank(frozen & self._with_gradient, frozen)
        return [name for name in floats_of(self._part) if name in trained]

    def last_names(self) -> list[str]:
        """After the last update. A script may have loaded a moving average by now, which rounds even its frozen weights."""
        known = {*self.names()}
        self.look()
        self._trained &= known
        return self.names()

    def names_to_adopt(self, step: int, optimizers: Optimizers) -> list[str]:
        """Those of `names` and, in the `FIRST_STEPS` of a launch, the parameters that are about to move."""
        names, weights = {*self.names()}, self._part.parameters()
        if self._first_step is not None and step < self._first_step + FIRST_STEPS:
            groups = [
                group for group in optimizers.param_groups if group.get("lr")
            ] or optimizers.param_groups
            held = {id(weight) for group in groups for weight in group["params"]}
            updated = {name for name, weight in weights.items() if id(weight) in held} or {*weights}
            names |= self._on_any_rank(updated & self._with_gradient, weights)
        return [name for name in floats_of(self._part) if name in names]

    def note_training(self, state: Mapping[str, Tensor], names: Collection[str]) -> None:
        """Whatever has happened to these tensors of `state` so far was training. Call it before averaging changes them."""
        before = self._checksums
        self.note_move(state, names)
        self._changed |= {name for name in before if before[name] != self._checksums[name]}

    def note_move(self, state: Mapping[str, Tensor], names: Collection[str]) -> None:
        """Averaging has just changed these tensors of `state`, which is no training."""
        moved = {name: state[name] for name in names if name in self._checksums and name in state}
        self._checksums = self._checksums | _checksums(moved)

    def _state(self) -> dict[str, Tensor]:
        """With the local parameters: if only these change, the others are no longer trained."""
        with in_training_mode(self._part.module):
            weights = self._part.parameters()
            local = {name: to_local(weights[name]).data for name in self._part.local & weights.keys()}
            return floats_of(self._part) | {
                name: each
                for name, each in local.items()
                if type(each) is Tensor and each.is_floating_point()
            }

    def _on_any_rank(self, found: Collection[str], among: Collection[str]) -> set[str]:
        names = sorted(among)
        counts = torch.tensor([name in found for name in names], dtype=torch.int64, device="cpu")
        if names:
            self._ranks.all_reduce(counts)
        return {name for name, count in zip(names, counts.tolist(), strict=True) if count}

    def state_dict(self) -> dict[str, Any]:
        """For a launch that only has to finish."""
        return {"trained": sorted(self._trained)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, whose weights the script loads."""
        if "trained" in state:
            self._trained = {*state["trained"]}
        self._first_step, self._checksums, self._changed, self._of_buffers = None, {}, set(), []


def _checksum(tensor: Tensor) -> Tensor:
    """The sum of the bits, which is exact and needs no memory. The halves count differently, since the rows for two classes
    move by opposite amounts."""
    bits = (tensor if tensor.ndim else tensor[None]).view(_INTEGERS[tensor.itemsize])
    first, second = (half.sum(dtype=bits.dtype).long() for half in bits.tensor_split(2))
    return first + 3 * second


def _checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    return dict(zip(tensors, on_host_at_once([*map(_checksum, tensors.values())]).tolist(), strict=True))
