"""Runs statistics of the package `regression` on a site's masked sums, through restarts and changes of members.

A *generation* is one series of sums among the same members with the same rows. A sum that is asked for again has the total
that it had, so a restart simply runs the series again, and a member that comes late follows it without its rows. The node
waits for a member that has added. If that member is retired instead, or has other rows than before, all go on to the next
generation: the thresholds were tested for these members, so there is no total of fewer. Only the last sum may then be left
out, since a retired member may have completed that sum and have ended with the result.

The first sum has nothing of the rows. In it, a site refuses to go on if its rows differ in a few people from any that it has
added before, and all stop.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import secrets
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import numpy as np
import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import DataError, UserError
from p2pcodistill.federated.sums.added_rows import AddedRows
from p2pcodistill.federated.sums.asking import FOR_ALL, UNTIL_ENOUGH, UNTIL_OVERDUE
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.summing import Steps, SumResult, Sums, attendance_of
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.summing import Part, SumAnewError, Summing, alone
from p2pcodistill.training.tasks.table.changes import PURPOSE, differs_in_few, refusal_of_changes, views_of

JOURNAL_FILE = "attempts.json"
"""In the training folder: for each generation, a digest of the rows that the site has added and its thresholds, or how
it has ended."""
_MARK = "mark"
"""The key of a random number there, which the site adds to each sum, to know its own parts from those of a lost folder.
A site that refuses adds it with a minus."""
_SECRET = "secret"
"""The key of another, which never leaves the site; see `regression.thresholds`."""
type Work[Result] = Callable[[Columns, bytes], Summing[Result]]
"""Is given the rows that this site adds, and its secret for this generation."""
_OVER, _FAILED = "over", "failed"
"""Entries for a generation that is not to be run again, and for one that has failed once without this site's rows."""


@dataclass(frozen=True, slots=True)
class Summed[Result]:
    """The `result` for the rows of these `members`, among which this site is if it `has_added`."""

    result: Result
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


class SeriesRows(Protocol):
    """The rows that a site adds to a `SumSeries`."""

    @property
    def rows(self) -> Columns:
        """Their cells and people."""

    @property
    def digest(self) -> str:
        """It changes with any of them."""


class PrivateMembersError(Exception):
    """The members that it names have `[privacy]`, so they give no figures."""


