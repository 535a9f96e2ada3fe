"""What a site's time has gone into, in words, and the setting that would lower a large share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import used_by
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.report.part import parts_of

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig

_LARGE_SHARE, _LARGE_S = 0.15, 30.0
"""Advice needs both, since what only happens once takes much of a short run."""
_MANY_EXCHANGES = 10
"""A site with fewer has none to spare."""


def shares_in_words(shares: Mapping[str, float]) -> dict[str, str]:
    """Each of the `shares` that is not 0, as a percentage."""
    return {name: f"{share:.0%}" if share >= 0.01 else "<1%" for name, share in shares.items() if share}


def time_in_words(state: SiteState) -> str:
    """Empty if nothing is known."""
    return ", ".join(f"{name} {share}" for name, share in shares_in_words(state.time_shares).items())


def time_lines(state: SiteState, config: NodeConfig) -> list[str]:
    """The line of the last screen, if there is one. Its advice is for the largest share that a setting would lower."""
    shares = state.time_shares
    least = max(_LARGE_SHARE, _LARGE_S / (state.times.total_s or 1))
    large = sorted((name for name in shares if shares[name] >= least), key=shares.__getitem__, reverse=True)
    advice = [f" To spend less on {name}, {how}." for name in large if (how := _remedy(name, state, config))]
    return [f"Time: {time_in_words(state)}.{''.join(advice[:1])}"] if shares and state.neighbours else []


def _remedy(activity: str, state: SiteState, config: NodeConfig) -> str | None:
    table = config.codistillation
    match activity:
        case "teachers" if config.global_model is None:
            return _for_teachers(state, config)
        case "validation":
            return "validate on fewer examples"
        case "exchanges" if state.num_published >= _MANY_EXCHANGES:
            if table.wait_s and state.step < table.min_exchanges * table.exchange_interval_steps:
                return "lower codistillation.min_exchanges"
            return (
                f"raise codistillation.exchange_interval_steps{' at all sites' * bool(config.global_model)}"
            )
        case "waiting":
            return _for_waiting(state.times.main_wait, config)
    return None


def _for_teachers(state: SiteState, config: NodeConfig) -> str | None:
    table, teachers = config.codistillation, state.learning.teachers.values()
    # Only these signs tell a script that receives weights from one that shares examples.
    has_weights = table.averaging_share or any(each.weights for each in teachers)
    if not (has_weights or (config.uses_task and not config.task.exchanges_predictions)):
        return None
    if config.could_average and table.weight == "auto" and not table.written_text_weight:
        return "pass --average at all sites if they have the same model, or else lower codistillation.teacher_batch_share"
    is_averaging = table.averaging_share == "auto" and any(each.num_averaged for each in teachers)
    if is_averaging and table.weight not in ("auto", 0):
        return 'set codistillation.weight = "auto"'
    return "lower codistillation.teacher_batch_share"


def _for_waiting(phase: str | None, config: NodeConfig) -> str | None:
    if phase == "start":
        return "start the sites together"
    if phase == "outage":
        return "prevent outages: the longest waits were for a site whose link was lost"
    if phase in ("link", "host"):
        return f"set codistillation.min_exchanges below {config.codistillation.fewest_exchanges}"
    if phase not in ("pace", "end", None):
        return None
    if config.global_model is not None:
        return next(filter(None, (part.for_waiting(config) for part in parts_of(used_by(config)))), None)
    if config.codistillation.wait_s:
        return "give slower sites fewer steps"
    return "lower codistillation.final_average_wait_s" if config.codistillation.averaging_share else None
