"""What has to hold after any history. The checks go by the tally and by what users are told, never by the sites' records."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from histories.drawing import CUTS
from histories.playing import INTERVAL_STEPS, MAX_UPDATES, ROUND_S, WAIT_S, Play

_ROUNDING = 0.15
_LATE_STEPS = 2
"""So many outer steps of a site may be on their way, for each fragment."""
_PARALLEL_STEPS = 5
"""No two sites may keep more that were made in parallel: those that are late when a link is cut, and when it opens."""
_CHAIN_STEPS = 24
"""After so many dense steps, a site's chain of frames may begin anew."""
CONCESSIONS = {"estimate": "estimates it", "unreverted": "stay in the model", "pruned": "cannot scale back"}
"""The warnings by which a site says that the model is not exact, and advises a rollback."""


class _Concession(NamedTuple):
    """It turns checks off for the steps of one `member`. It was made `at` this round."""

    kind: str
    member: str
    at: float


def _conceded(play: Play) -> list[_Concession]:
    return [
        _Concession(kind, text.split()[0] if kind == "unreverted" else site, at)
        for (site, text), at in zip(play.record.said, play.record.said_at, strict=True)
        for kind, words in CONCESSIONS.items()
        if words in text
    ]


def concessions(play: Play) -> set[str]:
    return {each.kind for each in _conceded(play)}


def notes(play: Play) -> set[str]:
    """What is worth counting."""
    has_given_way = any("discards" in text for _, text in play.record.said)
    return {*play.followed, *concessions(play), *["gave way"] * has_given_way}


