"""What a member's own training does not change, although it travels: class weights, for example, or frozen layers.

A constant buffer in which the members differ is a setting of the site, and a mean of such settings suits nobody. So the site
keeps its own. Frozen weights belong to the one model of all, and follow the members that train them.
The site is told of both.
"""

from __future__ import annotations

import glob
from collections.abc import Callable, Collection, Mapping

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.loss import _Loss

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.strategies.offers import PoolsBuffers
from p2pcodistill.core.teachers.bank import buffers_of
from p2pcodistill.core.teachers.copying import sample_of
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.federated.global_model.member import Member

_NUM_NAMED = 3


class Constants:
    """Watches `part` at one rank, and calls `warn` once for each finding."""

    def __init__(self, part: ModelPart, warn: Callable[[str], None]) -> None:
        self._part, self._warn = part, warn
        state = part.read()
        self.of_losses = buffers_of(part.module, _Loss) & state.buffers
        """The buffers of PyTorch's loss functions, which are known to be settings before any update."""
        self._statistics = buffers_of(part.module, _NormBase)
        self._frozen = [
            name
            for name, weight in part.parameters().items()
            if name in state.tensors and not weight.requires_grad and to_local(weight).numel()
        ]
        self._num_updates = 0
        self._after_first: Mapping[str, Tensor] = {}
        self._replaced: Collection[str] = ()
        self._first_samples: dict[str, Tensor] = {}
        self._samples: dict[str, Tensor] = {}
        self._told: set[tuple[str, str]] = set()

    def note_replaced(self, own: Mapping[str, Tensor], loaded: Mapping[str, Tensor]) -> None:
        """A checkpoint of the global model has put its buffers in the place of the site's `own`."""
        self._replaced = [name for name in own if name in loaded and not _are_equal(own[name], loaded[name])]

    def after_update(self, read_buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        """On every rank, before the global model changes any weight. Scripts may set buffers up to their first update."""
        self._num_updates += 1
        if self._num_updates == 1:
            self._after_first = read_buffers()
        if self._samples:  # the site's training moves some without a gradient, as in a momentum encoder
            now = self._sample()
            self._frozen = [name for name in now if torch.equal(now[name], self._samples[name].to(now[name]))]
            self._samples = {}

    def before_update(self) -> None:
        """When the global model changes nothing more before the next update. Ever fewer updates are looked at."""
        if self._num_updates.bit_count() <= 1 and self._frozen:
            self._samples = self._sample()
            self._first_samples = self._first_samples or self._samples

    def after_write(self) -> None:
        """The global model has changed the weights between two updates."""
        if self._samples:
            self._samples = self._sample()

    def _sample(self) -> dict[str, Tensor]:
        weights = self._part.parameters()
        return {
            name: sample_of(to_local(weights[name]))
            for name in self._frozen
            if not weights[name].requires_grad
        }

    def own_buffers(self, member: Member) -> dict[str, Tensor]:
        """On rank 0: those that the site keeps in place of the global model's."""
        if isinstance(self._part.module, PoolsBuffers):  # it differs on purpose, and mixes them itself
            return {}
        own, of_all = member.own.buffers, member.known.buffers()
        constant = [name for name in own if self._is_constant(name, member)]
        kept = {
            name: own[name] for name in constant if not _are_equal(own[name], of_all.get(name, own[name]))
        }
        if self._is_new("kept", kept):
            self._warn(
                f"the members differ in {_named(kept)}, which this site's training does not change. So it keeps its own, "
                "but the global model's digest and checkpoints have a mixture: give all sites the same, or pass "
                f"{_as_local(kept)} at all of them"
            )
        if self._is_new("replaced", replaced := [name for name in self._replaced if name in constant]):
            self._warn(
                f"the checkpoint from which the run has started has replaced this site's {_named(replaced)}, which its "
                f"training does not change: to keep it, pass {_as_local(replaced)} at all sites of a new run"
            )
        return kept

    def _is_constant(self, name: str, member: Member) -> bool:
        if name in self.of_losses:
            return True
        # Without updates, nothing shows: the site may have no data, or have loaded the weights with which it had ended.
        if not member.own.metadata.step or (name in self._statistics and not self._num_updates):
            return False
        earlier = [member.origin.empty.buffers, *([self._after_first] if self._num_updates > 1 else [])]
        return any(_are_equal(member.own.buffers[name], each[name]) for each in earlier)

    def tell_of_frozen(self) -> None:
        """Once the model is the final one: say if other members have changed what is frozen here."""
        first, now = self._first_samples, self._sample() if self._first_samples else {}
        if moved := [name for name in now if not torch.equal(now[name], first[name].to(now[name]))]:
            self._warn(
                f"other members have trained {_named(moved)}, which this site has frozen. The global model has their "
                "changes, so save all of it, and not only the layers that were trained here; or freeze the same at all sites"
            )

    def _is_new(self, finding: str, names: Collection[str]) -> bool:
        new = {(finding, name) for name in names} - self._told
        self._told |= new
        return bool(new)


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other.to(one))


def _named(names: Collection[str]) -> str:
    shown = ", ".join(map(repr, sorted(names)[:_NUM_NAMED]))
    return shown if len(names) <= _NUM_NAMED else f"{shown} and {len(names) - _NUM_NAMED} more"


def _as_local(names: Collection[str]) -> str:
    patterns = [f'"{glob.escape(name)}"' for name in sorted(names)[:_NUM_NAMED]]
    return f"local=[{', '.join(patterns + ['...'] * (len(names) > _NUM_NAMED))}]"
