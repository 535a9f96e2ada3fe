"""Tracks how knowledge spreads: when, and over how many hops, it first reaches each site from each other."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from p2pcodistill.simulation.synthetic.knowledge import Knowledge, hops_of


class SpreadTracker:
    """Records when each member first learns from each other one. Its `update` is an `OnKnowledge`."""

    def __init__(self, members: tuple[str, ...]) -> None:
        self._row = {member: index for index, member in enumerate(members)}
        num_members = len(members)
        self.times_s: npt.NDArray[np.float64] = np.full((num_members, num_members), np.inf)
        """When each site (row) first learnt from each origin (column), in member order; infinite if it never did."""
        self.hops = np.zeros((num_members, num_members), np.uint16)
        """Over how many hops that was, in the same layout; 0 if it never happened."""
        np.fill_diagonal(self.times_s, 0.0)  # a site knows itself from the start
        self._num_missing = [num_members - 1] * num_members

    def update(self, time_s: float, site: str, knowledge: Knowledge) -> None:
        """`knowledge` has arrived at `site`."""
        row = self._row[site]
        if not self._num_missing[row]:
            return
        times_s = self.times_s[row]
        fresh = np.flatnonzero((knowledge != 0) & np.isinf(times_s))
        if len(fresh):
            times_s[fresh] = time_s
            self.hops[row, fresh] = hops_of(knowledge)[fresh]
            self._num_missing[row] -= len(fresh)

    @property
    def known_ratio(self) -> float:
        """The fraction of ordered pairs of sites in which the first has learnt from the second."""
        num_pairs = len(self._num_missing) * (len(self._num_missing) - 1)
        return 1 - sum(self._num_missing) / num_pairs

    @property
    def is_complete(self) -> bool:
        """Whether every site has learnt from every other."""
        return not any(self._num_missing)

    @property
    def complete_s(self) -> float | None:
        """When every site had learnt from every other; None if that has not happened."""
        return float(self.times_s.max()) if self.is_complete else None
