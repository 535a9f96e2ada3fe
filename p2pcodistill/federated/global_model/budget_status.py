"""What a site's events say of the run's budget of tokens."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from p2pcodistill.federated.global_model.events import BudgetSpent

_NUM_RECENT = 10


@dataclass(slots=True)
class BudgetState:
    """The budget in the workers' current launch."""

    spent: BudgetSpent
    _recent: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=_NUM_RECENT))

    def update(self, event: BudgetSpent, time_s: float) -> None:
        """Take an event of this time into account."""
        self.spent = event
        self._recent.append((time_s, event.share))

    @property
    def in_words(self) -> str:
        """As in `34 % of the tokens`. It only says 100 % at the end."""
        return f"{int(100 * self.spent.share)} % of the tokens"

    @property
    def time_left_s(self) -> float | None:
        """Seconds until the budget is spent, at the members' recent speed."""
        if not self._recent:
            return None
        (first_s, first_share), (last_s, last_share) = self._recent[0], self._recent[-1]
        if last_share <= first_share:
            return None
        return max(0.0, (1 - last_share) * (last_s - first_s) / (last_share - first_share))
