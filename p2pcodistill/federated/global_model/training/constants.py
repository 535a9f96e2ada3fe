"""Handles the exchanged tensors that a member does not train (by the rule of `core.models.updates`), such as class
weights or frozen layers.

If the members differ in a constant, such as a threshold, each has chosen it for its own site, and the average would be
wrong for all of them. So the site keeps its own value. Layers that it has frozen belong to the global model, so they
change if other members train them. The site warns in both cases.
"""

from __future__ import annotations

import contextlib
import glob
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import sample_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.updates import TrainedTensorDetector
from p2pcodistill.core.strategies.model_protocols import PoolsBuffers
from p2pcodistill.core.words import some_of
from p2pcodistill.federated.global_model.member import LocalMember

_NUM_NAMED = 3


class _Setting:
    """What the script has last put into a parameter that the global model also writes to. It never waits for the device."""

    def __init__(self, weight: Tensor, saved: Any) -> None:
        self.written = weight.clone()
        self.own = self.written if saved is None else weight.new_tensor(saved)
        self.is_set = torch.full((), saved is not None, device=weight.device)

    def note(self, weight: Tensor) -> None:
        has_changed = (weight != self.written.to(weight)).any()
        self.own = torch.where(has_changed, weight, self.own.to(weight))
        self.is_set = has_changed | self.is_set.to(weight.device)


