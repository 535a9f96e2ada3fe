"""The arithmetic of X <- W X, for the arms of built-in tasks and of scripts: the rows of W, and a weighted mean."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.topology.statistics import mixing_matrix


def mean(tensors_N: Iterable[Sequence[Tensor]], weights_N: Sequence[float] | None = None) -> list[Tensor]:
    """The mean of N lists of tensors, tensor by tensor. By default, all have the same weight. With `weights_N`, of which
    the first must not be 0, only one list is read at a time."""
    if weights_N is None:
        tensors_N = [*tensors_N]
        weights_N = [1] * len(tensors_N)
    remaining, total_weight = iter(tensors_N), sum(weights_N)
    total = [tensor / (total_weight / weights_N[0]) for tensor in next(remaining)]
    for tensors, weight in zip(remaining, weights_N[1:], strict=True):
        torch._foreach_add_(total, list(tensors), alpha=weight / total_weight)
    return total


def mixing_rows(topology: Topology, index: int, *, as_in_file: bool = False) -> dict[str, dict[str, float]]:
    """The rows of W at exchange `index`, without their zeros: for each site, the weights of its teachers and of itself.

    They are those of `mixing_matrix`. With `as_in_file`, a graph that was read from a mixing matrix keeps the entries of
    that matrix instead, whose rows need not sum to 1.
    """
    members = topology.members
    if as_in_file and (diagonal := topology.diagonal_at(index)) is not None:
        own = {member: {member: diagonal[member]} if diagonal.get(member) else {} for member in members}
        return {member: own[member] | dict(topology.teachers_at(member, index)) for member in members}
    return {
        member: {members[column]: float(row[column]) for column in row.nonzero()[0]}
        for member, row in zip(members, mixing_matrix(topology, index), strict=True)
    }
