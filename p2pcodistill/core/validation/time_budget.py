"""The time budget for all validation that this library runs during training: fitting distillation weights, checking
averaging steps late in the run, the learning curve, and detecting a metric's mode.

    each update adds 3 % of its cost to a credit; a task runs again once the credit covers its last cost

Costs are counted in updates. A validation function is timed by rank 0's clock, relative to the time of an update without
teachers, exchanges and waiting. The cost of cached batches follows from their size, so that such a training does not
depend on the clock. The first loss, the first fit, adopting a neighbour's weights and the final selection are neither
charged nor limited.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal, TypeAlias

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.stopwatch import Stopwatch

Purpose: TypeAlias = Literal["fit", "stall", "mean", "curve", "score"]

TIME_SHARE = 0.03
"""The budget, as a fraction of the training time."""
EXTRA_PASSES = 15
"""The number of validation passes that fits may use beyond the budget, in a whole run. Without them, a short run would
only have its first fit."""
_OF_FITS: tuple[Purpose, ...] = ("fit", "stall")
"""The purposes that may use the extra passes. "stall" validates the student alone, to detect whether it overfits."""
_MINOR: tuple[Purpose, ...] = ("curve", "score")
_MINOR_SHARE = 1 / 3
"""The fraction of the budget that the `_MINOR` purposes may use at a site that `is_learning` from teachers. They are
cheap, so they would otherwise use up the credit before it covers anything else."""
_PASSES_OF_UPDATE = 3
"""The cost of an update in forward passes, given that a backward pass costs two."""


@dataclass(slots=True)
class _Account:
    """The remaining budget, in units of the cost of one update, and the remaining extra passes. It is the same on every
    rank."""

    credit: float = 0.0
    minor_credit: float = 0.0
    extra_passes: float = EXTRA_PASSES
    last_costs: dict[str, tuple[float, float]] = field(default_factory=dict)
    """For each purpose, its last cost and the cost of one validation pass at that time."""


class TimeBudget:
    """One site's credit. All ranks make the same calls, except for `note_batch`, and get the same results."""

    def __init__(self, stopwatch: Stopwatch, ranks: Ranks, *, is_learning: bool = True) -> None:
        self._stopwatch, self._ranks = stopwatch, ranks
        self._minor_share = _MINOR_SHARE if is_learning else 1.0
        self._account = _Account()
        self._num_updates = 0  # in this launch
        self._update_size = self._coming_size = 0
        self._pass_s, self._mixing_s = math.inf, 0.0
        # The cost of all passes, and of one pass, over cached batches in the current `spending`.
        self._of_batches = self._of_pass = 0.0
        # Costs that have not been charged yet: the purpose, its cost on this rank, and the cost of one pass.
        self._unsettled: list[tuple[Purpose, float, float]] = []

    def note_batch(self, size: int) -> None:
        """Record the number of elements in the outputs of a training batch."""
        self._coming_size += size

    def note_update(self) -> None:
        """Call this after each update."""
        self._num_updates += 1
        self._update_size, self._coming_size = max(self._update_size, self._coming_size), 0
        self._account.credit += TIME_SHARE
        self._account.minor_credit += TIME_SHARE * self._minor_share

    def allows(self, purpose: Purpose, *, times: int = 1, extra_share: float = 0.0) -> bool:
        """Whether the credit covers `times` runs of `purpose`. The first run is always allowed, since it measures the
        cost. `extra_share` is the fraction of `EXTRA_PASSES` that all fits up to this one may use."""
        account = self._settled()
        if purpose not in account.last_costs:
            return True
        cost, pass_cost = account.last_costs[purpose]
        credit = min(account.credit, account.minor_credit) if purpose in _MINOR else account.credit
        num_passes = account.extra_passes - (1 - extra_share) * EXTRA_PASSES if purpose in _OF_FITS else 0.0
        return times * cost <= max(0.0, credit) + num_passes * pass_cost

    def covers(self, purpose: Purpose, times: int) -> bool:
        """Whether the whole budget of this launch so far would cover `times` runs of `purpose`, if nothing else used
        it."""
        cost, _ = self._settled().last_costs[purpose]
        return times * cost <= TIME_SHARE * self._num_updates

    @contextlib.contextmanager
    def spending(self, purpose: Purpose | None) -> Iterator[None]:
        """A context whose time counts as validation time, and is charged to `purpose` unless that is None."""
        before_s = self._stopwatch.seconds("validation")
        self._of_batches, self._mixing_s, self._pass_s = 0.0, 0.0, math.inf
        with self._stopwatch.doing("validation", waits_for_device=True):
            yield
        if purpose is not None and self._of_batches and self._update_size:
            self._unsettled.append((purpose, self._of_batches, self._of_pass))
        elif purpose is not None:
            spent_s = self._stopwatch.seconds("validation") - before_s - self._mixing_s
            per_s = max(0, self._num_updates - 1) / max(self._stopwatch.seconds("training"), 1e-9)
            self._unsettled.append((purpose, spent_s * per_s, min(self._pass_s, spent_s) * per_s))

    @contextlib.contextmanager
    def mixing(self) -> Iterator[None]:
        """A context within `spending` for mixing predictions, whose time is not charged. It is only significant for a
        tiny model on a CPU, where charging it would leave the budget for just one fit in a run."""
        before_s = self._stopwatch.seconds("validation")
        yield
        self._mixing_s += self._stopwatch.seconds("validation") - before_s

    @contextlib.contextmanager
    def one_pass(self) -> Iterator[None]:
        """A context within `spending` that times one call of the validation function on the student alone."""
        before_s = self._stopwatch.seconds("validation")
        yield
        self._pass_s = self._stopwatch.seconds("validation") - before_s

    def note_batches(self, size: int, num_models: int) -> None:
        """Record that `num_models` have run on cached batches whose outputs have `size` elements. Call this within
        `spending`, if there is no validation function."""
        self._of_pass = size / max(1, self._update_size) / _PASSES_OF_UPDATE
        self._of_batches += num_models * self._of_pass

    def _settled(self) -> _Account:
        """Charge the pending costs as rank 0 measured them, and return the account. The ranks only communicate if there
        are any."""
        if self._unsettled:
            for each in self._ranks.broadcast_object(self._unsettled):
                self._charge(self._account, *each)
            self._unsettled = []
        return self._account

    @staticmethod
    def _charge(account: _Account, purpose: Purpose, cost: float, pass_cost: float) -> None:
        is_first_fit = purpose == "fit" and purpose not in account.last_costs
        account.last_costs[purpose] = cost, pass_cost
        if is_first_fit:  # it is free, because distillation cannot start without it
            return
        if purpose in _OF_FITS and pass_cost:
            num_passes = min(account.extra_passes, cost / pass_cost)
            account.extra_passes -= num_passes
            cost -= num_passes * pass_cost
        account.credit -= cost
        account.minor_credit -= cost * (purpose in _MINOR)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data. A single rank may call this."""
        return {"account": asdict(self._account), "unsettled": [*self._unsettled], "size": self._update_size}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._account, self._unsettled = _Account(**state["account"]), [*state["unsettled"]]
        self._account.last_costs, self._update_size = {**self._account.last_costs}, state["size"]
