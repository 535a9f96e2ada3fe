"""One round of what `finish` repeats until the teachers' last weights have come."""

from __future__ import annotations

from collections.abc import Callable

from p2pcodistill.core.codistill.codistiller import CoreCodistiller


def try_final_mean(codistiller: CoreCodistiller, evaluate: Callable[[], float]) -> bool | None:
    """Whether the student has changed; None while the ending waits."""
    return codistiller.ending.combine(codistiller.ending.checked(evaluate), codistiller.num_steps)
