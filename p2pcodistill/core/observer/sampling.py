"""Samples a few values of each weight tensor in one kernel call, and copies them to the host without synchronising with
the GPU. The observer, the checks and the fingerprints of validated models all use these samples.

In shape suffixes, T counts tensors and S the values of a sample.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.stacks import without_autocast
from p2pcodistill.core.distributed.devices import has_arrived, record_event

type Values = NDArray[np.float32]
type Mask = NDArray[np.bool_]

_MIN_NUMBERS, _MAX_NUMBERS, _TOTAL_NUMBERS = 8, 32, 1 << 14
"""The fewest and the most values that are sampled of each tensor, and the target for all tensors together."""


class SampleLayout:
    """The offsets of each tensor's values within a sample."""

    def __init__(self, sizes: Mapping[str, int], trained: Sequence[bool]) -> None:
        self.sizes, self.names = dict(sizes), [*sizes]
        ends = [0, *itertools.accumulate(sizes.values())]
        self.places = [*itertools.starmap(slice, itertools.pairwise(ends))]
        self.sizes_T = np.array([*sizes.values()], dtype=np.intp)
        self.is_trained_S: Mask = np.repeat(np.array(trained, dtype=bool) | (not any(trained)), self.sizes_T)
        self._starts_T = np.array(ends[:-1], dtype=np.intp)

    def sums[N: np.number](self, values_S: NDArray[np.number | np.bool_], dtype: type[N]) -> NDArray[N]:
        """The sum of each tensor's values."""
        return np.add.reduceat(values_S, self._starts_T, dtype=dtype)


class WeightSample(NamedTuple):
    """One sample of the weights. The `parts` are in float32, one for each device and dtype of the weights. `rounding` is
    the largest relative rounding error of these dtypes."""

    layout: SampleLayout
    parts: list[Tensor]
    order_S: NDArray[np.intp] | None
    rounding: float

    def join(self, parts: Sequence[Values]) -> Values:
        """Put the host's copies of the `parts` into the order of the layout."""
        values_S = parts[0] if len(parts) == 1 else np.concatenate([*parts, np.zeros(0, np.float32)])
        return values_S if self.order_S is None else values_S[self.order_S]

    def to_host(self) -> Values:
        """The values in the order of the layout. This waits for a GPU."""
        copy = HostCopy(self.parts)
        copy.wait()
        return self.join(copy.read())


