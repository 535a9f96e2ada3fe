"""Records which versions of the other members' contributions each contribution was trained on, like a version vector.
Members publish this in their metadata.

A member's updates partly correct the others' drift, so large parts of the contributions cancel in the global model.
Therefore no contribution can be removed from the sum, or replaced, once others have trained on it. These records show
when all members have to start again, and whether a sum is consistent. All functions are pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from pydantic import Field, TypeAdapter, ValidationError

from p2pcodistill.core.checkpoint.fragments import MAX_TURNS
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.config import MAX_STAGE
from p2pcodistill.federated.global_model.training_stats import MAX_TOKENS

MAX_COUNT = 1 << 48
MAX_LINEAGE = 32
"""Of more stages, the oldest are forgotten."""
MAX_BRANCHES = 16
"""Likewise for launches."""
MAX_REVERTS = 16
_MAX_NAMES = 1024

_Count = Annotated[int, Field(ge=0, lt=MAX_COUNT)]
_Tokens = Annotated[int, Field(ge=0, le=MAX_TOKENS)]
_Word = Annotated[str, Field(max_length=400, pattern=r"^[\x21-\x7e]*$")]
_Rates = Annotated[tuple[_Count, ...], Field(max_length=MAX_TURNS)]
_Stage = Annotated[int, Field(ge=1, le=MAX_STAGE)]


class SeenVersion(NamedTuple):
    """A version of another member's contribution: its `ContributionHistory.line`, how often it had changed, and the
    `Branch` that it was on."""

    line: _Word
    num_exchanges: _Count
    branch: _Word = ""


class Branch(NamedTuple):
    """What one launch has added to a contribution after `num_before` exchanges, named by a digest of its first version.
    This reveals a launch from a backup, which does not continue the version that the others have received."""

    name: _Word
    num_before: _Count


class UnsyncedExchanges(NamedTuple):
    """The exchanges that two members have made without receiving each other's updates, as one of them counts them."""

    num_own: _Count = 0
    """All of its own."""
    num_open: _Count = 0
    """Those of its own since the two last trained together."""
    num_settled: _Count = 0
    """All of the other's that it knows of."""
    num_met: Annotated[float, Field(ge=0, lt=MAX_COUNT)] = 0.0
    """Those of the other's for which it has scaled back since they last trained together."""


class Revert(NamedTuple):
    """The exchange with this `number` has set a contribution back to the version that is `kept`; see `forks`."""

    number: _Count
    kept: _Count


class PastStage(NamedTuple):
    """An earlier stage of the run, and the digest of the model with which it ended; empty if it never did."""

    stage: _Stage
    digest: _Word


_Reverts = Annotated[tuple[Revert, ...], Field(max_length=MAX_REVERTS)]


@dataclass(frozen=True, slots=True)
class ContributionHistory:
    """The history in a contribution's metadata. Fields that this release does not know are ignored."""

    stage: _Stage = 1
    """Of the run. A contribution goes on growing from stage to stage, and its steps are counted anew."""
    without: Annotated[tuple[_Word, ...], Field(max_length=_MAX_NAMES)] = ()
    """Training has begun again without these members; sorted. Only contributions that agree in this add up."""
    line: _Word = ""
    """A digest of the contribution's first version, which distinguishes it from another one that the member may have
    begun."""
    heard: Annotated[dict[_Word, SeenVersion], Field(max_length=_MAX_NAMES)] | None = None
    """What it has been trained on, by `ModelMembers.alias`. None: it is from a release that did not publish it."""
    apart: Annotated[dict[_Word, UnsyncedExchanges], Field(max_length=_MAX_NAMES)] = field(
        default_factory=dict
    )
    recipe: _Word = ""
    """A digest of the versions that went into the model with which the member has ended."""
    branches: Annotated[tuple[Branch, ...], Field(max_length=MAX_BRANCHES)] = ()
    lineage: Annotated[tuple[PastStage, ...], Field(max_length=MAX_LINEAGE)] = ()
    rollback: _Count = 0
    """How often the run has been rolled back. Each time, all contributions begin empty."""
    checkpoint: Annotated[str, Field(pattern="^([0-9a-f]{32})?$")] = ""
    """The digest of the checkpoint to which it was last rolled back; empty for the initial weights."""
    rebalanced: Annotated[dict[_Word, _Rates], Field(max_length=_MAX_NAMES)] = field(default_factory=dict)
    """How far it has moved towards each other contribution, by turn; see `rebalancing`."""
    heard_tokens: Annotated[dict[_Word, _Tokens], Field(max_length=_MAX_NAMES)] = field(default_factory=dict)
    """With a budget: the tokens of this stage in what it has `heard`, by name."""
    reverts: Annotated[dict[_Word, _Reverts], Field(max_length=_MAX_NAMES)] = field(default_factory=dict)
    """Its own, and the last one of each contribution that it has `heard`."""
    followed: Annotated[dict[_Word, _Count], Field(max_length=_MAX_NAMES)] = field(default_factory=dict)
    """How many exchanges that each member has made `apart` it has taken in, with none of its own in parallel."""
    scales_rate: bool = False
    """Whether it has had steps under a default outer rate that follows the number of members."""

    def encode(self) -> bytes:
        """As JSON."""
        optional = "heard_tokens", "reverts", "followed", "scales_rate"
        return _ADAPTER.dump_json(self, exclude={key for key in optional if not getattr(self, key)})

    @classmethod
    def decode(cls, data: bytes) -> ContributionHistory:
        """The inverse of `encode`, for untrusted bytes. Raises MalformedError."""
        try:
            return _ADAPTER.validate_json(data, strict=True)
        except ValidationError:
            raise MalformedError("the metadata of its contribution does not say what that rests on") from None


