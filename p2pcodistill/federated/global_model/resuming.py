"""Selects the contribution with which a launch begins: the site's last published one, that of its training checkpoint, or
an empty one."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.history import MAX_LINEAGE, ContributionHistory, PastStage
from p2pcodistill.federated.global_model.owners import Vector, VectorShards
from p2pcodistill.federated.global_model.partitions import ContributionMark
from p2pcodistill.federated.global_model.training_stats import IntervalStats, TrainingStats
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, pieces

_COUNTERS = ("step", "num_exchanges", "largest_progress")


@dataclass(frozen=True, slots=True)
class UnpublishedUpdate:
    """The local updates in the `interval` between a site's last exchange and a training checkpoint, and earlier ones in
    the fragments whose sync slot had not come."""

    pseudo_gradient_N: Tensor
    interval: IntervalStats
    buffers: Mapping[str, Tensor]
    num_updates: int
    """The steps of the interval that were not skipped, as far as the rule of four updates needs to know."""

    def after(self, earlier: UnpublishedUpdate | None, owners: VectorShards) -> UnpublishedUpdate:
        """These updates together with the `earlier` ones, which are added to this vector in place."""
        if earlier is None:
            return self
        owners.each(_add, owners, self.pseudo_gradient_N, earlier.pseudo_gradient_N)
        interval = IntervalStats(*map(sum, zip(earlier.interval, self.interval, strict=True)))
        return replace(self, interval=interval, num_updates=earlier.num_updates + self.num_updates)


@remote
def _add(owners: VectorShards, vector_N: Tensor, other_N: Vector) -> None:
    for piece in pieces(owners.size):
        vector_N[piece].add_(other_N[piece])


@dataclass(frozen=True, slots=True)
class SavedContribution:
    """What a training checkpoint holds of a site's contribution. `before` is that of `PartitionTracker`, and `outer` has the
    velocity and the share of the outer optimizer."""

    own: Contribution
    unpublished: UnpublishedUpdate | None = None
    before: Mapping[str, ContributionMark] = field(default_factory=dict)
    outer: tuple[Tensor | ConcatenatedVector, float] | None = None

    def state_dict(self) -> dict[str, Any]:
        """Plain data and spread vectors, without what is `unpublished`."""
        metadata, outer = self.own.metadata, self.outer
        return {
            "amounts": None if metadata.work.density else self.own.amounts,  # sparse steps are in the log
            **{key: getattr(metadata, key) for key in (*_COUNTERS, "weight")},
            "history": metadata.history.encode().decode(),
            "before": {name: mark.amounts for name, mark in self.before.items()},
            "marks": {name: [mark.num_exchanges, mark.num_tokens] for name, mark in self.before.items()},
            "work": metadata.work.encode().decode(),
            "outer": None if outer is None else {"velocity": outer[0], "share": outer[1]},
        }

    @classmethod
    def of(
        cls,
        state: Mapping[str, Any],
        empty: Contribution,
        unpublished: UnpublishedUpdate | None,
        owners: VectorShards,
    ) -> SavedContribution:
        """The inverse of `state_dict`. What that does not keep is taken from the site's `empty` contribution.
        Raises ConfigError if that has another kind of steps."""

        @functools.cache
        def amounts_of(vector_N: Tensor) -> WeightDeltas:
            return owners.make(WeightDeltas, vector_N)

        metadata = replace(
            empty.metadata,
            **{key: state[key] for key in (*_COUNTERS, "weight") if key in state},
            history=ContributionHistory.decode(state["history"].encode()),
            work=TrainingStats.decode(state["work"].encode()),
        )
        own = replace(empty, metadata=metadata)
        density = empty.metadata.work.density
        if metadata.num_exchanges and (state["amounts"] is None) == (density is None):
            raise other_kind(metadata, density)
        if state["amounts"] is not None:
            own = replace(own, amounts=amounts_of(state["amounts"]))
        marks = state["marks"]
        before = {
            name: ContributionMark(
                marks[name][0], marks[name][1], amounts_of(each) if each.ndim else each.cpu()
            )
            for name, each in state["before"].items()
        }
        outer = state["outer"]
        return cls(own, unpublished, before, outer and (outer["velocity"], outer["share"]))


def other_kind(begun: ContributionMetadata, density: float | None) -> ConfigError:
    """The message for a site with this `density` if it has `begun` the run with steps that it cannot add to its own."""
    why = "dense steps: remove global_model.density, or"
    if begun.work.density and density:
        why = "an earlier format of sparse steps: update all sites, and"
    elif begun.work.density:
        why = f"sparse steps: set global_model.density = {begun.work.density:g}, or"
    return ConfigError(
        f"this run has begun with {why} go on from the newest checkpoint with `p2pcodistill continue FILE --from DIGEST`"
    )


def why_stale(saved: ContributionMetadata, published: ContributionMetadata | None, stage: int) -> str | None:
    """Why training cannot go on from a checkpoint in this `stage`, given the site's last frame; None if it can."""
    ours = saved.history
    if ours.stage < stage:
        return f"the run has gone on to stage {stage}"
    if published is None:
        return None
    if names := Counter(published.history.without) - Counter(ours.without):
        return f"the members train again without {', '.join(names)}"
    if ours.without == published.history.without and len({ours.line, published.history.line} - {""}) > 1:
        return "the other members hold another contribution of this site"
    return None


