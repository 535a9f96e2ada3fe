"""The steps and tokens that a member with an outer optimizer has trained on. The aggregation weights and the run's
progress follow from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, NamedTuple

from pydantic import Field, TypeAdapter, ValidationError

from p2pcodistill.core.checkpoint.fragments import MAX_TURNS
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.config import MAX_MEMBERS

MAX_TOKENS = 1 << 60

_Count = Annotated[int, Field(ge=0, lt=MAX_TOKENS)]
_Speeds = Annotated[tuple[Annotated[float, Field(ge=0, le=1e30)], ...], Field(max_length=MAX_TURNS)]
_Floors = Annotated[tuple[Annotated[str, Field(pattern="^[0-9a]{0,100}$")], ...], Field(max_length=MAX_TURNS)]


class IntervalStats(NamedTuple):
    """A site's training since its last exchange. A site that does not count its tokens has 0 of them."""

    num_steps: int = 0
    num_tokens: int = 0

    def after_update(self, num_tokens: int) -> IntervalStats:
        """The interval with one more update, on so many tokens."""
        return IntervalStats(self.num_steps + 1, self.num_tokens + num_tokens)


@dataclass(frozen=True, slots=True)
class FirstUpdates:
    """What a member publishes about its first interval, so that `mismatches` can be detected. Any of it may be empty."""

    num_steps: _Count = 0
    direction: Annotated[str, Field(pattern=r"^([0-9a-f]{62})?$")] = ""
    """Of its progress in those steps: 31 sums over the weights, of a byte each."""
    batch_tokens: _Count = 0
    """The predictions of an update, as a power of two. A member only publishes this with `tells_batch_size`."""


@dataclass(frozen=True, slots=True)
class TrainingStats:
    """A member's training totals, which are a part of its metadata. Later releases may add fields, which this one
    ignores."""

    outer_optimizer: Annotated[str, Field(pattern=r"^[a-z0-9_-]{1,32}$")] = "none"
    budget_tokens: _Count = 0
    """The run's budget as the member knows it; 0 if the member makes a fixed number of steps."""
    num_tokens: _Count = 0
    """The tokens that have gone into its contribution in this stage of the run."""
    last_tokens: _Count = 0
    """The tokens of its last interval; 0 if it does not count them."""
    last_steps: _Count = 0
    """The updates of its last interval; 0 before the first interval of a launch."""
    spent_tokens: _Count = 0
    """The budget that it has found spent, and so has ended; 0 before that."""
    lateness_ms: _Count = 0
    """With a budget: how late the other members' frames reach it; see `rounds`."""
    first: FirstUpdates | None = None
    """None before its first exchange, after a restart, and at a private site."""
    num_outliers: _Count = 0
    """How many of its last intervals in a row it has dropped or damped."""
    last_speeds: _Speeds = ()
    usual_speeds: _Speeds = ()
    cosine_floors: _Floors = ()
    """How fast its weights move in each turn, and how far against themselves; see `guards.spikes`."""
    slow: Annotated[tuple[str, ...], Field(max_length=MAX_MEMBERS)] | None = None
    """With a budget: the members whose links it finds too slow, maybe itself. None: it has no budget, and never sits out."""
    density: Annotated[float, Field(gt=0, le=1)] | None = None
    """Of its outer steps, if these are sparse."""
    serves_checkpoints: bool = False
    """With sparse steps: whether the others can fetch its sum, and so need not keep old steps."""
    first_steps: _Count = 0
    """The length that it has declared at its start, if it has corrected that since; otherwise 0."""

    def after(self, interval: IntervalStats) -> TrainingStats:
        """This work, and one more `interval`."""
        total = self.num_tokens + interval.num_tokens
        return replace(self, num_tokens=total, last_tokens=interval.num_tokens, last_steps=interval.num_steps)

    def without(self, num_tokens: int) -> TrainingStats:
        """This work, of which so many tokens are not in the model after all."""
        return replace(self, num_tokens=max(0, self.num_tokens - num_tokens))

    def encode(self) -> bytes:
        """As JSON."""
        return _ADAPTER.dump_json(self, exclude_defaults=True)

    @classmethod
    def decode(cls, data: bytes) -> TrainingStats:
        """The inverse of `encode`, for untrusted bytes. Raises MalformedError."""
        try:
            return _ADAPTER.validate_json(data, strict=True)
        except ValidationError:
            raise MalformedError(
                "the metadata of its contribution does not say how much it has trained"
            ) from None


_ADAPTER = TypeAdapter(TrainingStats)


def interval_sizes(works: Sequence[TrainingStats]) -> list[float]:
    """How much each of these members trains in an interval: in tokens, or in steps unless all count their tokens. A member
    that has yet to publish one counts as the mean of the others."""
    told = [work for work in works if work.last_steps]
    by_tokens = all(work.last_tokens for work in told)

    def size_of(work: TrainingStats) -> float:
        return work.last_tokens if by_tokens else work.last_steps

    mean = sum(map(size_of, told)) / len(told) if told else 1.0
    return [size_of(work) if work.last_steps else mean for work in works]
