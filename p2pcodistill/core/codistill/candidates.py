"""*Candidates* are downloaded checkpoints of neighbours that are not loaded yet, at most one for each neighbour. All
ranks decode a candidate and vote on it, and it is then loaded as a teacher or refused."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from enum import IntEnum

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.codistill.exchange import Exchange


class Vote(IntEnum):
    """A rank's vote on the candidate for one teacher. The lowest of all ranks' votes decides."""

    REFUSE = -2
    """This rank refuses the candidate."""
    GONE = -1
    """The candidate's file has been deleted, because a newer one has replaced it."""
    WAIT = 0
    """There is no candidate, or it is still being decoded."""
    READY = 1
    """The candidate has been decoded, and may be loaded."""


@dataclass(slots=True)
class Candidate:
    """A checkpoint that is being decoded or has been. `refusal` is the reason why this rank voted against it."""

    offer: CheckpointOffer
    reference: Future[Reference]
    refusal: Exception | None = None


class Candidates:
    """At most one candidate per teacher, the same on every rank. `check(teacher, reference)` raises an exception for an
    unacceptable reference."""

    def __init__(self, check: Callable[[str, Reference], None]) -> None:
        self._check = check
        self._candidates: dict[str, Candidate] = {}
        # The newest version of each teacher that was loaded or refused: only newer ones become candidates.
        self._settled: dict[str, Version] = {}
        self._refused: dict[
            str, CheckpointOffer
            # The refused versions, which may be offered again with repaired files.
        ] = {}

    def version(self, teacher: str) -> Version | None:
        """The version of the candidate for `teacher`; None if there is none."""
        candidate = self._candidates.get(teacher)
        return candidate.offer.version if candidate else None

    @property
    def is_any_decoded(self) -> bool:
        """Whether any candidate's decoding has ended, so that it may soon be loaded."""
        return any(candidate.reference.done() for candidate in self._candidates.values())

    @property
    def refused(self) -> frozenset[str]:
        """The teachers whose last candidate was refused, and that have no new candidate."""
        return frozenset(self._refused.keys() - self._candidates.keys())

    def vote(self, teacher: str) -> Vote:
        """This rank's vote on the candidate for `teacher`."""
        candidate = self._candidates.get(teacher)
        if candidate is None or not candidate.reference.done():
            return Vote.WAIT
        try:
            self._check(teacher, candidate.reference.result())
        except FileNotFoundError:
            return Vote.GONE
        except Exception as error:  # another site's checkpoint must never end training
            candidate.refusal = error
            return Vote.REFUSE
        return Vote.READY

    def conclude(self, votes: Mapping[str, Vote]) -> Iterator[tuple[Candidate, Vote]]:
        """Remove and yield the candidates that have been decided. `votes` has the lowest vote of all ranks for each
        teacher."""
        for teacher, vote in votes.items():
            if vote is not Vote.WAIT:
                candidate = self._candidates.pop(teacher)
                if vote is not Vote.GONE:  # otherwise, its replacement may have the same version
                    self._settled[teacher] = candidate.offer.version
                    self._refused.pop(teacher, None)
                if vote is Vote.REFUSE:
                    self._refused[teacher] = candidate.offer
                yield candidate, vote

    def has_settled(self, teacher: str, version: Version) -> bool:
        """Whether this version of `teacher`, or a newer one, has been loaded or refused, and there is no candidate."""
        settled = self._settled.get(teacher)
        return settled is not None and not is_overtaken(settled, version) and teacher not in self._candidates

    def wants(self, offers: Mapping[str, CheckpointOffer]) -> bool:
        """Whether `take_up` would start to decode any of these."""
        return any(map(self._is_wanted, offers.values()))

    def _is_wanted(self, offer: CheckpointOffer) -> bool:
        settled, refused = self._settled.get(offer.teacher), self._refused.get(offer.teacher)
        is_new = settled is None or is_overtaken(settled, offer.version)
        is_repaired = (
            refused is not None
            and offer.version == refused.version
            and offer.num_repairs > refused.num_repairs
        )
        return offer.teacher not in self._candidates and (is_new or is_repaired)

    def take_up(self, offers: Mapping[str, CheckpointOffer], exchange: Exchange) -> None:
        """Start to decode offers that are newer than anything before, for teachers without a candidate."""
        for teacher, offer in offers.items():
            if self._is_wanted(offer):
                self._candidates[teacher] = Candidate(offer, exchange.prepare(offer))

    def wait(self) -> None:
        """Wait until all candidates have been decoded, or have failed."""
        concurrent.futures.wait([candidate.reference for candidate in self._candidates.values()])
