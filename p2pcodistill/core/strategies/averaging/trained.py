"""Determines which tensors a site is currently training, by the rule of `models.updates`. Averaging leaves all others
unchanged.

There are many ways to freeze a weight, so this also looks at what happens to its values. A layer that is unfrozen later
joins in.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.updates import TrainedTensorDetector, UpdateRecency, checksums
from p2pcodistill.core.strategies.averaging.arithmetic import floats_of
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TensorsLeftOut
from p2pcodistill.core.words import some_of

FIRST_STEPS = 10
"""For so long, a trained parameter may not have moved yet, as in a warm-up or behind a layer of zeros."""


class TrainedTensors:
    """Monitors `part`, and calls `report` for the tensors that it excludes. All ranks make the same calls, and get the
    same results. Only the `owners` read the values of a weight."""

    def __init__(
        self,
        part: ModelPart,
        ranks: Ranks,
        report: Callable[[Event], None] = lambda _: None,
        owners: TensorOwners | None = None,
    ) -> None:
        self._part, self._ranks, self._report = part, ranks, report
        self._owners = owners or TensorOwners()
        self._updates = TrainedTensorDetector(part)
        self._updates.watch()
        state = part.read()
        self._buffers = state.buffers - self._updates.statistics
        self._known = {name for name, each in state.tensors.items() if each.is_floating_point()}  # at `join`
        self._first_step: int | None = None
        self._checksums: dict[str, int] = {}
        self._unread: list[
            tuple[list[str], Tensor, bool]
        ] = []  # newer ones, and whether a change was training
        self._changed: set[str] = set()  # since the last look
        self._changes = UpdateRecency()
        self._trained = {name for name, weight in part.parameters().items() if weight.requires_grad}
        self._steady: set[str] | None = None  # those of them that need no gradient for that
        self._saved: set[str] = set()
        self._told: set[str] | None = None

    def after_update(self, step: int) -> None:
        """Call this after every update. What a script has loaded or set before its first one is no training."""
        self._updates.after_update()
        if self._first_step is None:
            self._first_step = step
            with self._part.opened():
                if self._with_gradient():
                    self._trained &= self._buffers  # a resumed run may train other parameters
                state = self._state()
            watched = self._owners.own(name for name in state if name not in self._buffers)
            names, sums = checksums({name: state[name] for name in watched})
            self._checksums = dict(zip(names, sums.tolist(), strict=True))

    def look(self) -> None:
        """Decide anew. If no weight has changed, as at a learning rate of zero, the last result stands."""
        state = self._state()
        self._renew(state, self._checksums, is_training=True)
        self._read()
        changed, self._changed = self._on_any_rank(self._changed, state), set()
        weights = self._with_gradient() or {*self._part.parameters()}  # a script may never call `backward`
        learnt = changed & (weights | self._updates.statistics)
        if learnt & weights:
            self._changes.note(learnt, self._updates.count)
            self._trained = (
                self._changes.ongoing() | (self._trained & self._buffers) | (self._steady or set())
            )
        else:
            self._trained |= learnt
        self._take_steady()
        self._updates.watch((self._buffers & state.keys()) | (changed - learnt) | (self._steady or set()))
        if self._told is None and self._updates.count >= FIRST_STEPS:
            self._tell(but=self._with_gradient())  # these may only rest, as a generator does

    def _take_steady(self) -> None:
        if (found := self._updates.take_steady()) is not None:
            self._trained -= self._buffers | ((self._steady or set()) - self._changes.ongoing())
            self._steady = self._on_any_rank(found, floats_of(self._part))
            self._trained |= self._steady

    def _with_gradient(self) -> set[str]:
        return self._on_any_rank(self._updates.with_gradient, self._part.parameters())

    def names(self) -> list[str]:
        """The trained tensors. Until the second update, none is known."""
        with self._part.opened():
            if self._trained <= self._buffers | self._updates.statistics:
                self.look()
            elif self._steady is None:
                self._take_steady()
            return self._names(floats_of(self._part))

    def _names(self, floats: Collection[str]) -> list[str]:
        with_gradient = self._with_gradient()
        frozen = with_gradient - self._on_any_rank(self._updates.switched_on(), with_gradient)
        return [name for name in floats if name in self._trained and name not in frozen]

    def last_names(self) -> list[str]:
        """After the last update. A script may have loaded a moving average by now, which rounds even its frozen weights."""
        known = {*self.names()}
        if self._trained.isdisjoint(self._part.parameters()):  # a resumed run may have made a single update
            self._trained |= self._saved & self._with_gradient()
            known |= self._trained
        self.look()
        self._trained &= known
        if self._steady is not None:
            self._tell()
        return self.names()

    def names_ever_trained(self) -> set[str]:
        """The `last_names`, and the weights that have had a gradient. These may be frozen by now, or never move, as a bias
        before batch norm."""
        return {*self.last_names(), *self._with_gradient()}

    def _tell(self, but: Collection[str] = ()) -> None:
        """Name each tensor once: early in a launch, or at its end if it has had a gradient."""
        present = floats_of(self._part)
        floats, trained = present.keys() & self._known, {*self._names(present)}
        if trained <= self._buffers | self._updates.statistics:
            return
        statistics, told = floats & self._updates.statistics, self._told or set()
        untrained, local = floats - trained.union(but, statistics, told), self._part.local - told
        self._told = told | untrained | local | statistics
        if self._told != told:
            self._report(TensorsLeftOut(some_of(untrained), some_of(local), bool(statistics - told)))

    def names_to_adopt(self, step: int, optimizers: Optimizers) -> list[str]:
        """Those of `names` and, in the `FIRST_STEPS` of a launch, the parameters that are about to move."""
        names, weights = {*self.names()}, self._part.parameters()
        if self._first_step is not None and step < self._first_step + FIRST_STEPS:
            groups = [
                group for group in optimizers.param_groups if group.get("lr")
            ] or optimizers.param_groups
            held = {id(weight) for group in groups for weight in group["params"]}
            updated = {name for name, weight in weights.items() if id(weight) in held} or {*weights}
            names |= self._on_any_rank(updated & self._updates.with_gradient, weights)
        return [name for name in floats_of(self._part) if name in names]

    def note_training(self, state: Mapping[str, Tensor], names: Collection[str]) -> None:
        """Whatever has happened to these tensors of `state` so far was training. Call it before averaging changes them."""
        self._renew(state, {*names} - self._changed, is_training=True)

    def note_move(self, state: Mapping[str, Tensor], names: Collection[str]) -> None:
        """Averaging has just changed these tensors of `state`, which is no training."""
        # The others count as trained until the next look anyway.
        self._renew(state, {*names} - self._changed, is_training=False)
        self._updates.after_write()

    def _renew(self, state: Mapping[str, Tensor], names: Collection[str], *, is_training: bool) -> None:
        """Take these checksums anew. On a GPU, they stay there until the next `look`, which waits once for all."""
        known, sums = checksums(
            {name: state[name] for name in names if name in self._checksums and name in state}
        )
        self._unread += [(known, sums, is_training)] if known else []
        if known and sums.is_cpu:
            self._read()

    def _read(self) -> None:
        unread, self._unread = self._unread, []
        found = iter(
            torch.cat([sums.to(unread[0][1].device) for _, sums, _ in unread]).tolist() if unread else ()
        )
        for names, _, is_training in unread:
            now = dict(zip(names, found, strict=False))
            self._changed |= {name for name in names if is_training and now[name] != self._checksums[name]}
            self._checksums |= now

    def _state(self) -> dict[str, Tensor]:
        """With the local parameters: if only these change, the others are no longer trained."""
        with self._part.opened():
            weights = self._part.parameters() if self._part.local else {}
            local = {name: to_local(weights[name]).data for name in self._part.local & weights.keys()}
            return floats_of(self._part) | {
                name: each
                for name, each in local.items()
                if type(each) is Tensor and each.is_floating_point()
            }

    def _on_any_rank(self, found: Collection[str], among: Collection[str]) -> set[str]:
        if self._ranks.world_size == 1:
            return {*found}.intersection(among)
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
            self._trained, self._saved = {*state["trained"]}, {*state["trained"]}
        self._first_step, self._checksums, self._changed, self._changes = None, {}, set(), UpdateRecency()
        self._unread = []
