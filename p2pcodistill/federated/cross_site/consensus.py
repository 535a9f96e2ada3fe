"""The consensus model: the plain mean of the weights that the members have kept, and of their running statistics.

Every site computes it from the members' files alone, in the order of their names, and with operations that IEEE 754 rounds
in one way. So all get the same bits.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, combinations
from pathlib import Path

import networkx as nx
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.init_similarity import InitSimilarity
from p2pcodistill.core.checkpoint.initial_weights import is_same_init
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor
from p2pcodistill.errors import MalformedError, NonFiniteError
from p2pcodistill.results.weights import WeightsFile, WeightsHeader, save
from p2pcodistill.results.writing import write_result


def plain_mean(tensors: Iterable[Tensor]) -> Tensor:
    """The mean of at least one tensor, in the type of the first. It holds one of them at a time."""
    rest = iter(tensors)
    first = next(rest)
    if first.is_complex():
        return torch.view_as_complex(plain_mean(map(torch.view_as_real, chain([first], rest))))
    total, count = first.to(torch.float64, copy=True), 1
    for tensor in rest:
        total += tensor.double()
        count += 1
    total /= count
    # Processors differ in whether they round once or twice on the way to 16 bits.
    return total if first.dtype == torch.float64 else total.float().to(first.dtype)


def with_common_start(files: Mapping[str, WeightsFile], near: InitSimilarity) -> list[str]:
    """The most members that have averaged from one start, sorted. A mean of other networks is no model.

    Starts count as one if a chain of `near` ones links them, so the answer is the same at each member."""
    starts = {
        name: torch.tensor(file.header.start, dtype=torch.float32, device="cpu")
        for name, file in sorted(files.items())
        if file.header.averaged or file.header.also_averaged
    }
    graph = nx.empty_graph(starts)
    graph.add_edges_from(
        (a, b)
        for a, b in combinations(starts, 2)
        if is_same_init(starts[a], starts[b]) or near.are_near(starts[a], starts[b])
    )
    return max(sorted(map(sorted, nx.connected_components(graph))), key=len, default=[])


def save_consensus(files: Mapping[str, WeightsFile], path: Path) -> WeightsFile:
    """Save the mean of all tensors that any member has trained. The `files` have one schema. Raises OSError and
    MalformedError."""
    members = tuple(sorted(files))
    first = files[members[0]]
    trained = {
        name for file in files.values() for name in (*file.header.averaged, *file.header.also_averaged)
    }.intersection(first.names)
    mean = {  # a member only vouches for what it has trained itself
        name: _mean_of([files[member].tensors[name] for member in members]).finite(name)
        for name in sorted(trained)
    }
    headers = {name: files[name].header for name in members}
    steps = {name: header.steps[name] for name, header in headers.items() if name in header.steps}
    run = max(header.run for header in headers.values())
    header = WeightsHeader(digest="0", kind="consensus", run=run, steps=steps, members=members)
    try:
        write_result(path, functools.partial(save, mean, header, with_digest=True))
        return WeightsFile(path)
    except NonFiniteError as error:
        raise MalformedError(f"the mean of {error}") from None


def _mean_of(wholes: Sequence[LazyFullTensor]) -> LazyFullTensor:
    return LazyFullTensor(
        wholes[0].dtype, wholes[0].shape, lambda *span: plain_mean(each.read(*span) for each in wholes)
    )
