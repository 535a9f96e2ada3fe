"""One round of what `finish` repeats until the teachers' last weights have come."""

from __future__ import annotations

from collections.abc import Callable

from p2pcodistill.core.codistill.codistiller import CoreCodistiller


def try_final_mean(codistiller: CoreCodistiller, evaluate: Callable[[], float]) -> bool | None:
    """Whether the student has changed; None while the ending waits."""
    ending, step = codistiller.ending, codistiller.num_steps
    has_changed = ending.combine(ending.checked(evaluate) if ending.may_combine else evaluate, step)
    if has_changed and codistiller.is_connected:
        ending.record_by(evaluate, step)
    return has_changed
