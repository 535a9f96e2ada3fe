"""A site's own side of the sums that its ranks ask for: when it enters, whom it waits for, and what it publishes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from p2pcodistill.core.identity import KEY_BYTES
from p2pcodistill.core.words import named
from p2pcodistill.federated.sums import masks
from p2pcodistill.federated.sums.asking import BRIEFLY, FOR_ALL, SumAnswered, SumAsked
from p2pcodistill.federated.sums.contributors import Contributors
from p2pcodistill.federated.sums.events import SumAwaited
from p2pcodistill.federated.sums.records import (
    MAX_NUMBER,
    Entry,
    MaskedPart,
    MaskKey,
    Proposal,
    Record,
    SumId,
    Total,
    pieces_of,
)
from p2pcodistill.federated.sums.rules import BRIEF_WAIT_S, MIN_WAIT_S, Rules
from p2pcodistill.federated.sums.spreading import BodyTransfers
from p2pcodistill.federated.sums.store import Own, SumStore
from p2pcodistill.federated.sums.tally import Tally

LONG_WAIT_S = 600.0
"""A member that is awaited for less is probably only late, so nobody is advised to retire it."""
QUIET_S = 3.0
"""Shorter waits are not reported."""


def other_form(sum_id: SumId, form: str, others: str) -> str:
    """What to do about a tensor of this `form`, which does not fit the `others`."""
    return (
        f"this site adds {form} to the sum {sum_id}, but {others}: give all members the same script and settings, or "
        "the sum another name"
    )


def changed_form(sum_id: SumId, own: Own | None, form: str) -> str | None:
    """Why the site cannot add a tensor of this `form` after what it has published; None if it can."""
    if own is None or own.published is None or own.says.form == form:
        return None
    return other_form(sum_id, form, f"before, it added {own.says.form}")


@dataclass(frozen=True, slots=True)
class OwnParts:
    """The site `name`. The trusted `members`, and those of them that are `given_up`, also change outside."""

    name: str
    run: str
    sign: Callable[[SumId, Entry | MaskedPart], Record]
    rules: Rules
    store: SumStore
    bodies: BodyTransfers
    members: set[str]
    given_up: set[str]
    contributors: Contributors

    def enter(self, sum_id: SumId, tally: Tally, asked: SumAsked) -> None:
        """Publish the site's entry. Its numbers may change until it has published a part, and then never."""
        own, held = tally.own, tally.entries.get(self.name)
        adds = bool(asked.data) and self.name in self._among(asked)
        min_members = self._min_members
        if asked.patience == FOR_ALL:
            min_members = max(min_members, len(asked.among.split()))
        elif self.rules.min_members is None and not asked.awaits_contributors:
            # Such a sum may be among those who happen to be there, although a third member could add.
            among = self._among(asked)
            if among not in (self.members, self.contributors.before(sum_id) & self.members):
                min_members = 3
        terms = asked.form, min_members if adds else 0, asked.is_private
        mask_keys = [
            entry.mask_key for entry in (None if own is None else own.says, held) if entry is not None
        ]
        published = None if own is None else own.published
        if (
            own is None
            or own.says.mask_key < max(mask_keys)  # the others hold an entry from a disk that was lost
            or own.says != Entry(own.says.mask_key, *terms)  # with a new key, what it has published is void
        ):
            secret = os.urandom(KEY_BYTES)
            serial = max((mask_key.serial for mask_key in mask_keys), default=0) + 1
            mask_key = MaskKey(self.name, min(serial, MAX_NUMBER), masks.public_key(secret))
            numbers = own.numbers if own is not None and published is not None else asked.data
            own = Own(self.sign(sum_id, Entry(mask_key, *terms)), secret, numbers, published)
        elif published is None and own.numbers != asked.data:
            own = replace(own, numbers=asked.data)
        if own is not tally.own:
            self.store[sum_id] = tally.own = own
        if tally.is_news(own.entry):
            tally.add(own.entry)

    def answer_alone(self, sum_id: SumId, asked: SumAsked) -> SumAnswered:
        """For the only member that is left. The total is its own part, so it is kept apart from those that others get."""
        kept_id = sum_id._replace(scope=f"{sum_id.scope}/alone")
        kept = self.store.get(kept_id)
        if not isinstance(kept, Own):
            entry = Entry(MaskKey(self.name, 0, bytes(KEY_BYTES)), asked.form, 0, asked.is_private)
            self.store[kept_id] = kept = Own(self.sign(kept_id, entry), b"", asked.data)
        if kept.says.form != asked.form:
            why = other_form(sum_id, asked.form, f"before, it added {kept.says.form}")
            return SumAnswered(asked.name, asked.number, error=why)
        has_part = bool(kept.numbers)
        return SumAnswered(
            asked.name,
            asked.number,
            self.name if has_part else "",
            self.name if asked.is_private else "",
            has_part,
            has_part and kept.numbers != asked.data,
            present=self.name,
            data=kept.numbers,
        )

    def advance(
        self, sum_id: SumId, tally: Tally, asked: SumAsked, now_s: float
    ) -> Total | SumAwaited | str | None:
        """Publish what is due. Returns the total if all parts are here, a wait that is worth telling, or why the site
        cannot take part."""
        assert tally.own is not None, "it has entered"
        if tally.entries[self.name] != tally.own.says:
            self.enter(sum_id, tally, asked)
        signer = tally.total_to_take(is_overdue=False)
        if signer is not None and self.bodies.is_coming(tally.totals[signer].body):
            return None
        among = self._among(asked)
        if why := _outvoted(sum_id, tally, asked.form, among):
            return why
        entered = {name for name, entry in tally.entries.items() if entry.form == asked.form} & among
        best = tally.best
        earlier = self.contributors.before(sum_id) & among
        if best is None or self._is_lost(tally, best, asked, now_s) or tally.is_void(best, among):
            required = earlier | tally.proposed_members & among if asked.awaits_contributors else set()
            if gone := required - entered:
                return self._wait(sum_id, tally, gone, now_s, is_endless=True, have_added=True)
            return self._begin(sum_id, tally, asked, entered, among - entered, required, now_s)
        if asked.awaits_contributors and (left_out := tally.left_out(best, earlier, among, entered)):
            self._object(sum_id, tally, asked, {*best.members, *left_out}, entered, now_s)
            return self._wait(sum_id, tally, left_out, now_s, is_endless=True, have_added=True)
        if self._is_needless_pair(tally, best, asked):  # a member that is content with two has proposed it
            self._object(sum_id, tally, asked, {*best.members, *entered}, entered, now_s)
            return self._wait(sum_id, tally, among - {*best.members}, now_s, is_endless=True)
        self._publish(sum_id, tally, best, asked)
        parts = tally.parts_for(best.rank)
        sizes = Counter(body.num_bytes for body in parts.values())
        size = (
            parts[self.name].num_bytes if self.name in parts else max(sizes, key=sizes.__getitem__, default=0)
        )
        missing = {
            name
            for name in best.members
            if name not in parts or not self.bodies.has(parts[name]) or parts[name].num_bytes != size
        }
        if not missing:
            pieces = masks.add([self.bodies.held[body.id] for body in parts.values()])
            return self._total(tally, best, asked.form, among - entered | self.given_up & among, pieces)
        if asked.awaits_contributors:  # the missing parts may be on their way
            return self._wait(sum_id, tally, missing, now_s, is_endless=True, have_added=True)
        smaller = self._propose(tally, entered - missing - self.given_up, asked)
        if smaller is None or not self.is_overdue(tally, now_s):
            return self._wait(sum_id, tally, missing, now_s, is_endless=smaller is None)
        self.given_up.update(missing - {self.name})
        if self._publish(sum_id, tally, smaller, asked):
            tally.since_s = now_s
        return None

    def is_overdue(self, tally: Tally, now_s: float) -> bool:
        """Whether the wait is over. It lasts as long as pieces keep coming."""
        moved_s = [time_s for body in tally.bodies() if (time_s := self.bodies.moved_s(body)) is not None]
        return now_s - max([tally.since_s, *moved_s]) >= self.wait_s(tally)

    def wait_s(self, tally: Tally) -> float:
        """How long a missing member is awaited."""
        is_brief = tally.asked is not None and tally.asked.patience == BRIEFLY
        return min(self.rules.wait_s, BRIEF_WAIT_S) if is_brief else self.rules.wait_s

    def _is_lost(self, tally: Tally, best: Proposal, asked: SumAsked, now_s: float) -> bool:
        """If all have restarted since `best`, nobody has the entry of a member that has left or lost its disk."""
        if tally.is_signed(best, asked.form):
            return False
        return not tally.parts_for(best.rank) or (asked.awaits_contributors and self.is_overdue(tally, now_s))

    def _begin(
        self,
        sum_id: SumId,
        tally: Tally,
        asked: SumAsked,
        entered: set[str],
        missing: set[str],
        required: set[str],
        now_s: float,
    ) -> Total | SumAwaited | None:
        """Propose the members that have entered, once nobody is worth waiting for any more. The `required` ones have.

        After an earlier proposal, whose total somebody may hold, a newcomer's part would be the difference. So newcomers
        only come in if the others are too few without them.
        """
        proposal = None if tally.best is None else self._propose(tally, required, asked)
        proposal = proposal or self._propose(tally, entered - self.given_up | required, asked)
        is_futile = len(entered) > 1 and not any(tally.entries[name].min_members for name in entered)
        if proposal is None and missing and not is_futile:
            # The wait begins when there are enough, so that those who come together stay so.
            if tally.told is not None:
                tally.since_s = now_s
            return self._wait(sum_id, tally, missing, now_s, is_endless=True)
        if (awaited := missing - self.given_up) and not self.is_overdue(tally, now_s):
            return self._wait(sum_id, tally, awaited, now_s, is_endless=False)
        self.given_up.update(missing)
        if proposal is None:
            return self._total(tally, Proposal(0, ()), asked.form, missing, [])
        if self._publish(sum_id, tally, proposal, asked):
            tally.since_s = now_s
        return None

    def _object(
        self, sum_id: SumId, tally: Tally, asked: SumAsked, members: set[str], entered: set[str], now_s: float
    ) -> None:
        """Propose these `members` against a proposal with fewer. Its proposer may not know that the others have added. Or it
        has retired them, and answers in kind at once: hence the pause."""
        is_due = members <= entered and now_s - tally.since_s >= MIN_WAIT_S
        if is_due and (fuller := tally.propose(members)) and self._publish(sum_id, tally, fuller, asked):
            tally.since_s = now_s

    def _publish(self, sum_id: SumId, tally: Tally, proposal: Proposal, asked: SumAsked) -> bool:
        """Publish the site's part for `proposal`, if it is in it and has not done so. Returns whether it did."""
        own, last = tally.own, tally.parts.get(self.name)
        assert own is not None, "it has entered"
        if last is not None and last.proposal == proposal and self.bodies.has(last.body):
            return False
        is_in = own.says.mask_key in proposal.mask_keys and bool(own.numbers)
        is_enough = len(proposal.mask_keys) >= self._min_members and not self._is_needless_pair(
            tally, proposal, asked
        )
        if not (is_in and is_enough and tally.is_signed(proposal, asked.form)):
            return False
        if asked.awaits_contributors:
            self.contributors.note(sum_id, proposal.members)
        if own.published != proposal:
            self.store[sum_id] = tally.own = replace(own, published=proposal)
        pieces = masks.mask(pieces_of(own.numbers), own.secret, self.name, self.run, sum_id, proposal)
        tally.add(self.sign(sum_id, MaskedPart(proposal, self.bodies.put(pieces))))
        return True

    def _total(
        self, tally: Tally, proposal: Proposal, form: str, absent: Collection[str], pieces: list[bytes]
    ) -> Total:
        private = tuple(sorted(name for name, entry in tally.entries.items() if entry.is_private))
        absent = tuple(sorted(set(absent).difference(proposal.members)))
        body, roster = self.bodies.put(pieces), tuple(sorted(self.members))
        return Total(proposal.rank, proposal.members, form, absent, private, body, roster)

    @property
    def _min_members(self) -> int:
        """A member that is only absent still counts, so two never sum by themselves while the run has a third."""
        return 2 if self.rules.allows_pair and len(self.members) == 2 else self.rules.min_members or 2

    def _propose(self, tally: Tally, candidates: Collection[str], asked: SumAsked) -> Proposal | None:
        proposal = tally.propose(candidates)
        return None if proposal and self._is_needless_pair(tally, proposal, asked) else proposal

    def _is_needless_pair(self, tally: Tally, proposal: Proposal, asked: SumAsked) -> bool:
        """Without `min_members`, the site is only one of two once all others have entered, and none of them can add. Its
        entry has to allow two, since it is signed before that is known."""
        if (
            self.rules.min_members is not None
            or len(proposal.members) != 2
            or self.name not in proposal.members
        ):
            return False
        if tally.own is not None and tally.own.published == proposal:
            return False
        among = self._among(asked)
        fullest = tally.propose(among) if among <= tally.entries.keys() else None
        return fullest is None or len(fullest.members) > 2

    def _among(self, asked: SumAsked) -> set[str]:
        return self.members.intersection(asked.among.split()) if asked.among else set(self.members)

    def _wait(
        self,
        sum_id: SumId,
        tally: Tally,
        members: Collection[str],
        now_s: float,
        *,
        is_endless: bool,
        have_added: bool = False,
    ) -> SumAwaited | None:
        if tally.told is None and now_s - tally.since_s < QUIET_S:
            return None
        return SumAwaited(
            sum_id.name, sorted(members), None if is_endless else self.wait_s(tally), [], have_added
        )


def _outvoted(sum_id: SumId, tally: Tally, form: str, among: set[str]) -> str | None:
    """Why this `form` is wrong, if at least as many have another one, whatever those bring who have yet to enter."""
    forms = Counter(entry.form for name, entry in tally.entries.items() if name in among)
    most_alike = forms[form] + len(among - tally.entries.keys())
    for rival in forms:
        if rival != form and forms[rival] >= most_alike:
            names = ", ".join(
                named(name) for name in sorted(tally.entries) if tally.entries[name].form == rival
            )
            return other_form(sum_id, form, f"at {names}, it is {rival}")
    return None
