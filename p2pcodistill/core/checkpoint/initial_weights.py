"""A fingerprint of a model's initial weights (its *start*): a few sampled values of each tensor.

It answers two questions without a copy of the weights. Have two sites started from the same or similar weights, so that
their average is a working model? And how far has a tensor moved since, so that compression can preserve most of that
change? Fine-tuned weights move very little relative to their norm.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import first_indices
from p2pcodistill.core.checkpoint.codec.rate import MIN_SAMPLES, sample_places, sample_rows
from p2pcodistill.core.checkpoint.init_similarity import Carrier, InitSimilarity, accepting_near
from p2pcodistill.core.checkpoint.snapshot import MAX_TOLD_SAMPLES, START, Snapshot
from p2pcodistill.core.checkpoint.stacks import mean_squares, stack_flattened, stackable_groups
from p2pcodistill.core.distributed.shards import values_at

MAX_HIDDEN_SHARE = 0.25
"""The error (rms) that students' copies may have, relative to the change since the start. The target for frames, which is
relative to the weights, is lower unless weights hardly move."""
MAX_AVERAGED_HIDDEN_SHARE = 0.035
"""The same if weights are averaged: what copies lack would pull all sites back to their start. With as much rounding on top,
they hold 95%."""
_NEAR_SHARE = 0.25
"""Weights that have moved by less than this fraction of their magnitude (rms) are worth sending as a difference from the
initial ones."""
_TOLERANCE = 1e-4
"""Processors differ in the last bits of random numbers, and frames round."""
_LAST_MARK = 0xA5
"""The lowest byte of the last value of `START`, far below the tolerance, if a site has finished training."""


class InitFingerprint:
    """Samples of the initial parameters in `state`, which is a snapshot or has a model's own tensors."""

    def __init__(self, state: Snapshot) -> None:
        self._samples = _sample(state)
        self.near = init_similarity_of(state)
        """Knows the parameters in the order in which their samples are published, which the model may lose later."""
        self._adopted: Tensor | None = None
        self._joined: Tensor | None = None
        self._described: tuple[object, Tensor] | None = None  # of these samples, which are only ever replaced
        self.has_moved = False
        """Whether the script has loaded weights after `join`, of which the start that the site publishes may say nothing."""

    def take_over(self, repeat: Callable[[Tensor], None]) -> None:
        """Take over the start of rank 0, whose numbers `repeat` puts in the place of a rank's own: only that model's weights
        are sure to be the ones that all ranks begin with."""
        if self._samples:
            together = torch.cat([*self._samples.values()])
            repeat(together)
            parts = together.split_with_sizes([*map(torch.numel, self._samples.values())])
            self._samples = dict(zip(self._samples, parts, strict=True))

    def adopt(self, told: Tensor | None, state: Snapshot | None = None) -> None:
        """The model now has the weights of a site that has published this fingerprint of its start. Changes count from
        `state`, if given."""
        self._adopted = told
        if state is not None:
            self._samples, self._joined, self.has_moved = _sample(state), None, False

    def move_to(self, state: Snapshot) -> None:
        """A script has loaded these weights after `join`. They may be its own training checkpoint, so the site still
        publishes the start that it has joined with, until `reconsider` finds no use for that."""
        self._adopted = self._joined = self.describe()
        self._samples, self.has_moved = _sample(state), True

    def reconsider(self, told: Tensor | None) -> None:
        """A teacher has `told` its start. After `move_to`, keep the earlier one for good if any teacher shares it, and
        publish that of the loaded weights while none does."""
        if self._joined is not None and told is not None:
            self._adopted = self._joined
            if self.is_like(told):
                self._joined = None
            else:
                self._adopted = None

    def limit_error(self, snapshot: Snapshot) -> Snapshot:
        """`snapshot`, of which students' copies will hold most of the change since the start."""
        tolerances = _Tolerances(snapshot, self._samples, MAX_HIDDEN_SHARE)
        return replace(snapshot if snapshot.base_tag is None else self.mark(snapshot), tolerances=tolerances)

    def mark(self, snapshot: Snapshot, *, is_last: bool = False) -> Snapshot:
        """`snapshot`, with the fingerprint of its initial weights, and a mark of whether training has ended. Students'
        copies will hold nearly all of the change since the start, because their weights may be averaged."""
        told = with_final_mark(self.tell("frame"), is_last)
        return replace(
            snapshot,
            tensors=snapshot.tensors
            | {START: told if snapshot.base_tag is None else snapshot.base_tag.write_into(told)},
            buffers=snapshot.buffers | {START},
            tolerances=_Tolerances(snapshot, self._samples, MAX_AVERAGED_HIDDEN_SHARE),
        )

    def describe(self) -> Tensor:
        """The tensor called `START`, without this site's marks."""
        if self._adopted is not None:
            return self._adopted
        if self._described is None or self._described[0] is not self._samples:
            told = [samples[:MAX_TOLD_SAMPLES] for samples in self._samples.values()]
            self._described = self._samples, torch.cat([*told, torch.zeros(0, device="cpu")])
        return self._described[1].clone()

    def tell(self, carrier: Carrier) -> Tensor:
        """The same for other sites, with a mark that similar initial weights are acceptable."""
        return accepting_near(self.describe(), carrier)

    def is_same(self, told: Tensor | None) -> bool:
        """Whether a checkpoint with this tensor called `START` comes from a site that started from the same weights."""
        return told is not None and is_same_init(self.describe(), told)

    def is_like(self, told: Tensor | None) -> bool:
        """Whether it comes from the same weights, or from near ones."""
        if told is None or self.is_same(told):
            return told is not None
        return self.near.are_near(self.describe(), told)

    def distance_from(self, told: Tensor, sizes: Mapping[str, int]) -> float:
        """A rough estimate of the root mean square by which a start that `is_like` this one differs from it, in the
        parameters with these `sizes`."""
        if self.is_same(told):
            return 0.0
        counts = [min(len(samples), MAX_TOLD_SAMPLES) for samples in self._samples.values()]
        parts = dict(zip(self._samples, torch.split(told.cpu() - self.describe(), counts), strict=True))
        squares = sum(each * sizes[name] for name, each in mean_squares(parts).items() if name in sizes)
        return math.sqrt(squares / max(1, sum(sizes.values())))

    def distance_to(self, state: Snapshot, names: Iterable[str]) -> float:
        """On every rank: an estimate of the root mean square by which these parameters of `state` have moved."""
        tensors = {name: state.tensors[name] for name in names if name in self._samples}
        moved = _moved_squares(replace(state, tensors=tensors), self._samples)
        squares = sum(each * tensors[name].numel() for name, each in moved.items())
        return math.sqrt(squares / max(1, sum(map(torch.numel, tensors.values()))))

    def is_near(self, state: Snapshot) -> bool:
        """On every rank: whether the parameters of `state` have moved by a small share of their size."""
        sizes = {name: each.numel() for name, each in state.tensors.items() if name in self._samples}
        squares = sum(
            each * sizes[name] for name, each in mean_squares(self._samples).items() if name in sizes
        )
        return self.distance_to(state, sizes) < _NEAR_SHARE * math.sqrt(squares / max(1, sum(sizes.values())))

    @property
    def samples(self) -> Mapping[str, Tensor]:
        """The values that are known of the start now, by tensor."""
        return dict(self._samples)

    def samples_of(self, tensor_of: Callable[[str], Tensor]) -> Mapping[str, Tensor]:
        """The values at the same places of these whole tensors."""
        return {name: _sample(Snapshot(0, {name: tensor_of(name)}, {}))[name] for name in self._samples}

    def has_samples(self, samples: Mapping[str, Tensor]) -> bool:
        """Whether these are the values that are known of the start."""
        return all(name in samples and torch.equal(own, samples[name]) for name, own in self._samples.items())

    def state_dict(self) -> dict[str, Any]:
        """Plain tensors, for a training checkpoint."""
        told = {"adopted": self._adopted, "joined": self._joined}
        # They are views of one tensor, all of which `pickle` would write for each.
        samples = {name: each.clone() for name, each in self._samples.items()}
        return {"samples": samples, "has_moved": self.has_moved} | told

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Take over the start of the run that is resumed."""
        if saved["samples"].keys() == self._samples.keys():
            self._samples = {name: saved["samples"][name].cpu() for name in self._samples}
            self._adopted, self._joined, self.has_moved = (
                saved["adopted"],
                saved["joined"],
                saved["has_moved"],
            )


def is_same_init(own: Tensor, told: Tensor) -> bool:
    """Whether two tensors called `START` describe the same weights."""
    if (told.dtype, told.shape) != (own.dtype, own.shape):
        return False
    return _are_close(own.float().numpy(force=True).tobytes(), told.float().numpy(force=True).tobytes())


@functools.lru_cache(maxsize=8)
def _are_close(own_bytes: bytes, told_bytes: bytes) -> bool:
    """Each checkpoint is compared several times, and all sites with one start send the same bytes."""
    own, told = (torch.from_numpy(np.frombuffer(each, np.float32).copy()) for each in (own_bytes, told_bytes))
    size = float(own.abs().mean()) if own.numel() else 0.0
    return bool(own.isfinite().all()) and torch.allclose(told, own, rtol=_TOLERANCE, atol=_TOLERANCE * size)


def init_similarity_of(state: Snapshot) -> InitSimilarity:
    """The looser test, for models like `state`."""
    return InitSimilarity(tuple(tensor.shape) for tensor in _parameters_of(state).values())


def is_marked_final(told: Tensor | None) -> bool:
    """Whether a checkpoint with this tensor called `START` has the weights with which its site has ended training."""
    if told is None or told.dtype != torch.float32 or told.ndim != 1 or not len(told):
        return False
    return int(told[-1:].view(torch.int32)) & 0xFF == _LAST_MARK


def with_final_mark(told: Tensor, is_last: bool) -> Tensor:
    """The same tensor called `START`, of which `is_marked_final` says this."""
    if (
        is_marked_final(told) == is_last or told.dtype != torch.float32 or not told.any()
    ):  # zeros have no tolerance
        return told
    bits = told.clone().view(torch.int32)
    bits[-1] = bits[-1] & ~0xFF | (_LAST_MARK if is_last else _LAST_MARK - 1)
    return bits.view(torch.float32)


class _Tolerances(Mapping[str, float]):
    """A `share` of how far each parameter has moved since `start`.

    It is measured when somebody first asks: while a snapshot is taken, its tensors may still be on their way from a GPU.
    """

    def __init__(self, snapshot: Snapshot, start: Mapping[str, Tensor], share: float) -> None:
        self._snapshot, self._start, self._share = snapshot, start, share

    @functools.cached_property
    def _measured(self) -> dict[str, float]:
        squares = _moved_squares(self._snapshot, self._start)
        return {name: self._share * math.sqrt(each) for name, each in squares.items()}

    def __getitem__(self, name: str) -> float:
        return self._measured[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._measured)

    def __len__(self) -> int:
        return len(self._measured)


def _parameters_of(state: Snapshot) -> dict[str, Tensor]:
    return {
        name: tensor
        for name, tensor in state.tensors.items()
        if name not in state.buffers and name != START and tensor.is_floating_point() and tensor.numel()
    }


def _sample_joined(parameters: Mapping[str, Tensor]) -> tuple[dict[str, int], Tensor]:
    """The samples of all `parameters` in one tensor on the host, and how many of them each has, in their order there."""
    groups, chosen = stackable_groups(parameters), list[Tensor]()
    for names in groups:
        if len(names) == 1:
            tensor = parameters[names[0]]
            chosen.append(values_at(tensor, sample_places(tensor.numel(), MIN_SAMPLES)))
        else:
            chosen.append(sample_rows(stack_flattened(parameters, names), MIN_SAMPLES).float().reshape(-1))
    counts = {name: min(parameters[name].numel(), MIN_SAMPLES) for names in groups for name in names}
    if not chosen:
        return counts, torch.zeros(0, device="cpu")
    # One transfer from an accelerator, also if the model is spread over several.
    device = chosen[0].device
    return counts, torch.cat([samples.to(device) for samples in chosen]).detach().cpu()


def _sample(state: Snapshot) -> dict[str, Tensor]:
    parameters = _parameters_of(state)
    counts, samples = _sample_joined(parameters)
    found = dict(zip(counts, samples.split_with_sizes([*counts.values()]), strict=True))
    return {name: found[name] for name in parameters}


def _moved_squares(state: Snapshot, start: Mapping[str, Tensor]) -> dict[str, float]:
    """The mean square by which each parameter differs from these samples of its `start`."""
    counts, samples = _sample_joined(_parameters_of(state))
    if not counts:
        return {}
    squares, sizes = (samples - torch.cat([start[name] for name in counts])).square_(), [*counts.values()]
    means = np.add.reduceat(squares.numpy(), first_indices(sizes), dtype=float) / sizes
    return dict(zip(counts, means.tolist(), strict=True))
