"""Determines which tensors a site is currently training, by the rule of `models.updates`. Averaging leaves all others
unchanged.

There are many ways to freeze a parameter, so this module also checks whether its values change. A layer that is unfrozen
later is averaged from then on.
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
"""During this many first steps, a trained parameter may still be unchanged, as in a learning rate warm-up or behind a
zero-initialised layer."""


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
        # Checksums that have not been read from the device yet, with their names and whether a change counts as training.
        self._unread: list[tuple[list[str], Tensor, bool]] = []
        self._changed: set[str] = set()  # since the last `look`
        self._changes = UpdateRecency()
        self._trained = {name for name, weight in part.parameters().items() if weight.requires_grad}
        # The tensors that count as trained because they change in consecutive updates, such as a codebook.
        self._steady: set[str] | None = None
        self._saved: set[str] = set()
        self._reported: set[str] | None = None

    def after_update(self, step: int) -> None:
        """Call this after every update. Values that a script loads or sets before the first update do not count as
        training."""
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
        """Update the set of trained tensors. If no parameter has changed, as at a learning rate of zero, the parameters
        in the set remain there."""
        state = self._state()
        self._update_checksums(state, self._checksums, is_training=True)
        self._read_checksums()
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
        if self._reported is None and self._updates.count >= FIRST_STEPS:
            # Parameters that have had a gradient may only be paused, like a GAN's generator, so do not report them yet.
            self._report_excluded(but=self._with_gradient())

    def _take_steady(self) -> None:
        if (found := self._updates.take_steady()) is not None:
            self._trained -= self._buffers | ((self._steady or set()) - self._changes.ongoing())
            self._steady = self._on_any_rank(found, floats_of(self._part))
            self._trained |= self._steady

    def _with_gradient(self) -> set[str]:
        return self._on_any_rank(self._updates.with_gradient, self._part.parameters())

    def names(self) -> list[str]:
        """Return the names of the trained tensors. They are not known before the second update."""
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
        """Return the names of the trained tensors after the last update. Changes since the last check add no name: the
        script may have loaded an EMA by now, whose rounding errors change even frozen parameters."""
        known = {*self.names()}
        if self._trained.isdisjoint(self._part.parameters()):  # a resumed run may have made a single update
            self._trained |= self._saved & self._with_gradient()
            known |= self._trained
        self.look()
        self._trained &= known
        if self._steady is not None:
            self._report_excluded()
        return self.names()

    def names_ever_trained(self) -> set[str]:
        """Return the `last_names`, and all parameters that have had a gradient. Those may be frozen by now, or may never
        change, like a bias before batch norm."""
        return {*self.last_names(), *self._with_gradient()}

    def _report_excluded(self, but: Collection[str] = ()) -> None:
        """Report each excluded tensor once: early in a launch, or at its end if the tensor has had a gradient."""
        present = floats_of(self._part)
        floats, trained = present.keys() & self._known, {*self._names(present)}
        if trained <= self._buffers | self._updates.statistics:
            return
        statistics, reported = floats & self._updates.statistics, self._reported or set()
        untrained, local = floats - trained.union(but, statistics, reported), self._part.local - reported
        self._reported = reported | untrained | local | statistics
        if self._reported != reported:
            self._report(TensorsLeftOut(some_of(untrained), some_of(local), bool(statistics - reported)))

    def names_to_adopt(self, step: int, optimizers: Optimizers) -> list[str]:
        """Return the tensors that an adoption replaces: the `names` and, during the `FIRST_STEPS` of a launch, the
        optimizers' parameters that have had a gradient, even if they have not changed yet."""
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
        """Count all changes of these tensors of `state` so far as training. Call this before an averaging step modifies
        them."""
        self._update_checksums(state, {*names} - self._changed, is_training=True)

    def note_move(self, state: Mapping[str, Tensor], names: Collection[str]) -> None:
        """Record that an averaging step has just modified these tensors of `state`, which does not count as training."""
        # Tensors in `_changed` count as trained at the next `look` anyway.
        self._update_checksums(state, {*names} - self._changed, is_training=False)
        self._updates.after_write()

    def _update_checksums(
        self, state: Mapping[str, Tensor], names: Collection[str], *, is_training: bool
    ) -> None:
        """Recompute the checksums of these tensors. On a GPU, they stay on the device until the next `look`, which reads
        all of them with one synchronisation."""
        known, sums = checksums(
            {name: state[name] for name in names if name in self._checksums and name in state}
        )
        self._unread += [(known, sums, is_training)] if known else []
        if known and sums.is_cpu:
            self._read_checksums()

    def _read_checksums(self) -> None:
        unread, self._unread = self._unread, []
        found = iter(
            torch.cat([sums.to(unread[0][1].device) for _, sums, _ in unread]).tolist() if unread else ()
        )
        for names, _, is_training in unread:
            now = dict(zip(names, found, strict=False))
            self._changed |= {name for name in names if is_training and now[name] != self._checksums[name]}
            self._checksums |= now

    def _state(self) -> dict[str, Tensor]:
        """Return the floating-point tensors, including the local parameters. If only those change, the exchanged
        parameters are no longer being trained."""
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
        """Return the names of the trained tensors, which a resumed run needs if it has no updates left to observe."""
        return {"trained": sorted(self._trained)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned. The script loads the weights itself."""
        if "trained" in state:
            self._trained, self._saved = {*state["trained"]}, {*state["trained"]}
        self._first_step, self._checksums, self._changed, self._changes = None, {}, set(), UpdateRecency()
        self._unread = []
