"""What has to hold after any history. The checks go by the tally and by what users are told, never by the sites' records."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator

import numpy as np
from histories.drawing import History
from histories.playing import INTERVAL_STEPS, MAX_UPDATES, Play

_ROUNDING = 0.15
_LATE_STEPS = 2
"""So many outer steps of a site may be on their way, for each fragment."""
_PARALLEL_STEPS = 5
"""No two sites may keep more that were made in parallel: those that are late when a link is cut, and when it opens."""
_CHAIN_STEPS = 24
"""After so many dense steps, a site's chain of frames may begin anew."""
CONCESSIONS = {"estimate": "estimates it", "unreverted": "stay in the model", "pruned": "cannot scale back"}
"""The warnings by which a site says that the model is not exact, and advises a rollback."""


def concessions(play: Play) -> set[str]:
    return {kind for kind, words in CONCESSIONS.items() if any(words in text for _, text in play.record.said)}


def _excused(history: History) -> set[str]:
    """A concession turns checks off, so it only passes where the manual says that it can happen."""
    if history.steps != "dense":
        return set() if history.has_budget else {"pruned"}
    has_lost_frames = any(fault.kind in ("wipe", "restore") for fault in history.faults)
    return {"unreverted", "estimate"} if has_lost_frames else {"unreverted"}


def broken(play: Play) -> dict[str, str]:
    """The checks that fail, each with its evidence."""
    if not play.has_agreed:
        faults = {
            name: play.ends[name].fault[:100] if name in play.ends else "never ends" for name in play.stayers
        }
        return {"ends": f"{faults}, after {play.followed}"}
    return dict(_Audit(play).failures())


class _Audit:
    def __init__(self, play: Play) -> None:
        self._play = play
        self._history = history = play.history
        self._conceded = concessions(play)
        _, self._finished, self._tally, _ = play.ends[play.stayers[0]]
        self._steps = steps = play.record.steps
        self._of_site = {name: np.array([step.site == name for step in steps]) for name in history.names}
        self._kept = self._shares_in(self._tally)
        self._is_whole = self._kept > 1 - _ROUNDING
        firsts = [step.weights[0] for step in steps]
        self._has_seen = np.array([step.seen[firsts] > _ROUNDING / 3 for step in steps])
        lost = {fault.sites for fault in history.faults if fault.kind in ("wipe", "restore")}
        self._mute = play.leavers | lost  # they cannot report steps that have never left them

    def _shares_in(self, tally: np.ndarray) -> np.ndarray:
        return np.array([tally[step.weights].mean() for step in self._steps])

    def _most_of_a_site(self, amounts: np.ndarray) -> float:
        return (
            max(amounts[..., own].sum(-1).max() for own in self._of_site.values())
            / self._history.num_fragments
        )

    def _longest_fork(self, among: np.ndarray) -> float:
        """The most steps that two sites have both made without seeing the other's."""
        parallel = ~self._has_seen & ~self._has_seen.T & among & among[:, None]
        pairs = itertools.combinations(self._of_site.values(), 2)
        return (
            max(_largest_square(parallel[one][:, other]) for one, other in pairs)
            / self._history.num_fragments
        )

    def failures(self) -> Iterator[tuple[str, str]]:
        if unfounded := self._conceded - _excused(self._history):
            yield "conceded", f"no fault accounts for the warning: {sorted(unfounded)}"
        if not -_ROUNDING < self._tally.min() <= self._tally.max() < 1 + _ROUNDING:
            yield "once", f"updates count {self._tally.min():.2f} to {self._tally.max():.2f} times"
        can_tell = np.array([step.site not in self._mute for step in self._steps])
        undone = self._most_of_a_site((1 - self._kept) * can_tell * ~self._is_whole)
        has_fork = self._longest_fork(np.ones_like(can_tell)) > _LATE_STEPS
        if undone > (0 if self._history.has_budget else _LATE_STEPS) and not has_fork:
            yield "undone", f"{undone:.1f} outer steps of a site are undone without a fork"
        if self._history.has_budget:
            yield from self._failures_of_budget()
        is_merged = not (self._conceded or "train on" in self._play.followed)
        if is_merged and (length := self._longest_fork(self._is_whole)) > _PARALLEL_STEPS:
            yield "parallel", f"two sites keep {length} steps each that they made apart"

    def _failures_of_budget(self) -> Iterator[tuple[str, str]]:
        play, history = self._play, self._history
        counts = self._tally.reshape(-1, MAX_UPDATES)[:, : len(play.updates)]
        is_exact = "estimate" not in self._conceded
        if is_exact and (error := np.abs(counts - counts.round()).max()) > _ROUNDING:
            yield "once", f"an update is {error:.2f} from counting once or not at all"
        for name, own in self._of_site.items():
            said = " ".join(text for site, text in play.record.said if site == name)
            num_reported = sum(map(int, re.findall(r"discards \D*(\d+)", said)))
            if (
                is_exact
                and name not in self._mute
                and (num_gone := (own & ~self._is_whole).sum()) > num_reported
            ):
                yield "reported", f"{num_gone} steps of {name} are gone, and it has reported {num_reported}"
            num_updates = counts.round().mean(0)[[update.site == name for update in play.updates]].sum()
            num_counted = self._finished.weights.get(name, 0) / play.tokens[name]
            # Each interruption costs the fragment whose turn had not come its open interval.
            slack = (history.num_fragments - 1) * INTERVAL_STEPS * len(history.faults)
            if is_exact and not 0 <= num_counted - num_updates <= slack:
                yield (
                    "tokens",
                    f"{num_counted:g} updates of {name} count, and {num_updates:g} are in the model",
                )
        if (
            spent := sum(self._finished.weights.values()) / play.budget
        ) < 1 - _LATE_STEPS / history.num_rounds:
            yield "tokens", f"the model has {spent:.0%} of the budget"
        reached = max(
            update.progress
            for update, count in zip(play.updates, counts[0], strict=True)
            if count > _ROUNDING
        )
        if reached < 1 - (1 + _LATE_STEPS) / history.num_rounds and "unreverted" not in self._conceded:
            yield "decay", f"the last update in the model was made at {reached:.0%} of the schedule"
        # Without its old frames, a dense loser reverts to a copy, which may lack the steps that were on their way.
        may_lack_frames = history.steps == "dense" and max(map(sum, self._of_site.values())) >= _CHAIN_STEPS
        for tally in play.record.confirmed:
            lost = self._most_of_a_site((self._shares_in(tally) > 1 - _ROUNDING) & ~self._is_whole)
            if is_exact and lost > _LATE_STEPS * (may_lack_frames or bool(self._mute)):
                yield "confirmed", f"{lost:g} steps of a site have left a confirmed model"
        lacked = self._has_seen & (self._kept < _ROUNDING)
        is_orphan = np.array([self._most_of_a_site(row) > _PARALLEL_STEPS for row in lacked])
        # Only a member itself can take dense steps back, so the late ones of one that has left may stay.
        max_orphans = _LATE_STEPS * (history.steps == "dense" and bool(play.leavers))
        if (
            not self._conceded
            and (num_orphans := self._most_of_a_site(is_orphan & self._is_whole)) > max_orphans
        ):
            yield "whole", f"a site keeps {num_orphans:g} steps that it has made on a model that was given up"


def _largest_square(mask: np.ndarray) -> int:
    size = 0
    while mask.any():
        mask = mask[1:, 1:] & mask[:-1, 1:] & mask[1:, :-1] & mask[:-1, :-1]
        size += 1
    return size
