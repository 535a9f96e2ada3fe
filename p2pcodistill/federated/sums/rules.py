"""What a site's file says about its sums."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums.config import SumsConfig

MAX_OPEN_SUMS = 32
MIN_WAIT_S = 30.0
"""A sum cannot do without waiting, whatever `wait_s` is."""
BRIEF_WAIT_S = 120.0


@dataclass(frozen=True, slots=True)
class Rules:
    """The `members` that train are those of a sum. `withdrawals` stand for those that are revoked at first."""

    members: Sequence[str]
    min_members: int | None
    wait_s: float
    stage: int
    withdrawals: Sequence[str] = ()
    allows_pair: bool = False

    @classmethod
    def of(
        cls,
        sums: SumsConfig,
        global_model: GlobalModelConfig | None,
        members: Sequence[str],
        withdrawals: Sequence[str] = (),
    ) -> Rules:
        """The rules of a site with these tables."""
        run = global_model or GlobalModelConfig()
        return cls(
            members, sums.min_members, max(MIN_WAIT_S, run.wait_s), run.stage, withdrawals, sums.allows_pair
        )


def scope_of(stage: int, withdrawals: Sequence[str]) -> str:
    """Sums begin anew with each stage and with each revocation."""
    digest = hashlib.sha256(" ".join(sorted(withdrawals)).encode()).hexdigest()
    return f"{stage}/{digest[:16]}" if withdrawals else str(stage)
