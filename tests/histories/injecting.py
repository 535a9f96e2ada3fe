"""Takes the sites and links of a run in virtual time down and up again, as faults that may overlap demand."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import numpy as np
import torch
from histories.drawing import CUTS, Fault

from p2pcodistill.core.checks.erased_writes import ErasedWritesCheck
from p2pcodistill.simulation import copies
from p2pcodistill.simulation.virtual.run import VirtualRun


class Injector:
    """Times are in rounds of `round_s`. It calls `start` with a site that nothing holds down any longer."""

    def __init__(
        self, network: VirtualRun, round_s: float, say: Callable[[str], None], start: Callable[[str], None]
    ) -> None:
        self._network, self._round_s, self._say, self._start = network, round_s, say, start
        self._num_holds: Counter[object] = Counter()

    def at(self, rounds: float, *call: Any) -> None:
        self._network.clock.call_at(max(0, rounds) * self._round_s, *call)

    def start_all(self) -> None:
        """At time 0, after the faults that have been planned for then."""
        for name in self._network.sites:
            self._hold(name)
            self.at(0, self._release, name)

    def plan(self, fault: Fault, plan_more: Callable[[Fault], None] = lambda _fault: None) -> None:
        """`plan_more` plans what happens to the sites while they are down."""
        kind, sites, at, length = fault
        self.at(at, self._say, f"{kind} {sites} begins")
        self.at(at + length, self._say, f"{kind} {sites} is over")
        if kind in CUTS:
            for begin in np.arange(at, at + length, 3.0).tolist() if kind == "flap" else [at]:
                self.at(begin, self._cut, fault, 1)
                self.at(
                    min(at + length, begin + 2.4) if kind == "flap" else at + length, self._cut, fault, -1
                )
            return
        for name in sites:
            self.at(at, self._hold, name, kind == "requeue")
        plan_more(fault)
        for name in () if kind == "leave" else sites:
            self.at(at + length, self._release, name)

    def _hold(self, name: str, is_gentle: bool = False) -> None:
        self._num_holds[name] += 1
        node = self._network.sites[name]
        (node.leave if is_gentle else node.kill)()

    def _release(self, name: str) -> None:
        self._num_holds[name] -= 1
        if not self._num_holds[name]:
            self._start(name)

    def _cut(self, fault: Fault, change: int) -> None:
        is_dark = fault.kind == "hole"
        for ends, link in self._network.links.items():
            if separates(fault, *ends):
                self._num_holds[link, is_dark] += change
                (link.darken if is_dark else link.block)(self._num_holds[link, is_dark] > 0)


def separates(cut: Fault, one: str, other: str) -> bool:
    if cut.kind == "link":
        return {one, other} == {*cut.sites}
    side_of = {name: side for side in cut.sites.split("|") for name in side}
    return side_of.get(one) != side_of.get(other)


@contextmanager
def without_needless_work() -> Iterator[None]:
    """These scripts have no optimizers, and draw nothing from the global generators, which take long to swap."""
    with (
        mock.patch.object(ErasedWritesCheck, "after_update", lambda _self, _step: None),
        mock.patch.multiple(copies, random_states=lambda *_: {}, restore_random_states=lambda *_: None),
        mock.patch.object(torch, "manual_seed", lambda _seed: None),
    ):
        yield