class WeightSampler:
    """Reads the same indices of the `weights` each time, also after they have been moved or cast. Of a sharded weight, it
    reads this rank's shard. It reads `num_values` of each tensor. The default depends on the number of tensors."""

    def __init__(self, weights: Mapping[str, Tensor], num_values: int = 0) -> None:
        self.layout, self._num_values = SampleLayout({}, []), num_values
        self.watch(weights)

    def watch(self, weights: Mapping[str, Tensor]) -> None:
        """Sample these from now on. The layout stays the same object unless their names or sizes differ."""
        self.weights = {name: each for name, each in weights.items() if is_readable(_local(each))}
        self._addresses = self._present_addresses()
        count = min(_MAX_NUMBERS, max(_MIN_NUMBERS, _TOTAL_NUMBERS // max(1, len(self.weights))))
        self._count = self._num_values or count
        views = {name: self._view(_local(each)) for name, each in self.weights.items()}
        if (sizes := {name: len(each) for name, each in views.items()}) != self.layout.sizes:
            self.layout = SampleLayout(sizes, [each.requires_grad for each in self.weights.values()])
        groups: dict[tuple[torch.device, torch.dtype], list[tuple[Tensor, slice]]] = {}
        for name, place in zip(self.layout.names, self.layout.places, strict=True):
            groups.setdefault((views[name].device, views[name].dtype), []).append((views[name], place))
        self._groups = [[view for view, _ in group] for group in groups.values()]
        places = [np.arange(each.start, each.stop) for group in groups.values() for _, each in group]
        self._order_S = np.argsort(np.concatenate(places)) if len(groups) > 1 else None
        self.is_on_host = all(device.type == "cpu" for device, _ in groups)
        self._rounding = max(torch.finfo(each).eps for each in (torch.float32, *(key[1] for key in groups)))

    def release(self) -> None:
        """Drop the views of the weights until the next sample, since the script may move or cast them."""
        self._groups, self._addresses = [], []

    def take(self) -> WeightSample:
        """Sample the weights as they are now. The values stay on their devices."""
        if self._present_addresses() != self._addresses:
            self.watch(self.weights)
        with without_autocast():
            parts = [torch.cat(views).float() for views in self._groups]
        return WeightSample(self.layout, parts, self._order_S, self._rounding)

    def take_like(self, name: str, gradient: Tensor) -> Tensor | None:
        """The values of a `gradient` at the sampled indices of its weight. None if it is batched, or has another layout."""
        if name not in self.weights or not is_readable(gradient) or not self.weights[name].is_contiguous():
            return None
        count, stride = self._count_and_stride(gradient)
        return gradient.detach().take(torch.arange(count, device=gradient.device) * stride).float()

    def shards(self) -> dict[str, Tensor]:
        """This rank's part of each weight."""
        return {name: _local(each).data for name, each in self.weights.items()}

    def _present_addresses(self) -> list[int]:
        return [_local(each).data_ptr() for each in self.weights.values()]

    def _count_and_stride(self, tensor: Tensor) -> tuple[int, int]:
        """An odd stride does not stay in one column of a matrix."""
        count = min(self._count, tensor.numel())
        return count, (tensor.numel() // count - 1) | 1

    def _view(self, tensor: Tensor) -> Tensor:
        """A view of `data` does not hold the parameter, which `torch.utils.swap_tensors` would refuse."""
        count, stride = self._count_and_stride(tensor)
        return tensor.data.as_strided((count,), (stride,))


def _local(tensor: Tensor) -> Tensor:
    """`to_local` of a DTensor would take longer than the sample."""
    return getattr(tensor, "_local_tensor", tensor)


def is_readable(tensor: Tensor) -> bool:
    """Whether it is a dense floating-point tensor with allocated storage. A tensor that `vmap` has batched has none."""
    if torch.nn.parameter.is_lazy(tensor) or not torch._C._has_storage(tensor):
        return False
    if type(tensor.data) is not Tensor or tensor.is_meta:
        return False
    if not (tensor.layout == torch.strided and tensor.is_floating_point() and tensor.itemsize > 1):
        return False
    end_bytes = (tensor.storage_offset() + tensor.numel()) * tensor.itemsize
    return bool(tensor.numel() > 0 and end_bytes <= tensor.untyped_storage().nbytes())


class HostCopy:
    """An asynchronous copy of flat float32 `tensors` to the host, in one transfer from each device."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors = [*tensors]
        self._events: list[torch.cuda.Event] = []
        on_devices: dict[torch.device, list[int]] = {}
        for index, each in enumerate(tensors):
            if not each.is_cpu:
                on_devices.setdefault(each.device, []).append(index)
        for device, indices in on_devices.items():
            is_gpu = device.type == "cuda"
            joined = torch.cat([tensors[index] for index in indices]).to("cpu", non_blocking=is_gpu)
            self._events += [record_event(torch.cuda.current_stream(device))] if is_gpu else []
            parts = joined.split_with_sizes([len(tensors[index]) for index in indices])
            for index, part in zip(indices, parts, strict=True):
                self._tensors[index] = part

    def has_arrived(self) -> bool:
        """Whether the copy is complete. This only blocks in a simulation."""
        return all(map(has_arrived, self._events))

    def wait(self) -> None:
        """Block until the copy is complete. Any thread may call this."""
        for each in self._events:
            if not each.query():  # type: ignore[no-untyped-call]
                each.synchronize()

    def read(self) -> list[Values]:
        """The values, once they have arrived. They are kept for long, so they are copied out of pinned memory."""
        return [each.numpy().copy() for each in self._tensors]
