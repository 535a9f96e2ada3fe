"""Runs statistics of the package `regression` on a site's masked sums, through restarts and changes of members.

An *attempt* is one series of sums among the same members with the same rows. A sum that is asked for again has the total
that it had, so a restart simply runs the series again, and a member that comes late follows it without its rows. The node
waits for a member that has added. If that member is retired instead, or has other rows than before, all go on to the next
attempt. Only the last sum may lack a retired member, which may have completed that sum and have ended with the result.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

import numpy as np
import torch

from p2pcodistill.config.site import GroupSpec
from p2pcodistill.errors import DataError, UserError
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.regression.cohort import Columns
from p2pcodistill.regression.summing import Part, Summing, alone
from p2pcodistill.sums.asking import UNTIL_ENOUGH, UNTIL_OVERDUE
from p2pcodistill.sums.summing import Steps, SumResult, Sums, attendance_of
from p2pcodistill.tasks.table.exact_rows import ExactRows

NOTES_FILE = "attempts.json"
"""In the training folder: for each attempt, a digest of the rows that the site has added, or how it has ended."""
_MARK = "mark"
"""The key of a random number there, which the site adds to each sum, to know its own parts from those of a lost folder."""
_Result = TypeVar("_Result")
_OVER, _FAILED = "over", "failed"
"""Notes on an attempt that is not to be run again, and on one that has failed once without this site's rows."""


@dataclass(frozen=True, slots=True)
class Summed(Generic[_Result]):
    """The `result` for the rows of these `members`, among which this site is if it `has_added`."""

    result: _Result
    members: tuple[str, ...]
    has_added: bool
    num_sums: int
    is_from_lost_disk: bool = False
    """Whether the site's part was added from a run folder that is gone, so that nothing says which rows are in it."""
    present: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    """The members that have this result, and those that may have another; see `SumResult`."""
    why_lacking: Mapping[str, str] = field(default_factory=dict)
    """For each member, why the result lacks its rows, if it does."""


class PrivateMembersError(Exception):
    """The members that it names have `[privacy]`, so they give no figures."""


