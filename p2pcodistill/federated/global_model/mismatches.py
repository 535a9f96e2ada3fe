"""Warns of members whose training setup does not match this site's, although their models do. Rank 0 runs the
comparisons.

| mistake | what shows it |
|---|---|
| two members draw the same batches | their first updates have the same direction |
| one sums its loss, or has no Adam for most weights | their first importances (root mean squared gradients) are far apart |
| their batch sizes differ | the ratio of the batch sizes far exceeds that of their aggregation weights |
| tokens are not counted | under an outer optimizer, a member reports none |

Members begin with the same weights, so their first updates can be compared; later updates partly correct each other's
drift. Nothing here reads a batch: a hash of one would let a member confirm a guess of its examples. `FirstUpdates` has
what is published for this.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_names
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.aggregation_weights import NO_IMPORTANCE
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.correction import Correction
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.stepping import IMPORTANCE_INTERVALS
from p2pcodistill.federated.global_model.training.weights import FlatWeights
from p2pcodistill.federated.global_model.training_stats import FirstUpdates, IntervalStats
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector

DIRECTION_STEPS = 4
"""With a budget, intervals end at other steps at each site, and with turns, no exchange has all weights. The direction is
then taken after this many updates."""
_NUM_DIRECTION_SUMS = 31
"""A prime, so that no sum follows the columns of a matrix."""
_MAX_SAME_DISTANCE = 0.06
"""Between two directions of length 1. Other hardware makes small differences, and other batches far larger ones."""
_MIN_INEXACT_WEIGHTS = 10_000
"""A smaller model may well move alike on other batches, so its directions have to be equal."""
_MIN_OUTWEIGHING_EXPONENT = 4
_MIN_BATCH_RATIO = 4
_NUM_SAMPLED_WEIGHTS = 1 << 16


class MismatchDetector:
    """Compares the first updates and the importance of each member once, as that takes time."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._compared: set[tuple[str, str]] = set()

    # --- what this site tells ----------------------------------------------------------------------------------------

    def note_direction(self, sums: list[list[float]], num_steps: int) -> None:
        """The site's first `num_steps` updates have these `direction_sums`."""
        if self._first.num_steps or num_steps < DIRECTION_STEPS - 1:
            return
        self._tell(num_steps=num_steps, direction=_direction_of(sums, self._member.owners))

    def note_interval(self, pseudo_gradient_N: Tensor, interval: IntervalStats) -> None:
        """The site is about to contribute this pseudo-gradient."""
        member, owners = self._member, self._member.owners
        num_exchanges = member.own.metadata.num_exchanges
        if num_exchanges >= owners.num_turns or not interval.num_steps or not member.roster.others:
            return
        self._tell()
        if owners.num_turns == 1:
            self.note_direction(owners.each(direction_sums, pseudo_gradient_N, owners, 0), interval.num_steps)
        if member.config.tells_batch_size and member.wants_importance and interval.num_tokens:
            exponent = round(math.log2(interval.num_tokens / interval.num_steps))
            self._tell(batch_tokens=1 << max(0, exponent))

    @property
    def _first(self) -> FirstUpdates:
        return self._member.own.metadata.work.first or FirstUpdates()

    def _tell(self, **told: int | str) -> None:
        first = replace(self._first, **told)  # type: ignore[arg-type]
        self._member.tell(work=replace(self._member.own.metadata.work, first=first))

    # --- what it finds -----------------------------------------------------------------------------------------------

    def warnings(self) -> Iterator[str]:
        """What the contributions that are here show."""
        member, own = self._member, self._member.own
        num_turns = member.owners.num_turns
        if own.metadata.num_exchanges < num_turns:
            return
        uncounted = [member.roster.site] if _is_uncounted(own.metadata) and member.roster.others else []
        if own.metadata.work.last_tokens:
            uncounted = [name for name, metadata in member.others.items() if _is_uncounted(metadata)]
        for name in uncounted:
            yield (
                f"{name} does not count its tokens, so all members' shares go by their steps, which is only right for "
                "equal batches: its script should call codistiller.step(num_tokens=...) or codistiller.loss"
            )
        for name, other in member.known.counted.items():
            if name == member.roster.site or other.metadata.num_exchanges < num_turns:
                continue
            if (theirs := other.metadata.work.first) is not None and self._is_uncompared(name, "updates"):
                yield from self._compare_updates(name, theirs)
            are_first = all(
                each.metadata.has_importance
                and each.metadata.num_exchanges <= IMPORTANCE_INTERVALS * num_turns
                for each in (own, other)
            )
            if are_first and self._is_uncompared(name, "importance"):
                yield from _compare_importance({member.roster.site: own, name: other}, member.origin)

    def _is_uncompared(self, name: str, topic: str) -> bool:
        is_new = (name, topic) not in self._compared
        self._compared.add((name, topic))
        return is_new

    def _compare_updates(self, name: str, theirs: FirstUpdates) -> Iterator[str]:
        ours, is_small = self._first, self._member.origin.layout.num_weights < _MIN_INEXACT_WEIGHTS
        if ours.direction and theirs.direction and ours.num_steps == theirs.num_steps:
            distance = float((_unit(ours.direction) - _unit(theirs.direction)).norm())
            if distance <= (0.0 if is_small else _MAX_SAME_DISTANCE):
                yield (
                    f"{name} has made the same first updates as this site, so both draw the same batches, and together "
                    "learn no more than one: give each site its own part of the data, or its own seed for their order "
                    "(data_seed in the Trainer), and keep the same seed for the model"
                )