class SumSeries:
    """The sums for this `purpose` among the `members`, of which the site of `spec` has `rows`. With `heeds_privacy`, they
    do not go on without a member that has `[privacy]`. The rows are held against those of earlier series of this `kind`."""

    def __init__(
        self,
        sums: Sums,
        spec: GroupSpec,
        members: Sequence[str],
        rows: SeriesRows,
        purpose: str,
        *,
        heeds_privacy: bool,
        kind: str = PURPOSE,
    ) -> None:
        # With other members, as when one was admitted, these are other sums.
        self._name = f"{purpose}-{hashlib.sha256(' '.join(sorted(members)).encode()).hexdigest()[:8]}"
        self._scope = " ".join(
            [str(spec.global_model.stage if spec.global_model else 1), *spec.former.withdrawals]
        )
        self._sums, self._heeds_privacy = sums, heeds_privacy
        self._site, self._roster = spec.site, sorted(members)
        self._rows = rows.rows
        self._num_people = rows.rows.num_people
        rules = spec.sums or SumsConfig(min_rows=1)
        rule = f'thresholds = "{rules.thresholds}"' if rules.thresholds else "no key thresholds"
        if rules.tells_precision:
            rule += ", tells_precision = true"
        self._digest = (
            f"{rows.digest} min_rows = {rules.min_rows}, {rule}, may_change = {sorted(rules.may_change)}"
        )
        self._path = spec.training_folder / JOURNAL_FILE
        self._journal = _read(self._path)
        self._mark = int(self._journal.setdefault(_MARK, str(1 + secrets.randbits(32))))
        self._secret = self._journal.setdefault(_SECRET, secrets.token_hex(32))
        self._members: tuple[str, ...] | None = None
        self.is_stale = False
        """Whether the work only follows totals to which the site has added with other rows or thresholds."""
        self._min_rows = rules.min_rows
        self._added, self._views = AddedRows(spec.training_folder, kind), views_of(self._rows)
        self._refuses = differs_in_few(self._rows, self._added.changes(self._views), self._min_rows)

    def run[Result](self, work: Work[Result], *, is_repeated: bool = False) -> Steps[Summed[Result]]:
        """Do `work`. With `is_repeated`, each start sums anew, and takes no totals that were made without it.

        Raises what `work` raises; DataError if the site's rows or thresholds have changed since the sums were made, or if a
        few rows of any member have since earlier ones; PrivateMembersError.
        """
        if len(self._roster) == 1:
            return Summed(alone(work(self._rows, b"")), (self._site,), True, 0, present=(self._site,))
        for generation in itertools.count():
            key = self._key(generation)
            if (entry := self._journal.get(key)) == _OVER:
                continue
            self.is_stale = is_stale = self._enter(generation)
            try:
                summed = yield from self._sum_generation(generation, work, is_stale, is_repeated)
            except SumAnewError:
                summed = None
            except UserError:
                if is_stale and self._has_added:
                    raise self._changed(str(entry)) from None
                if entry == _FAILED:
                    continue
                # All that have added know of this failure, and will meet in the next generation once it is corrected.
                self._record(key, _OVER if self._has_added else _FAILED)
                raise
            if summed is None or is_repeated:
                self._record(key, _OVER)
            if summed is not None:
                if is_stale and summed.has_added:
                    raise self._changed(str(entry))
                return summed
        raise AssertionError("generations do not run out")

    def decline[Result](self, work: Work[Result]) -> Steps[tuple[str, ...]]:
        """At a site with `[privacy]`: add nothing to the first sum of `work`, and tell the others why. Returns the members
        that have come without `[privacy]`."""
        if len(self._roster) == 1:
            return ()
        total = yield from self._add(
            0, next(work(self._rows.take(slice(0)), b"")), False, None, UNTIL_OVERDUE
        )
        return tuple(name for name in total.present if name not in (*total.private, self._site))

    def _key(self, generation: int) -> str:
        return f"{self._scope}/{self._name}-{generation}"

    def _enter(self, generation: int) -> bool:
        """Record the rows with which the site begins a generation. Returns whether it has begun that with others before."""
        if (entry := self._journal.get(self._key(generation))) is None:
            self._record(self._key(generation), self._digest)
        return entry not in (None, _FAILED, self._digest)

    @property
    def _has_added(self) -> bool:
        return self._members is not None and self._site in self._members

    def _sum_generation[Result](
        self, generation: int, work: Work[Result], is_stale: bool, is_repeated: bool
    ) -> Generator[None, None, Summed[Result] | None]:
        """None if it has to be given up."""
        secret = hashlib.sha256(f"{self._secret} {self._key(generation)}".encode()).digest()
        self._members, summing = None, work(self._rows, secret)
        part, is_lost, totals = next(summing), False, list[SumResult]()
        for num_sums in itertools.count(1):
            if num_sums == 2 and self._has_added and not is_stale and self._sums.ranks.rank == 0:
                self._added.note(self._views)
            patience = FOR_ALL if self._members else UNTIL_ENOUGH
            total = yield from self._add(generation, part, is_stale, self._members, patience)
            values, marks, (num_stale,) = np.split(total.tensor.numpy(), [-1 - len(self._roster), -1])
            is_lost |= total.has_own_part and abs(marks[self._roster.index(self._site)]) != self._mark
            if self._members is None:
                private = [name for name in total.private if name in total.present]
                if self._heeds_privacy and private:
                    raise PrivateMembersError(", ".join(private))
                self._members = total.members
                if num_stale or (is_repeated and (total.was_absent or is_lost)):
                    break
                if refusing := [name for name, mark in zip(self._roster, marks, strict=True) if mark < 0]:
                    raise self._refusal(refusing)
                if not self._has_added:
                    next(summing := work(self._rows.take(slice(0)), secret))
            if total.members != self._members:
                if not part.is_last:
                    break
                values = np.zeros_like(values)
            totals = [*totals[:1], total]
            try:
                part = summing.send(values)
            except StopIteration as end:
                present, absent = attendance_of(*totals)
                why_lacking = {name: totals[0].why_lacking(name) for name in self._roster}
                return Summed(
                    end.value,
                    self._members,
                    self._has_added,
                    num_sums,
                    bool(is_lost),
                    present,
                    absent,
                    why_lacking,
                )
        return None

    def _add(
        self,
        generation: int,
        part: Part,
        is_stale: bool,
        among: tuple[str, ...] | None,
        patience: str = UNTIL_ENOUGH,
    ) -> Steps[SumResult]:
        mark = -self._mark if self._refuses else self._mark
        marks = [mark if name == self._site else 0 for name in self._roster]
        values = torch.from_numpy(np.concatenate([part.values, marks, [float(is_stale)]]))
        # Other rows than in the generation's earlier sums would show in the difference.
        num_people = 0 if is_stale and among else self._num_people
        name = f"{self._name}-{part.name}"
        return self._sums.add(
            name, values, num_rows=num_people, among=among, number=generation, patience=patience
        )

    def _changed(self, entry: str) -> DataError:
        if self._refuses:
            return self._refusal([self._site])
        digest, _, rules = entry.partition(" ")
        if rules and self._digest.startswith(digest):
            return DataError(
                f"[sums] has changed since these sums were made with {rules}: to sum anew, see `p2pcodistill continue "
                "--help`; or else restore these keys"
            )
        return DataError(
            "this site's rows have changed since it added them to these sums: to sum anew, see `p2pcodistill "
            "continue --help`; or else restore the rows"
        )

    def _refusal(self, members: Sequence[str]) -> DataError:
        if self._site in members and self._refuses:
            return refusal_of_changes(self._min_rows)
        return DataError(
            f"nothing is summed, since only a few rows have changed at {', '.join(members)}, which the difference of two "
            "totals would give away: run this again once they are restored there, or more have changed"
        )

    def _record(self, key: str, entry: str) -> None:
        self._journal[key] = entry
        if self._sums.ranks.rank == 0:
            write_durably(self._path, json.dumps(self._journal, indent=2).encode() + b"\n")


def _read(path: Path) -> dict[str, str]:
    try:
        notes = json.loads(path.read_bytes())
    except FileNotFoundError, ValueError:
        notes = {}
    return notes if isinstance(notes, dict) else {}