_ADAPTER = TypeAdapter(ContributionHistory)


@dataclass(frozen=True, slots=True)
class ModelMembers:
    """The name of this `site`, and those of the `others` whose contributions count.

    The `retired` among them add nothing more. `withdrawals` has a name for each revocation after which the model must
    contain nothing of that member's training; a name that has been admitted again is also among the `others`.
    """

    site: str
    others: Sequence[str]
    retired: Collection[str] = ()
    withdrawals: Sequence[str] = ()

    def alias(self, name: str) -> str:
        """The name, with a prime for each revoked member that had it before."""
        return name + "'" * self.withdrawals.count(name)

    def withdrawn_in(self, history: ContributionHistory, *, has_trained: bool) -> set[str]:
        """The revoked members to whom a contribution owes something."""
        if history.heard is None:
            return set(self.withdrawals) if has_trained else set()
        return {name_of(alias) for alias in history.heard if len(alias) < len(self.alias(name_of(alias)))}


def name_of(alias: str) -> str:
    """The inverse of `ModelMembers.alias`."""
    return alias.rstrip("'")


def agreed_without(
    roster: ModelMembers,
    own: ContributionHistory,
    owed: Collection[str],
    others: Mapping[str, ContributionHistory],
) -> tuple[str, ...]:
    """Without whom this site has to train. If that is not what its `own` history says, it has to begin again.

    Some contribution is `owed` to these revoked members. Other members' word is taken for a member that this site has
    revoked too. A revoked member that has been restored is only known from their word, so most of them have to agree. A
    single one is not believed by a site that has trained, unless that is the restored member.
    """
    without = Counter(own.without) + Counter(owed)
    told = Counter(history.without for history in others.values())
    for names, num_members in told.items():
        is_credible = num_members > 1 or not own.heard or names == (roster.site,)
        if is_credible and 2 * num_members > len(roster.others) - len(roster.retired):
            without |= Counter(
                name for name in names if name in (roster.site, *roster.others, *roster.withdrawals)
            )
        without |= Counter({*names} & {*roster.withdrawals})
    return tuple(sorted(without.elements()))


def num_lacking(heard: SeenVersion, history: ContributionHistory, num_exchanges: int) -> int:
    """How many exchanges of what was `heard` are not in the version of that contribution with this `history`."""
    if history.line and heard.line and history.line != heard.line:
        return heard.num_exchanges
    ends = [*(branch.num_before for branch in history.branches[1:]), num_exchanges]
    for branch, end in zip(history.branches, ends, strict=False):
        if branch.name == heard.branch:
            return max(0, heard.num_exchanges - end)
    is_remembered = history.branches and heard.num_exchanges > history.branches[0].num_before
    if heard.branch and is_remembered and heard.num_exchanges <= num_exchanges:
        return heard.num_exchanges  # the two have parted, who knows when
    return max(0, heard.num_exchanges - num_exchanges)