def resume(
    site: str,
    empty: Contribution,
    saved: SavedContribution | None,
    published: Contribution | None,
    *,
    num_spent: int,
) -> tuple[Contribution, UnpublishedUpdate | None]:
    """The later one of what was `saved` and `published`, in the stage of the site's `empty` contribution, and what remains
    to be added to it. Until the site trains again, it goes on publishing the size that it has trained with.

    Of the steps that it plans, `num_spent` cannot be made any more. Raises ConfigError if it was in a later stage before.
    """
    own, unpublished = published, None
    if saved is not None:
        kept = saved.own.metadata
        if published is None:
            own, unpublished = _with_logged_tokens(saved.own, ContributionMetadata()), saved.unpublished
        elif _has_reverted(site, kept, told := published.metadata):
            pass  # the training checkpoint belongs to a model that is gone
        elif _place(kept) > _place(told):  # the training checkpoint was written, and its frame was not
            own, unpublished = _with_logged_tokens(saved.own, told), saved.unpublished
            metadata = replace(own.metadata, serial=told.serial, has_importance=told.has_importance)
            own = replace(published, metadata=metadata, amounts=own.amounts)
        # A stop, the end and a launch contribute the open turns without a further step.
        elif _place(kept) == _place(told) and kept.num_exchanges >= told.num_exchanges:
            unpublished = saved.unpublished
    if own is None:
        return begin(empty, empty, num_spent=num_spent), None
    metadata, now = own.metadata, empty.metadata
    stage = now.history.stage
    if metadata.history.stage > stage:
        raise ConfigError(
            f"this site has trained in stage {metadata.history.stage} of the run, but its file has global_model.stage = "
            f"{stage}: use the newest file"
        )
    if metadata.history.stage < stage:
        past = PastStage(metadata.history.stage, metadata.digest)
        lineage = (*metadata.history.lineage, past)[-MAX_LINEAGE:]
        metadata = replace(metadata, step=0).with_history(
            stage=stage, lineage=lineage, heard_tokens=dict.fromkeys(metadata.history.heard_tokens, 0)
        )
    if not metadata.step and unpublished is None:
        return begin(empty, replace(own, metadata=metadata), num_spent=num_spent), None
    # A launch that begins with the same plan as the last one knows less than that did in the end.
    first_steps = metadata.work.first_steps or metadata.num_steps
    is_same_plan = now.num_steps == first_steps
    has_more_steps = now.num_steps > first_steps > 0 and not num_spent
    is_longer = has_more_steps or now.work.budget_tokens > metadata.work.spent_tokens
    metadata = replace(
        metadata,
        num_steps=metadata.num_steps if num_spent or is_same_plan else now.num_steps,
        interval_steps=now.interval_steps,
        class_rarities=metadata.class_rarities if now.class_rarities else b"",
        is_final=metadata.is_final and not is_longer,
        work=replace(
            now.work,
            num_tokens=metadata.work.num_tokens,
            spent_tokens=metadata.work.spent_tokens,
            usual_speeds=metadata.work.usual_speeds,
            cosine_floors=metadata.work.cosine_floors,
            first_steps=metadata.work.first_steps if is_same_plan else 0,
        ),
    )
    return replace(own, metadata=metadata), unpublished


def includes_published(saved: SavedContribution | None, own: ContributionMetadata) -> bool:
    """Whether the weights of the training checkpoint, or without one the initial weights, include all steps of the site's
    contribution `own`. Otherwise, an update of those weights repeats training that the global model already has."""
    if saved is None:
        return not own.num_exchanges
    kept = saved.own.metadata
    num_unpublished = 0 if saved.unpublished is None else saved.unpublished.interval.num_steps
    return _place(replace(kept, step=kept.step + num_unpublished)) >= _place(own)


def _with_logged_tokens(saved: Contribution, logged: ContributionMetadata) -> Contribution:
    """A training checkpoint holds no sparse steps. The tokens of those that the log lacks return to the budget."""
    told = saved.metadata
    if not told.work.density or told.num_exchanges == logged.num_exchanges:
        return saved
    num_tokens = logged.work.num_tokens if _place(logged)[:2] == _place(told)[:2] else 0
    return replace(saved, metadata=replace(told, work=replace(told.work, num_tokens=num_tokens)))


def _has_reverted(site: str, one: ContributionMetadata, other: ContributionMetadata) -> bool:
    return one.history.reverts.get(site) != other.history.reverts.get(site)


def has_left_model(site: str, saved: ContributionMetadata, own: ContributionMetadata) -> bool:
    """Whether the site trained apart when it `saved` its checkpoint, and has given way or scaled back since. The change of
    its contribution is then no sum of steps, and the outer optimizer's state belongs to a model that is gone."""
    for name, before in saved.history.apart.items():
        now = own.apart_from(name)
        if before.num_open and (now.num_own < before.num_own or now.num_settled > before.num_settled):
            return True
    return _has_reverted(site, saved, own)


def begin(empty: Contribution, own: Contribution, *, num_spent: int) -> Contribution:
    """`own` before its first step of a stage, with what the site's `empty` contribution has on its data and its plan."""
    kept = ("serial", "num_exchanges", "largest_progress", "has_importance", "history")
    num_lost = max(0, num_spent - empty.metadata.step)  # a rollback keeps the steps of its checkpoint
    metadata = replace(
        empty.metadata,
        **{key: getattr(own.metadata, key) for key in kept},
        num_steps=max(0, empty.metadata.num_steps - num_lost),
    )
    if not metadata.num_exchanges and metadata.history.heard is None:
        metadata = metadata.with_history(heard={})
    return replace(own, metadata=metadata.with_history(recipe=""), buffers=empty.buffers)


def _place(metadata: ContributionMetadata) -> tuple[int, int, int]:
    return len(metadata.history.without), metadata.history.stage, metadata.step