class Series:
    """The sums for this `purpose` among the `members`, of which the site of `spec` has `rows`. With `heeds_privacy`, they
    do not go on without a member that has `[privacy]`."""

    def __init__(
        self,
        sums: Sums,
        spec: GroupSpec,
        members: Sequence[str],
        rows: ExactRows,
        purpose: str,
        *,
        heeds_privacy: bool,
    ) -> None:
        # With other members, as when one was admitted, these are other sums.
        self._name = f"{purpose}-{hashlib.sha256(' '.join(sorted(members)).encode()).hexdigest()[:8]}"
        self._scope = " ".join(
            [str(spec.global_model.stage if spec.global_model else 1), *spec.former.withdrawals]
        )
        self._sums, self._site, self._roster, self._heeds_privacy = (
            sums,
            spec.site,
            sorted(members),
            heeds_privacy,
        )
        self._rows, self._digest = rows.rows, rows.digest
        self._path = spec.training_folder / NOTES_FILE
        self._notes = _read(self._path)
        self._mark = int(self._notes.setdefault(_MARK, str(1 + secrets.randbits(32))))
        self._members: tuple[str, ...] | None = None

    def run(
        self, work: Callable[[Columns], Summing[_Result]], *, is_repeated: bool = False
    ) -> Steps[Summed[_Result]]:
        """Do `work`, which is given the rows that this site adds. With `is_repeated`, the next start sums anew.

        Raises what `work` raises; DataError if the site's rows have changed since the sums were made; PrivateMembersError.
        """
        if len(self._roster) == 1:
            return Summed(alone(work(self._rows)), (self._site,), True, 0, present=(self._site,))
        for attempt in itertools.count():
            key = self._key(attempt)
            if (noted := self._notes.get(key)) == _OVER:
                continue
            is_stale = self._enter(attempt)
            try:
                summed = yield from self._attempt(attempt, work, is_stale)
            except UserError:
                if is_stale and self._has_added:
                    raise _changed() from None
                if noted == _FAILED:
                    continue
                # All that have added know of this failure, and will meet in the next attempt once it is corrected.
                self._note(key, _OVER if self._has_added else _FAILED)
                raise
            if summed is None or is_repeated:
                self._note(key, _OVER)
            if summed is not None:
                if is_stale and summed.has_added:
                    raise _changed()
                return summed
        raise AssertionError("attempts do not run out")

    def decline(self, work: Callable[[Columns], Summing[_Result]]) -> Steps[tuple[str, ...]]:
        """At a site with `[privacy]`: add nothing to the first sum of `work`, and tell the others why. Returns the members
        that have come without `[privacy]`."""
        if len(self._roster) == 1:
            return ()
        total = yield from self._add(0, next(work(self._rows.take(slice(0)))), False, None, UNTIL_OVERDUE)
        return tuple(name for name in total.present if name not in (*total.private, self._site))

    def _key(self, attempt: int) -> str:
        return f"{self._scope}/{self._name}-{attempt}"

    def _enter(self, attempt: int) -> bool:
        """Note the rows with which the site begins an attempt. Returns whether it has begun that with others before."""
        if (noted := self._notes.get(self._key(attempt))) is None:
            self._note(self._key(attempt), self._digest)
        return noted not in (None, _FAILED, self._digest)

    @property
    def _has_added(self) -> bool:
        return self._members is not None and self._site in self._members

    def _attempt(
        self, attempt: int, work: Callable[[Columns], Summing[_Result]], is_stale: bool
    ) -> Generator[None, None, Summed[_Result] | None]:
        """None if it has to be given up."""
        self._members, summing = None, work(self._rows)
        part, is_lost, totals = next(summing), False, list[SumResult]()
        for num_sums in itertools.count(1):
            total = yield from self._add(attempt, part, is_stale, self._members)
            values, marks, (num_stale,) = np.split(total.tensor.numpy(), [-1 - len(self._roster), -1])
            if self._members is None:
                private = [name for name in total.private if name in total.present]
                if self._heeds_privacy and private:
                    raise PrivateMembersError(", ".join(private))
                self._members = total.members
                if not self._has_added:
                    next(summing := work(self._rows.take(slice(0))))
            if (total.members != self._members and not part.is_last) or num_stale:
                break
            if total.has_own_part:
                is_lost |= bool(marks[self._roster.index(self._site)] != self._mark)
            elif self._has_added:  # it is the one that has dropped out
                values = values + part.values
            totals = [*totals[:1], total]
            try:
                part = summing.send(values)
            except StopIteration as end:
                present, absent = attendance_of(*totals)
                why_lacking = {name: totals[0].why_lacking(name) for name in self._roster}
                return Summed(
                    end.value, self._members, self._has_added, num_sums, is_lost, present, absent, why_lacking
                )
        return None

    def _add(
        self,
        attempt: int,
        part: Part,
        is_stale: bool,
        among: tuple[str, ...] | None,
        patience: str = UNTIL_ENOUGH,
    ) -> Steps[SumResult]:
        marks = [self._mark * (name == self._site) for name in self._roster]
        values = torch.from_numpy(np.concatenate([part.values, marks, [float(is_stale)]]))
        name = f"{self._name}-{part.name}"
        return self._sums.add(
            name, values, num_rows=len(self._rows), among=among, number=attempt, patience=patience
        )

    def _note(self, key: str, note: str) -> None:
        self._notes[key] = note
        if self._sums.ranks.place[0] == 0:
            write_durably(self._path, json.dumps(self._notes, indent=2).encode() + b"\n")


def _read(path: Path) -> dict[str, str]:
    try:
        notes = json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        notes = {}
    return notes if isinstance(notes, dict) else {}


def _changed() -> DataError:
    return DataError(
        "this site's rows have changed since it added them to the regression: to fit it anew, see `p2pcodistill continue "
        "--help`; or else restore the rows"
    )