class UntrainedTensors:
    """Watches `part` at one rank, and calls `warn` once for each finding."""

    def __init__(self, part: ModelPart, warn: Callable[[str], None]) -> None:
        self._part, self._warn = part, warn
        self._updates = TrainedTensorDetector(part)
        self.of_losses = self._updates.of_losses
        """The buffers that are known to be settings before any update."""
        self._steady: set[str] | None = None  # until updates or a training checkpoint tell
        travelling = part.read().tensors
        weights = {name: weight for name, weight in part.parameters().items() if name in travelling}
        self._frozen = [
            name for name, each in weights.items() if not each.requires_grad and to_local(each).numel()
        ]
        # Scripts also keep settings as parameters. Layers that they copy now and then, as for a target network, are none.
        self._loose = {
            name
            for name, each in weights.items()
            if each.ndim < 2 and not is_sharded(each) and name.rpartition(".")[2] not in ("weight", "bias")
        }
        self._settings: dict[str, _Setting] = {}
        self._saved: dict[str, Any] = {}  # the values that the script has set in earlier launches
        self._is_writing, self._next_watch = False, 0
        self._after_first: Mapping[str, Tensor] = {}
        self._replaced: Collection[str] = ()
        self._first_samples: dict[str, Tensor] = {}

    def note_replaced(self, own: Mapping[str, Tensor], loaded: Mapping[str, Tensor]) -> None:
        """A checkpoint of the global model has put its buffers in the place of the site's `own`."""
        self._replaced = [name for name in own if name in loaded and not _are_equal(own[name], loaded[name])]

    def after_update(self, read_buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        """On every rank, before the global model changes any weight. Scripts may set buffers up to their first update."""
        if self._updates.count >= self._next_watch:  # ever more rarely, but a moving average may begin late
            self._next_watch = self._updates.count * 9 // 8
            self._updates.watch()
        self._updates.after_update()
        self._loose -= self._updates.with_gradient
        if self._updates.count == 1:
            self._after_first = read_buffers()
            if not self._updates.with_gradient:  # the script does without `backward`
                self._loose &= {*self._frozen}

    def state_dict(self) -> dict[str, Any]:
        """What a later launch may not see for itself: which parameters the script has set, and what is trained."""
        self._note_settings()
        values = self._saved | {name: self._settings[name].own.tolist() for name in self._set_by_script()}
        state = {"set_parameters": [*map(list, values.items())]} if values else {}
        steady = sorted(self._trained() - self._updates.with_gradient)
        return state if self._steady is None else state | {"trained_without_gradient": steady}

    def load_state_dict(self, state: Mapping[str, Any], ranks: Ranks) -> None:
        """On all `ranks`: continue from the `state` of rank 0."""
        values, steady = ranks.broadcast_object(
            [state.get("set_parameters", []), state.get("trained_without_gradient")]
        )
        self._saved, self._steady = dict(values), None if steady is None else {*steady}

    def _trained(self) -> set[str]:
        """What the site has trained at any time, apart from running statistics."""
        if (found := self._updates.take_steady()) is not None:
            self._steady = found.union(self._steady or ())
        return self._updates.with_gradient.union(self._steady or ())

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """What happens to the weights within this context is the work of the global model, and not of the script."""
        if self._updates.count and not self._first_samples:
            self._first_samples = self._sample()
        self._note_settings()
        self._is_writing = True
        try:
            yield
        finally:
            self._is_writing = False
        self._updates.after_write()
        for name, weight in self._present(self._loose).items():
            if name in self._settings:
                self._settings[name].written = weight.clone()
            else:
                self._settings[name] = _Setting(weight, self._saved.get(name))

    def _note_settings(self) -> None:
        if not self._is_writing:
            for name, weight in self._present(self._loose & self._settings.keys()).items():
                self._settings[name].note(weight)

    def _set_by_script(self) -> list[str]:
        """Before the first update, only a training checkpoint distinguishes settings from weights."""
        names = self._loose & self._settings.keys()
        if not self._updates.count:
            names &= self._saved.keys()
        return [name for name in sorted(names) if name not in self._trained() and self._settings[name].is_set]

    def put_back(self) -> None:
        """Within `writing`, once the model is the global one: restore the parameters that the script has set."""
        mixed = []
        for name, weight in self._present(self._set_by_script()).items():
            self._frozen = [each for each in self._frozen if each != name]
            if not torch.allclose(weight, own := self._settings[name].own):
                mixed.append(name)
                weight.copy_(own)
        self._tell_of_kept(mixed)

    def _present(self, names: Collection[str]) -> dict[str, Tensor]:
        tensors = own_tensors(self._part.module) if names else ()
        return {name: each.detach() for name, each in tensors if name in names and not is_sharded(each)}

    def _sample(self) -> dict[str, Tensor]:
        weights = self._part.parameters() if self._frozen else {}
        return {name: sample_of(to_local(weights[name])) for name in self._frozen}

    def own_buffers(self, member: LocalMember) -> dict[str, Tensor]:
        """On rank 0: those that the site keeps in place of the global model's."""
        if isinstance(self._part.module, PoolsBuffers):  # it differs on purpose, and mixes them itself
            return {}
        own, of_all = member.own.buffers, member.known.buffers()
        trained = self._trained()
        constant = [name for name in own if self._is_constant(name, member, trained)]
        self._tell_of_kept(
            [name for name in constant if not _are_equal(own[name], of_all.get(name, own[name]))]
        )
        kept = {name: own[name] for name in constant}
        # The script may have set them since the last exchange, or loaded them from its training checkpoint.
        if self._updates.count or self._steady is not None:
            kept |= {name: each.to(own[name], copy=True) for name, each in self._present(kept).items()}
        if replaced := [name for name in self._replaced if name in constant]:
            self._warn(
                f"the checkpoint from which the run has started has replaced this site's {some_of(replaced)}, which its "
                f"training does not change: to keep it, pass {_as_local(replaced)} at all sites of a new run"
            )
        return kept

    def _tell_of_kept(self, kept: Collection[str]) -> None:
        if kept:
            self._warn(
                f"the members differ in {some_of(kept)}, which this site's training does not change. So it keeps its own, "
                "but the global model's digest and checkpoints have a mixture: give all sites the same, or pass "
                f"{_as_local(kept)} at all of them"
            )

    def _is_constant(self, name: str, member: LocalMember, trained: Collection[str]) -> bool:
        if name in self.of_losses:
            return True
        if not member.own.metadata.step:  # a site without data has nothing of its own
            return False
        is_statistic = name in self._updates.statistics
        if self._steady is not None and not is_statistic:
            return name not in trained
        # The site may have loaded the weights with which it had ended.
        if is_statistic and not self._updates.count:
            return False
        # Any change counts for running statistics, and where too few updates have been seen.
        earlier = [member.origin.empty.buffers, *([self._after_first] if self._updates.count > 1 else [])]
        if not any(_are_equal(member.own.buffers[name], each[name]) for each in earlier):
            return False
        # A site whose intervals were all dropped has published no change, so its present statistics have to tell.
        now = self._present([name]).get(name) if is_statistic else None
        return now is None or any(now.allclose(each[name].to(now)) for each in earlier)

    def warn_of_frozen_changes(self) -> None:
        """Once the model is the final one: say if other members have changed what is frozen here."""
        first, now = self._first_samples, self._sample() if self._first_samples else {}
        frozen = now.keys() - self._trained()
        if moved := [name for name in frozen if not _are_equal(now[name], first[name])]:
            self._warn(
                f"other members have trained {some_of(moved)}, which this site has frozen. The global model has their "
                "changes, so save all of it, and not only the layers that were trained here; or freeze the same at all sites"
            )


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other.to(one))


def _as_local(names: Collection[str]) -> str:
    patterns = [f'"{glob.escape(name)}"' for name in sorted(names)[:_NUM_NAMED]]
    return f"local=[{', '.join(patterns + ['...'] * (len(names) > _NUM_NAMED))}]"