def _is_founded(play: Play, concession: _Concession) -> bool:
    """A concession only passes where the manual says that it can happen."""
    history = play.history
    kind, member, at = concession
    if kind == "pruned" or history.steps != "dense":
        return kind == "pruned" and history.steps != "dense" and not history.has_budget
    if kind == "estimate":
        return any(each.kind in ("wipe", "restore") and each.sites == member for each in history.faults)
    has_ended = any(
        site == member and text.startswith("ends with") and then <= at
        for (site, text), then in zip(play.record.said, play.record.said_at, strict=True)
    )
    return has_ended or any(
        (fault.kind in CUTS or member in fault.sites or history.is_ring)
        and fault.at <= at
        and (fault.kind == "leave" or at <= fault.at + fault.length + WAIT_S / ROUND_S)
        for fault in history.faults
    )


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
        self._conceded = conceded = _conceded(play)
        self._estimating = {each.member for each in conceded if each.kind == "estimate"}
        _, self._finished, self._tally, _ = play.ends[play.stayers[0]]
        self._steps = steps = play.record.steps
        self._of_site = {name: np.array([step.site == name for step in steps]) for name in history.names}
        self._kept = self._shares_in(self._tally)
        self._is_whole = self._kept > 1 - _ROUNDING
        firsts = [step.weights[0] for step in steps]
        self._has_seen = np.array([step.seen[firsts] > _ROUNDING / 3 for step in steps])
        # Or a step that has been lost would seem to be beside all that were made after it.
        has_heard = self._has_seen.copy()
        for own in self._of_site.values():
            has_heard[:, own] = np.logical_or.accumulate(has_heard[:, own][:, ::-1], axis=1)[:, ::-1]
        self._is_beside = ~has_heard & ~has_heard.T
        lost = {fault.sites for fault in history.faults if fault.kind in ("wipe", "restore")}
        self._mute = play.leavers | lost  # they cannot report steps that have never left them

    def _made_by(self, sites: set[str]) -> np.ndarray:
        return np.array([step.site in sites for step in self._steps])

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

    @property
    def _is_in_fork(self) -> np.ndarray:
        """The steps beside which a site has made more than can be late."""
        has_fork = self._longest_fork(np.ones_like(self._is_whole)) > _LATE_STEPS
        return np.array([has_fork and self._most_of_a_site(row) > _LATE_STEPS for row in self._is_beside])

    @property
    def _shares_of_all_sides(self) -> np.ndarray:
        """What is kept of each step, and of those that each other site has made beside it. Whether the sides take their
        mean or one of them wins, this is at least one."""
        beside = (self._is_beside & own & ~own[:, None] for own in self._of_site.values())
        return self._kept + sum(each @ self._kept / np.maximum(1, each.sum(1)) for each in beside)

    def _reverts_without_frames(self, name: str) -> bool:
        """A dense loser whose chain has begun anew may take a copy from a little before the fork."""
        has_given_way = any(site == name and "discards" in text for site, text in self._play.record.said)
        return has_given_way and self._history.steps == "dense" and self._of_site[name].sum() >= _CHAIN_STEPS

    def failures(self) -> Iterator[tuple[str, str]]:
        play = self._play
        if unfounded := [each for each in self._conceded if not _is_founded(play, each)]:
            yield "conceded", f"no fault accounts for the warning: {unfounded}"
        if not -_ROUNDING < self._tally.min() <= self._tally.max() < 1 + _ROUNDING:
            yield "once", f"updates count {self._tally.min():.2f} to {self._tally.max():.2f} times"
        if (gap := max(np.abs(play.ends[name].tally - self._tally).max() for name in play.stayers)) > 1e-3:
            yield "same", f"the final models differ by {gap:.2f} of an update"
        can_tell = ~self._made_by(self._mute)
        missing = (1 - self._kept) * (can_tell & ~self._is_whole & ~self._is_in_fork)
        for name, own in self._of_site.items():
            may_lack = not self._history.has_budget or self._reverts_without_frames(name)
            if (undone := self._most_of_a_site(missing * own)) > _LATE_STEPS * may_lack:
                yield "undone", f"{undone:.1f} outer steps of {name} are undone outside a fork"
        if self._history.has_budget:
            yield from self._failures_of_budget()
        else:
            lost = self._most_of_a_site((1 - self._shares_of_all_sides).clip(0) * can_tell)
            if lost > _LATE_STEPS or self._kept.max() < _ROUNDING:
                yield "kept", f"neither side's work makes up for {lost:.1f} outer steps of a site"
        is_checked = self._is_whole & ~self._made_by({each.member for each in self._conceded})
        if "train on" not in play.followed and (length := self._longest_fork(is_checked)) > _PARALLEL_STEPS:
            yield "parallel", f"two sites keep {length} steps each that they made apart"

    def _failures_of_budget(self) -> Iterator[tuple[str, str]]:
        play, history = self._play, self._history
        counts = self._tally.reshape(-1, MAX_UPDATES)[:, : len(play.updates)]
        exact = counts[:, [update.site not in self._estimating for update in play.updates]]
        if (error := np.abs(exact - exact.round()).max(initial=0)) > _ROUNDING:
            yield "once", f"an update is {error:.2f} from counting once or not at all"
        for name, own in self._of_site.items():
            if name in self._estimating:
                continue
            said = " ".join(text for site, text in play.record.said if site == name)
            num_reported = sum(map(int, re.findall(r"discards \D*(\d+)", said)))
            if name not in self._mute and (num_gone := (own & ~self._is_whole).sum()) > num_reported:
                yield "reported", f"{num_gone} steps of {name} are gone, and it has reported {num_reported}"
            num_updates = counts.round().mean(0)[[update.site == name for update in play.updates]].sum()
            num_counted = self._finished.weights.get(name, 0) / play.tokens[name]
            # Each interruption costs the fragment whose turn had not come its open interval.
            slack = (history.num_fragments - 1) * INTERVAL_STEPS * len(history.faults)
            if not 0 <= num_counted - num_updates <= slack:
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
        # Unreverted steps spend the budget a second time.
        unreverted = self._made_by({each.member for each in self._conceded if each.kind == "unreverted"})
        num_twice = sum(
            len(step.weights) * play.tokens[step.site] / history.num_fragments
            for step in itertools.compress(self._steps, unreverted & self._is_in_fork & self._is_whole)
        )
        if reached < 1 - (1 + _LATE_STEPS) / history.num_rounds - num_twice / play.budget:
            yield "decay", f"the last update in the model was made at {reached:.0%} of the schedule"
        # Without its old frames, a dense loser reverts to a copy, which may lack the steps that were on their way.
        may_lack_frames = history.steps == "dense" and max(map(sum, self._of_site.values())) >= _CHAIN_STEPS
        is_gone = ~self._is_whole & ~self._made_by(self._estimating)
        for tally in play.record.confirmed:
            lost = self._most_of_a_site((self._shares_in(tally) > 1 - _ROUNDING) & is_gone)
            if lost > _LATE_STEPS * (may_lack_frames or bool(self._mute)):
                yield "confirmed", f"{lost:g} steps of a site have left a confirmed model"
        lacked = self._has_seen & (self._kept < _ROUNDING)
        is_orphan = np.array([self._most_of_a_site(row) > _PARALLEL_STEPS for row in lacked])
        # Only a member itself can take dense steps back, so the late ones of one that has left may stay.
        max_orphans = _LATE_STEPS * (history.steps == "dense" and bool(play.leavers))
        is_orphan &= ~self._made_by({each.member for each in self._conceded})
        if (num_orphans := self._most_of_a_site(is_orphan & self._is_whole)) > max_orphans:
            yield "whole", f"a site keeps {num_orphans:g} steps that it has made on a model that was given up"


def _largest_square(mask: np.ndarray) -> int:
    size = 0
    while mask.any():
        mask = mask[1:, 1:] & mask[:-1, 1:] & mask[1:, :-1] & mask[:-1, :-1]
        size += 1
    return size
