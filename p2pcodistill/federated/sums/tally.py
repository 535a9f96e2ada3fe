"""What a node knows of one open sum, and what follows from that. Pure decisions."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from p2pcodistill.federated.sums.asking import SumAsked
from p2pcodistill.federated.sums.records import MAX_NUMBER, Body, Entry, MaskedPart, Proposal, Record, Total
from p2pcodistill.federated.sums.store import Own


@dataclass(slots=True)
class Tally:
    """The newest records of each member. The wait for the next ones counts from `since_s`."""

    since_s: float
    entries: dict[str, Entry] = field(default_factory=dict)
    parts: dict[str, MaskedPart] = field(default_factory=dict)
    totals: dict[str, Total] = field(default_factory=dict)
    records: dict[tuple[type, str], Record] = field(default_factory=dict)
    """All of these as they were signed, by their kind and signer."""
    holders: dict[tuple[type, str], set[str]] = field(default_factory=dict)
    """The peers that are known to have each record."""
    asked: SumAsked | None = None
    """What the site's ranks have asked, if they have."""
    asked_s: float = 0.0
    """When they did, or else when the site has last published a part."""
    is_answered: bool = False
    """Whether the ranks have gone on without a total."""
    own: Own | None = None
    told: object = None
    """What the user has been told of the wait."""
    as_told_s: float = 0.0
    """When that last held. While parts arrive, another wait is only told if it lasts."""

    def is_news(self, record: Record) -> bool:
        """Whether it counts in place of what its signer has said before."""
        signer = record.signer
        match record.says:
            case Entry(mask_key):
                return signer not in self.entries or mask_key > self.entries[signer].mask_key
            case MaskedPart(proposal):
                return signer not in self.parts or proposal.rank > self.parts[signer].proposal.rank
        return signer not in self.totals

    def add(self, record: Record) -> None:
        """Take a record that `is_news`."""
        says, signer = record.says, record.signer
        self.records[type(says), signer], self.holders[type(says), signer] = record, set()
        if isinstance(says, Entry):
            self.entries[signer] = says
        elif isinstance(says, MaskedPart):
            self.parts[signer] = says
        else:
            self.totals[signer] = says

    def drop(self, signer: str) -> None:
        """What `signer` has said no longer counts."""
        for kind, said in ((Entry, self.entries), (MaskedPart, self.parts), (Total, self.totals)):
            said.pop(signer, None)
            self.records.pop((kind, signer), None)
            self.holders.pop((kind, signer), None)

    def bodies(self) -> Iterator[Body]:
        """Those of its parts and totals."""
        yield from (part.body for part in self.parts.values())
        yield from (total.body for total in self.totals.values())

    @property
    def best(self) -> Proposal | None:
        """The proposal that all follow; None before the first part."""
        proposals = [part.proposal for part in self.parts.values()]
        if self.own is not None and self.own.published is not None:
            proposals.append(self.own.published)
        return max(proposals, key=lambda proposal: proposal.rank, default=None)

    @property
    def proposed_members(self) -> set[str]:
        """The members of the best proposal, and of the last one for which the site has published a part."""
        proposals = self.best, None if self.own is None else self.own.published
        return {name for proposal in proposals if proposal is not None for name in proposal.members}

    def left_out(self, proposal: Proposal, earlier: set[str], among: set[str], entered: set[str]) -> set[str]:
        """The members whose parts the site would help to give away by adding to `proposal`.

        Those have added to `earlier` sums, or are in the proposal for which it has published a part. The latter does not
        count against a subset in the same round, whose proposer has made sure that the larger set gets no total. Nor does
        a member count that has `entered` and may not add.
        """
        assert self.own is not None, "the site has entered"
        published, owed = self.own.published, set(earlier)
        if published == proposal or self.own.says.mask_key not in proposal.mask_keys:
            return set()
        if published and not (
            published.round == proposal.round and {*proposal.mask_keys} <= {*published.mask_keys}
        ):
            owed |= among.intersection(published.members)
        owed.difference_update(proposal.members)
        fuller = self.propose(entered & {*owed, *proposal.members})
        return owed - entered | owed.intersection(fuller.members if fuller else ())

    def is_void(self, proposal: Proposal, members: Collection[str]) -> bool:
        """Whether it names somebody who is none of the `members`, or who has lost its key and has entered anew."""
        return any(
            mask_key.member not in members
            or (mask_key.member in self.entries and self.entries[mask_key.member].mask_key > mask_key)
            for mask_key in proposal.mask_keys
        )

    def is_signed(self, proposal: Proposal, form: str) -> bool:
        """Whether each of its members has entered with that key, to add a tensor of this `form` to so many others."""
        entries = [self.entries.get(mask_key.member) for mask_key in proposal.mask_keys]
        return all(
            entry is not None
            and (entry.mask_key, entry.form) == (mask_key, form)
            and 0 < entry.min_members <= len(entries)
            for entry, mask_key in zip(entries, proposal.mask_keys, strict=True)
        )

    def parts_for(self, rank: object) -> dict[str, Body]:
        """The parts for the proposal of this rank, by member. Their numbers may still be on their way."""
        return {name: part.body for name, part in self.parts.items() if part.proposal.rank == rank}

    def propose(self, candidates: Collection[str]) -> Proposal | None:
        """The next proposal: the most of these members, which have entered, that are enough for each other; None: none."""
        adding = [self.entries[name] for name in sorted(candidates) if self.entries[name].min_members]
        while len(content := [each for each in adding if max(2, each.min_members) <= len(adding)]) < len(
            adding
        ):
            adding = content
        last_round = 0 if (best := self.best) is None else best.round
        if not adding or last_round == MAX_NUMBER:
            return None
        return Proposal(last_round + 1, tuple(entry.mask_key for entry in adding))

    def total_to_take(self, *, is_overdue: bool) -> str | None:
        """The member whose total this node takes. One for an earlier proposal only counts if the present one cannot be
        completed any more, since one of its members has taken that total, or if this one `is_overdue`."""
        best = self.best
        signers = [
            signer
            for signer, total in self.totals.items()
            if best is None or is_overdue or total.rank >= best.rank or signer in best.members
        ]
        return max(signers, key=lambda signer: self.totals[signer].rank, default=None)
