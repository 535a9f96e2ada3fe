"""The final synchronisation after the last step: a member waits for the others' last contributions, sums them, and
compares its result with theirs."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pcodistill.core.words import named
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.federated.global_model.guards.admission import REPLACED
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.membership.receiving import InboxProcessor
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy

CONFIRMATION_WAIT_S = 30.0
"""The longest wait for the others to say that they have the same model, once most have, or if they have another one."""
STORED_WAIT_S = 60.0
"""The longest wait for the node to store this site's last frame. A full disk may have lost it, so what it decodes to is then
published again without compression. The others hold the same bits, whichever of the two frames they get."""
SLOW_WEIGHTS_PER_S = 1e6
"""The wait for that frame to be encoded is longer by the weights at this rate."""


@dataclass(frozen=True, slots=True)
class FinalModel:
    """Describes the global model with which a site ends, whose weights are the sum at its member. Sites with the same
    `recipe` have summed the same versions, and their weights differ by no more than the last bits of their initial
    weights."""

    buffers: dict[str, Tensor]
    digest: str
    recipe: str


class FinalSync:
    """The final synchronisation of `member`, which has published its last contribution. Call `poll` until it returns the
    result."""

    def __init__(
        self,
        member: LocalMember,
        pace: SyncPolicy,
        listener: InboxProcessor,
        publisher: ContributionPublisher,
    ) -> None:
        self._member, self._pace, self._listener, self._publisher = member, pace, listener, publisher
        self._begun_s = member.clock()
        self._has_sent = self._is_sent_in_doubt = False
        self._result: FinalModel | None = None
        self._flaw: str | None = None
        self._confirming_s = self._told_s = 0.0
        self._finished: set[str] = set()
        pace.waiting.begin_end(self._begun_s)

    def poll(self) -> FinalModel | None:
        """The global model, once the others have confirmed it or time is up. Never waits.

        Raises GroupError if the contributions that are here do not make a model.
        """
        member = self._member
        has_changed = bool(self._listener.listen())
        now_s = member.clock()
        if member.sides.awaited:
            return None
        if self._result is None:
            awaited = self._pace.worth_awaiting({*self._unfinished(), *member.unsettled})
            is_waiting = self._pace.waiting.goes_on(
                awaited, "end", step=member.own.metadata.step, now_s=now_s
            )
            if not self._take_sent(now_s) or is_waiting:
                return None
            self._confirming_s = now_s
        recipe = self._recipe()
        if self._result is None or has_changed or recipe != self._result.recipe:
            buffers = member.known.buffers()
            self._result = FinalModel(buffers, member.known.digest(buffers), recipe)
            self._flaw = self._find_flaw()
            self._publisher.repeat(*(("", "") if self._flaw else (self._result.digest, recipe)))
            self._told_s = now_s
        elif self._is_confirmation_lost(now_s):
            self._publisher.repeat()
            self._told_s = now_s
        if now_s - self._confirming_s < min(member.config.wait_s, self._patience_s(self._result)):
            return None
        if self._flaw is not None:
            raise GroupError(f"no global model is saved: {self._flaw}")
        return self._result

    def _is_confirmation_lost(self, now_s: float) -> bool:
        """The node of a job refuses a frame for which its own disk has no room."""
        member = self._member
        due_s = self._told_s + STORED_WAIT_S + member.origin.layout.num_weights / SLOW_WEIGHTS_PER_S
        return now_s > due_s and bool(member.roster.others) and not self._publisher.is_stored

    def _patience_s(self, result: FinalModel) -> float:
        """How long it is worth waiting for the others to confirm `result`."""
        member, metadata_of = self._member, self._member.others
        if self._flaw is not None:
            return CONFIRMATION_WAIT_S
        # A finished member without any steps is unfinished for a moment whenever it starts again.
        self._finished = {
            name
            for name, told in metadata_of.items()
            if told.is_final or (name in self._finished and not told.step)
        }
        silent = self._pace.worth_awaiting(
            name
            for name in member.trusted
            if name in self._finished and not _agrees(metadata_of[name], result)
        )
        if not silent:
            return 0.0
        is_needed = not self.has_majority(result) and any(not metadata_of[name].digest for name in silent)
        return member.config.wait_s if is_needed else CONFIRMATION_WAIT_S

    def has_majority(self, result: FinalModel) -> bool:
        """Whether most members have `result`, so that no others can agree on another model."""
        metadata_of, trusted = self._member.others, self._member.trusted
        num_agreeing = 1 + sum(name in metadata_of and _agrees(metadata_of[name], result) for name in trusted)
        return 2 * num_agreeing > 1 + len(trusted)

    def _take_sent(self, now_s: float) -> bool:
        """Whether this site's contribution is what its frames decode to."""
        member = self._member
        if not (self._has_sent or self._publisher.take_sent()):
            if member.roster.others:  # only they have to add up the same bits
                overdue_s = now_s - self._begun_s - STORED_WAIT_S
                is_encoded = overdue_s >= 0 and self._publisher.take_encoded()
                if not is_encoded and overdue_s < member.origin.layout.num_weights / SLOW_WEIGHTS_PER_S:
                    return False
                self._is_sent_in_doubt = not is_encoded
            self._publisher.repeat()
            member.steps.apply(member.roster.site, member.own)
        self._has_sent = True
        return True

    def _unfinished(self) -> list[str]:
        metadata_of = self._member.others
        return [
            name for name in self._member.trusted if name not in metadata_of or not metadata_of[name].is_final
        ]

    def _recipe(self) -> str:
        member = self._member
        versions = [
            (
                name,
                *metadata.version,
                metadata.weight,
                metadata.is_final,
                name in member.known.factors,
                [each.num_met for each in metadata.history.apart.values()],
            )
            for name, metadata in member.vetting.metadata_of.items()
            if metadata.num_exchanges
        ]
        made_of: tuple[object, ...] = (versions, member.config.max_share, *member.known.checksums())
        # The others may then hold two forms of this version, so only equal digests agree.
        if self._is_sent_in_doubt:
            made_of += (member.roster.site,)
        return hashlib.sha256(repr(made_of).encode()).hexdigest()[:16]

    def _find_flaw(self) -> str | None:
        """Why the sum is no model, and what to do; None if it is one."""
        member, vetting = self._member, self._member.vetting
        if names := member.sides.unreverted:
            return (
                f"{', '.join(names)} trained apart, and has yet to take that back: run the same command again there and "
                "here, at the same time. If it has left for good, list it under `retired`"
            )
        lost = vetting.lost()
        # Their frames need not count here, but without these members no majority is left.
        rivals = [name for name in member.trusted if vetting.has_lost_steps(name, member.own.metadata)]
        if 2 * len(rivals) > len(member.trusted):
            lost.setdefault(member.roster.site, rivals)
        for name, witnesses in sorted(lost.items()):
            if name in vetting.refused and vetting.refused[name] != REPLACED:
                return f"the contribution of {named(name)} is refused: {vetting.refused[name]}"
            advice = (
                f"roll back to a checkpoint of {witnesses[0]} with `p2pcodistill continue FILE --from DIGEST`"
            )
            if name != member.roster.site:
                advice += f", or revoke {name}, so that the others train again"
            return (
                f"{', '.join(map(named, witnesses))} trained on a contribution of {named(name)} that this site does not "
                f"have. Run the same command again while the other members' nodes run. If that does not help, {advice}"
            )
        if names := member.unsettled:
            return (
                f"{', '.join(names)} trained without hearing of some members, and has to scale back its own part for what "
                "these have learnt: run the same command again at all sites, at the same time. If that does not help, the "
                "members mend the sum by training on: see `p2pcodistill continue --help`"
            )
        if names := vetting.oversized():
            return f"the contribution of {named(names[0])} is too large to be training: check that site, or revoke it"
        history, origin = member.own.metadata.history, member.origin
        most_steps = max(metadata.step for metadata in vetting.metadata_of.values())
        is_retrained = history.without or (history.rollback and member.roster.withdrawals)
        if origin.num_spent and is_retrained and 2 * most_steps < origin.empty.metadata.num_steps:
            return (
                f"the members' privacy budgets only had {most_steps} steps left to train again. The saved model still owes "
                "something to the revoked member. A run with another name spends a new budget"
            )
        if not most_steps and (history.without or history.stage > 1):
            return (
                "no member has made a step, although they had to train again. A script has to begin without its training "
                "checkpoints, and a private site needs a run with another name"
            )
        return None

    def describe(self, result: FinalModel) -> GlobalModelFinished:
        """What went into `result`, and who has the same."""
        member, vetting, roster = self._member, self._member.vetting, self._member.roster
        metadata_of, own = vetting.metadata_of, member.own.metadata
        ended = {
            name: metadata
            for name, metadata in member.others.items()
            if metadata.digest and name in member.trusted
        }
        left_out = dict.fromkeys(
            sorted({*roster.withdrawals} - {roster.site, *roster.others}), "it is revoked"
        )
        left_out |= {name: "it has retired" for name in roster.retired if name not in metadata_of}
        lineage = {
            stage: digest
            for metadata in (*metadata_of.values(), own)
            for stage, digest in metadata.history.lineage
            if digest
        }
        return GlobalModelFinished(
            step=own.step,
            digest=result.digest,
            steps={name: metadata.step for name, metadata in metadata_of.items()},
            weights=_weights_of(metadata_of),
            unfinished=[name for name in self._unfinished() if name not in vetting.refused],
            left_out=left_out,
            refused=dict(vetting.refused),
            confirmed=sorted(name for name, metadata in ended.items() if _agrees(metadata, result)),
            differing=sorted(name for name, metadata in ended.items() if not _agrees(metadata, result)),
            lacks_majority=not self.has_majority(result),
            stage=own.history.stage,
            lineage={str(stage): lineage[stage] for stage in sorted(lineage)},
            without=sorted({*own.history.without, *(roster.withdrawals if own.history.rollback else ())}),
            retired=[name for name in roster.retired if name in metadata_of],
            has_recovered=member.guard.has_recovered,
            capped=dict(member.known.factors),
        )


def _weights_of(metadata_of: Mapping[str, ContributionMetadata]) -> dict[str, float]:
    """How much each member has counted: its tokens if shares go by these, and otherwise the size that it publishes."""
    trained = [metadata.work for metadata in metadata_of.values() if metadata.step]
    by_tokens = any(work.num_tokens for work in trained) and all(
        work.num_tokens or work.last_tokens or work.budget_tokens for work in trained
    )
    return {
        name: float(metadata.work.num_tokens) if by_tokens else metadata.weight
        for name, metadata in metadata_of.items()
    }


def _agrees(metadata: ContributionMetadata, result: FinalModel) -> bool:
    return metadata.digest == result.digest or (
        bool(metadata.digest) and metadata.history.recipe == result.recipe
    )