def last_linear_of(part: ModelPart, layout: FlatLayout) -> str | None:
    """The name of the last linear layer's matrix, if that is trained."""
    last = next((each for each in reversed([*part.module.modules()]) if isinstance(each, nn.Linear)), None)
    # Reading `weight` would run a parametrisation, such as a spectral norm.
    matrix = None if last is None else dict(last.named_parameters(recurse=False)).get("weight")
    own_name = own_names(part.module)
    names = (
        own_name(name)
        for name, weight in part.module.named_parameters(remove_duplicate=False)
        if weight is matrix
    )
    return next((name for name in names if name in layout.shapes), None)


def _is_uncounted(metadata: ContributionMetadata) -> bool:
    """A private site, which publishes nothing of its first updates, must not count its tokens either."""
    return metadata.work.first is not None and metadata.work.last_steps > 0 and not metadata.work.last_tokens


def read_direction(
    weights: FlatWeights, owners: VectorShards, correction: Correction | None
) -> list[list[float]]:
    """Between two exchanges, on all ranks that read `weights`. Rank 0 has the `correction`, and gets the sums."""
    sums = []
    for turn in range(owners.num_turns):  # only the pages of one turn are touched at a time
        vector_N = weights.paired(vectors.empty(owners.size))
        if correction is not None:
            owners.each(correction.synced_weights().fill_sync_slot, vector_N, turn)
        weights.barrier()
        weights.read_minus(vector_N, [turn])
        weights.barrier()
        if correction is not None:
            sums += owners.each(direction_sums, vector_N, owners, turn)
    return sums


@remote
def direction_sums(pseudo_gradient_N: Tensor, owners: VectorShards, turn: int) -> list[float]:
    """At one rank: sums over every 31st weight of its fragments in one `turn`."""
    sums_K = torch.zeros(_NUM_DIRECTION_SUMS, dtype=torch.float32, device="cpu")
    for pseudo_gradient_F in (
        pseudo_gradient_N[place] for index, place in owners.places.items() if owners.turn_of[index] == turn
    ):
        num_rows = len(pseudo_gradient_F) // len(sums_K)
        sums_K += pseudo_gradient_F[: num_rows * len(sums_K)].view(num_rows, len(sums_K)).sum(0)
    return [*sums_K.tolist()]


