"""Decides which incoming versions of the other members' contributions a site accepts, and tracks which are missing."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.errors import OtherColumnsError, RefusedError, SchemaMismatchError
from p2pcodistill.federated.global_model.arrivals import InitMismatchError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum
from p2pcodistill.federated.global_model.forks import ForkResolution
from p2pcodistill.federated.global_model.guards.norm_limits import size_limit
from p2pcodistill.federated.global_model.history import ModelMembers, agreed_without, name_of, num_lacking
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import sum_windows

REPAIR_WAIT_S = 30.0
"""How long a member is still awaited once its model has been refused: the frames may be outdated, and newer ones fit."""
MAX_LACKING_EXCHANGES = 2
"""So much of a contribution may be on its way, or be made again after a crash, although others have trained on it. It
counts for each turn of the fragments."""
JUMPED = "it has jumped farther than training goes: check that site, or revoke it"
REPLACED = (
    "it has replaced the contribution on which this site has trained, as after a lost folder: roll back to a checkpoint "
    "of this site with `p2pcodistill continue FILE --from DIGEST`"
)


class IncompatibleVersionError(SchemaMismatchError):
    """A version of a contribution conflicts with those on which the members have trained."""

    reason = "unfit"


class ContributionFilter:
    """Checks what the members of `roster` send against the accepted versions in `known`. A refused version leaves the
    previous one in place."""

    def __init__(
        self,
        roster: ModelMembers,
        config: GlobalModelConfig,
        known: ContributionSum,
        start_rms: float,
        *,
        owes_all: bool,
    ) -> None:
        """A model that `owes_all` members something does so from its start, whether they have trained or not."""
        self._owes_all = owes_all
        self._roster, self._config, self._known, self._start_rms = roster, config, known, start_rms
        self._max_lacking = MAX_LACKING_EXCHANGES * known.owners.num_turns
        self.told: dict[str, ContributionMetadata] = {}
        """The newest metadata of each member, whether it counts or not."""
        self.refused: dict[str, str] = {}
        """The members whose newest frames do not fit, each with the reason."""
        self.verdict = ForkResolution()
        """The last one on forks. Neither reverted steps nor those on which only losers have trained are `lost`."""
        self._unreadable: set[str] = set()
        self._refused_s: dict[str, float] = {}
        self._num_discarded: Counter[str] = Counter()

    @property
    def metadata_of(self) -> dict[str, ContributionMetadata]:
        """Those of the contributions that count, this site's included."""
        return {name: each.metadata for name, each in self._known.counted.items()}

    def hear(self, name: str, arrived: Contribution | RefusedError) -> None:
        """Remember the metadata of `name`, before it is checked."""
        if isinstance(arrived, Contribution | InitMismatchError):
            self.told[name] = arrived.metadata
        (self._unreadable.discard if isinstance(arrived, Contribution) else self._unreadable.add)(name)

    def without(self, own: ContributionMetadata, *also: ContributionMetadata) -> tuple[str, ...]:
        """Without whom the site has to train, whose metadata is `own` and that in its training checkpoint."""
        history, roster = own.history, self._roster
        owed = set().union(*map(self._owed_by, (own, *also)))
        if self._owes_all:
            owed |= {*(Counter(roster.withdrawals) - Counter(history.without))}
        told = {name: metadata for name, metadata in self.told.items() if not self.other_rollback(metadata)}
        for metadata in told.values():
            if metadata.history.without == history.without:
                owed |= self._owed_by(metadata) - {*history.without}
        return agreed_without(
            roster, history, owed, {name: metadata.history for name, metadata in told.items()}
        )

    def _owed_by(self, metadata: ContributionMetadata) -> set[str]:
        return self._roster.withdrawn_in(metadata.history, has_trained=metadata.num_exchanges > 0)

    def other_rollback(self, metadata: ContributionMetadata) -> str | None:
        """What to say about a contribution to another rollback than this site's; None if it is to the same."""
        history = metadata.history
        if (history.rollback, history.checkpoint) == (self._config.rollback, self._config.checkpoint or ""):
            return None
        return (
            "it has been rolled back: get the lead's newest file or, without a lead, give all sites the same `p2pcodistill "
            f"continue FILE --from {history.checkpoint or 'initial'} --rollback {history.rollback}`"
        )

    @property
    def abandoned(self) -> set[str]:
        """The members whose newest frames are from before the last rollback."""
        return {name for name, told in self.told.items() if told.history.rollback < self._config.rollback}

    def adds_up(self, name: str, own: ContributionMetadata) -> bool:
        """Whether the model that `name` has last reported could become this site's."""
        told = self.told[name]
        history = told.history
        return not (
            name in self._unreadable
            or self.refused.get(name) in (JUMPED, REPLACED)
            or self.other_rollback(told)
            or history.without != own.history.without
            or history.stage > own.history.stage
            or (self._roster.withdrawals and self._owed_by(told))
            or self.has_lost_steps(name, own)
        )

    def has_lost_steps(self, name: str, own: ContributionMetadata) -> bool:
        """Whether `name` has reported a model with far more of this site's steps than its `own` contribution still has."""
        told = self.told.get(name)
        if told is None or self.other_rollback(told) or told.history.without != own.history.without:
            return False
        heard = (told.history.heard or {}).get(self._roster.alias(self._roster.site))
        return heard is not None and num_lacking(heard, own.history, own.num_exchanges) > self._max_lacking

    def is_outdated(self, name: str, own: ContributionMetadata) -> bool:
        """Whether `name` has yet to begin again, as this site has."""
        metadata = self.told.get(name)
        if metadata is not None and self.other_rollback(metadata):
            return name in self.abandoned
        if metadata is None or not (
            Counter(own.history.without) - Counter(metadata.history.without) or self._owed_by(metadata)
        ):
            return False
        self.refused.pop(name, None)
        return True

    def judge(
        self, name: str, arrived: Contribution | RefusedError, own: ContributionMetadata, now_s: float
    ) -> Contribution | RefusedError:
        """`arrived` as it counts beside this site's `own` metadata, or why it does not."""
        if isinstance(arrived, Contribution | InitMismatchError) and (
            why := self.other_rollback(arrived.metadata)
        ):
            arrived = IncompatibleVersionError(why)
        if isinstance(arrived, Contribution):
            arrived = self.unfit(name, arrived, own) or arrived
        if isinstance(arrived, Contribution):
            return in_stage(arrived, own.history.stage)
        self.refused[name] = str(arrived)
        # Damaged frames are fetched again, however long that takes. A table can be corrected before training.
        may_pass = isinstance(arrived, OtherColumnsError) and not own.step
        if isinstance(arrived, SchemaMismatchError) and not may_pass:
            self._refused_s.setdefault(name, now_s)
        return arrived

    def accept(self, name: str, held: ContributionMetadata | None, arrived: ContributionMetadata) -> None:
        """The version of `name` that has `arrived` counts in place of the one that was `held`."""
        self.refused.pop(name, None)
        self._refused_s.pop(name, None)
        if held is None or held.version != arrived.version:
            self._num_discarded[name] = 0
        elif arrived.step > held.step:
            self._num_discarded[name] += 1

    def is_diverging(self, name: str) -> bool:
        """Whether `name` has discarded its last intervals, and not just one."""
        return self._num_discarded[name] > 1

    def unfit(
        self, name: str, arrived: Contribution, own: ContributionMetadata
    ) -> IncompatibleVersionError | None:
        """Why `arrived` would be refused, if it would."""
        history, held = arrived.metadata.history, self._known.counted.get(name)
        if names := Counter(history.without) - Counter(own.history.without):
            return IncompatibleVersionError(
                f"it has begun again without {', '.join(names)}: give all sites the same `revoked`"
            )
        if history.stage > own.history.stage:
            return IncompatibleVersionError(
                f"it has gone on to stage {history.stage} of the run: see `p2pcodistill continue --help`"
            )
        heard = (own.history.heard or {}).get(self._roster.alias(name))
        if (
            heard is not None
            and num_lacking(heard, history, arrived.metadata.num_exchanges) > self._max_lacking
        ):
            return IncompatibleVersionError(REPLACED)
        if held is None or arrived.amounts.rms <= (limit := self.size_limit(name, arrived.metadata)):
            return None
        owners = self._known.owners
        jump = math.sqrt(
            sum(owners.each(_squared_distance, owners, arrived.amounts, held.amounts)) / owners.num_weights
        )
        if jump <= limit:
            return None
        return IncompatibleVersionError(JUMPED)

    def size_limit(self, name: str, metadata: ContributionMetadata) -> float:
        """The size (rms) that training cannot have given the contribution of `name`."""
        if self._config.max_share is not None:  # which holds any contribution to a fair size
            return math.inf
        others = [each for other, each in self.metadata_of.items() if other != name]
        num_turns = self._known.owners.num_turns
        return self._config.outer_gain * size_limit(
            metadata, others, start_rms=self._start_rms, num_turns=num_turns
        )

    def oversized(self) -> list[str]:
        """The members whose contributions are too large to be training. A first version has nothing to jump from."""
        return [
            name
            for name, each in self._known.counted.items()
            if name != self._roster.site and self._known.size_of(name) > self.size_limit(name, each.metadata)
        ]

    def lost(self) -> dict[str, list[str]]:
        """The members of whom far more has been trained on than counts here, each with those who say that they have."""
        metadata_of = self.metadata_of
        found: dict[str, list[str]] = {}
        for witness, metadata in metadata_of.items():
            for alias, heard in (metadata.history.heard or {}).items():
                held = metadata_of.get(name_of(alias), ContributionMetadata())
                num_steps = num_lacking(heard, held.history, held.num_exchanges)
                if num_steps == heard.num_exchanges - held.num_exchanges:
                    num_steps = self.verdict.versions.num_beyond(
                        name_of(alias), heard.num_exchanges, held.num_exchanges
                    )
                if num_steps > self._max_lacking and witness not in self.verdict.losers:
                    found.setdefault(name_of(alias), []).append(witness)
        return found

    def why_hopeless(self, own: ContributionMetadata, trusted: Collection[str], now_s: float) -> str | None:
        """Which lasting refusal keeps this site from ending with a model, if any: that of a contribution on which others
        have trained, or of so many that no majority is left. A member that has trained less does not count for the latter,
        since it is the one to stop and be mended."""
        lasting = sorted((self.refused.keys() & trusted) - {*self.worth_awaiting(self.refused, now_s)})
        if not lasting:
            return None
        told = {name: self.told.get(name, ContributionMetadata()) for name in lasting}
        place = own.history.rollback, own.num_exchanges
        rivals = [name for name, of in told.items() if (of.history.rollback, of.num_exchanges) >= place]
        fatal = rivals if 2 * len(rivals) > len(trusted) else sorted(self.lost().keys() & lasting)
        return f"It refuses the contribution of {fatal[0]}: {self.refused[fatal[0]]}" if fatal else None

    @property
    def misfits(self) -> Collection[str]:
        """The members whose models have been refused, and who are only awaited for `REPAIR_WAIT_S`."""
        return self._refused_s.keys()

    def worth_awaiting(self, members: Iterable[str], now_s: float) -> list[str]:
        """These `members`, without those whose models have been refused for a while."""
        return [name for name in members if self._refused_s.get(name, math.inf) > now_s - REPAIR_WAIT_S]


def in_stage(contribution: Contribution, stage: int) -> Contribution:
    """`contribution` as it counts in this `stage`, which its member may not have begun."""
    metadata = metadata_in_stage(contribution.metadata, stage)
    return contribution if metadata is contribution.metadata else replace(contribution, metadata=metadata)


def metadata_in_stage(metadata: ContributionMetadata, stage: int) -> ContributionMetadata:
    """The same for its metadata."""
    if metadata.history.stage >= stage:
        return metadata
    work = replace(metadata.work, num_tokens=0, spent_tokens=0)
    metadata = replace(metadata, step=0, is_final=False, digest="", work=work)
    return metadata.with_history(heard_tokens=dict.fromkeys(metadata.history.heard_tokens, 0))


@remote
def _squared_distance(owners: VectorShards, one: WeightDeltas, other: WeightDeltas) -> float:
    return sum_windows(
        owners.copy_stream,
        owners.turns,
        lambda window: window.floats(one).sub_(window.floats(other)).square_(),
    )
