"""The members that have added to the sums of a run, as a node remembers them through restarts, stages and revocations.

The difference between a total with a member and a total without it is that member's part. A node cannot tell which sums
are of the same quantity, so it takes all of them for that, except those whose caller has limited the wait (`asking`).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from p2pcodistill.federated.sums.records import SumId
from p2pcodistill.federated.sums.store import FirstSums, Kept, Own, SumStore

_KEY = SumId("", "contributors", 0)
"""No sum has an empty scope."""


class Contributors:
    """Those that are noted in `store`. Its methods raise OSError."""

    def __init__(self, store: SumStore) -> None:
        self._store = store

    @cached_property
    def _first_sums(self) -> dict[str, SumId]:
        """If the note is damaged, or the store is of 0.2.0, all sums in the store count."""
        if isinstance(noted := self._store.get(_KEY), FirstSums):
            return dict(noted.by_member)
        found: dict[str, SumId] = {}
        for kept in self._store.values():
            if isinstance(kept, Kept):
                found |= dict.fromkeys(kept.says.members, kept.total.sum)
            elif isinstance(kept, Own) and kept.published is not None:
                found = dict.fromkeys(kept.published.members, kept.entry.sum) | found
        self._store[_KEY] = FirstSums(dict(found))
        return found

    def before(self, sum_id: SumId) -> set[str]:
        """The members that have added to another sum before this one."""
        return {name for name, first in self._first_sums.items() if first != sum_id}

    def note(self, sum_id: SumId, members: Iterable[str]) -> None:
        """These `members` have added to this sum, or may have."""
        known = self._first_sums
        if news := {name: sum_id for name in members if name not in known}:
            self._store[_KEY] = FirstSums(known | news)
            known.update(news)