def _direction_of(sums: list[list[float]], owners: VectorShards) -> str:
    """The sums of all ranks, as bytes. Empty if there are too few weights, or if they have not moved."""
    if owners.num_weights < 2 * _NUM_DIRECTION_SUMS:
        return ""
    sums_K = torch.tensor(sums, dtype=torch.float32, device="cpu").sum(0)
    sums_K -= sums_K.mean()
    if not 0 < (largest := float(sums_K.abs().max())) < math.inf:
        return ""
    return bytes((sums_K / largest * 127).round().add(127).int().tolist()).hex()


def _unit(direction: str) -> Tensor:
    sums_K = torch.tensor([*bytes.fromhex(direction)], dtype=torch.float64, device="cpu") - 127
    return sums_K.div_(sums_K.norm())


def _compare_importance(pair: Mapping[str, Contribution], origin: LaunchState) -> Iterator[str]:
    owners, stride = origin.owners, (origin.layout.num_weights // _NUM_SAMPLED_WEIGHTS) | 1
    samples = (owners.each(_sample, each.importance_N, owners, stride) for each in pair.values())
    samples_2S = torch.tensor([[*itertools.chain(*of_ranks)] for of_ranks in samples], device="cpu").float()
    excess_S = samples_2S[:, (samples_2S > NO_IMPORTANCE).all(0)].diff(dim=0)
    excess = float(excess_S.mean()) if excess_S.numel() else 0.0
    weaker, stronger = pair if excess >= 0 else reversed([*pair])
    for lacking, having in ((weaker, stronger), (stronger, weaker)):
        importances = pair[lacking].importance_N, pair[having].importance_N
        if 2 * sum(owners.each(_num_unmeasured, *importances, origin.held)) > owners.num_weights:
            yield (
                f"{having} outweighs {lacking} in most weights, for which only its optimizer measures an importance: use "
                "the same optimizers at all sites and pass all of them to join, or set global_model.uses_importance = false"
            )
            return
    if abs(excess) >= _MIN_OUTWEIGHING_EXPONENT - 0.5:
        # A site with nearly one class is meant to count little.
        if 0 not in pair[weaker].metadata.class_rarities:
            yield (
                f"the gradients of {stronger} are about {2 ** round(abs(excess))} times as large as those of {weaker}, so "
                f"its importance outweighs that site. If {stronger} sums its loss, let it take the mean, also over "
                "accumulated batches; otherwise, set global_model.uses_importance = false at all sites"
            )
    else:
        yield from _compare_batches({name: contribution.metadata for name, contribution in pair.items()})


def _compare_batches(pair: Mapping[str, ContributionMetadata]) -> Iterator[str]:
    """Importance cannot show unlike batches: clipping makes it nearly equal."""
    sizes = {name: of.work.first.batch_tokens for name, of in pair.items() if of.work.first is not None}
    if len(sizes) < 2 or not all(sizes.values()):  # a member may keep the size to itself
        return
    smaller, larger = sorted(sizes, key=sizes.__getitem__)
    ratio = sizes[larger] // sizes[smaller]
    if ratio >= _MIN_BATCH_RATIO and ratio > 2 * pair[larger].weight / pair[smaller].weight:
        yield (
            f"the batches of {larger} are about {ratio} times as large as those of {smaller}, but its share in the global "
            "model is not, and calmer gradients even lower it: use like batches, for example by accumulating gradients, or "
            "set global_model.outer_optimizer, whose shares go by tokens"
        )


@remote
def _sample(importance_N: Tensor | ConcatenatedVector, owners: VectorShards, stride: int) -> list[int]:
    return [value for place in owners.places.values() for value in importance_N[place][::stride].tolist()]


@remote
def _num_unmeasured(
    lacking_N: Tensor | ConcatenatedVector, having_N: Tensor | ConcatenatedVector, layout: FlatLayout
) -> int:
    """At one rank: the weights of the tensors that have an importance at one member, and none at all at the other."""
    return sum(
        place.stop - place.start
        for place in layout.places.values()
        if place.stop > place.start
        and int(lacking_N[place].max()) <= NO_IMPORTANCE < int(having_N[place].max())
    )
