"""Refuses model parallelism with plain tensors, as in Megatron. All ranks would be treated as replicas of rank 0, which
would give a wrong model without an error. Ranks may differ in a weight that DDP ignores, if it is a local tensor or an
embedding table."""

from __future__ import annotations

import functools
import hashlib

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.rate import sample_places
from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.devices import is_capturing
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.sharding import ignored_by_ddp, replicated_by_ddp
from p2pcodistill.core.models.updates import checksums
from p2pcodistill.errors import ConfigError

MAX_UNMOVED_UPDATES = 100
"""Some checks wait until the weights move, which in bf16 can take a part of the warm-up."""
_NUM_SAMPLES = 64
_MAX_DRIFT = 0.1
"""Copies may differ between ranks by this share of their movement: not all kernels repeat to the bit."""
_FIRST_DRIFT, _ROUNDING = 1e-2, 1e-6
"""They may also differ by this share of their size: after the first update, whose movement is not known, and later."""
_USE_DTENSORS = (
    "each rank has to hold the whole model and share its gradients (DistributedDataParallel), or shards as DTensors "
    "(fully_shard, parallelize_module); pipelines and Megatron's layers are not supported"
)
_KEEP_LOCAL = "to keep it at each rank, name it in join(local=[...]) at all sites, and save it yourself"


class ReplicaCheck(Check):
    """Compares the student's `part` across the `ranks` in `join`, and in the first updates."""

    def __init__(self, part: ModelPart, ranks: Ranks, warn: Warner) -> None:
        self._part, self._ranks, self._warn = part, ranks, warn
        self._ignored: set[str] = set()
        """The weights that DDP ignores, as of the first update."""
        self._num_updates = 0
        self._is_done = False
        self._before: Tensor | None = None
        self._replaced: set[str] | None = None
        """The weights in which the ranks differed when the site first took the weights of other sites."""
        self._require_same_tensors()
        self._joined_with = self._sample()
        self._refuse_marked_shards()
        weights = self._plain_weights()
        self._gradients: _FirstGradients | None = _FirstGradients(
            {name: weights[name] for name in self._differing(self._joined_with)}
        )

    def after_update(self, step: int) -> None:
        self._num_updates += 1
        if self._gradients is not None:
            gradients, self._gradients = self._gradients.take(), None
            self._ignored = ignored_by_ddp(self._part.module, self._part.parameters(), self._ranks)
            self._refuse_unmarked_shards(gradients)
        if not self._is_done:
            self._is_done = self._have_moved_alike() or self._num_updates == MAX_UNMOVED_UPDATES
            if self._is_done:
                self._warn_of_own_weights()

    def before_poll(self) -> None:
        if self._gradients is not None and self._replaced is None:
            self._replaced = {*self._differing(self._sample())}

    def before_update(self) -> None:
        if self._num_updates and not self._is_done:
            self._before = self._sample()

    def _plain_weights(self) -> dict[str, Tensor]:
        return {
            name: weight
            for name, weight in self._part.parameters().items()
            if weight.requires_grad and weight.is_floating_point() and not is_sharded(weight)
        }

    def _require_same_tensors(self) -> None:
        shapes = [(name, tuple(weight.shape)) for name, weight in self._part.parameters().items()]
        lowest, highest = self._ranks.min_max(
            int.from_bytes(hashlib.sha256(repr(shapes).encode()).digest()[:7])
        )
        if lowest != highest:
            raise ConfigError(f"the ranks' models have different parameters: {_USE_DTENSORS}")

    def _refuse_marked_shards(self) -> None:
        """Ranks may join before DDP has given them the same weights. So different values alone prove nothing yet."""
        marked = {name for name, weight in self._plain_weights().items() if _is_marked_as_shard(weight)}
        if self._ranks.min_max(bool(marked))[1]:
            self._refuse_as_shards(marked.intersection(self._differing(self._joined_with)))

    def _refuse_unmarked_shards(self, gradients: dict[str, Tensor]) -> None:
        """After the first update, whether it has moved the weights or not. `gradients` are samples of this rank's own."""
        weights, differing = self._plain_weights(), self._differing(self._sample(), _FIRST_DRIFT)
        self._refuse_as_shards(gradients.keys() & differing)
        if not self._replaced or self._part.is_sharded:
            return
        # Shards that the site has made equal can get equal gradients for ever. Replicas would get other batches.
        nothing = torch.zeros(_NUM_SAMPLES, dtype=torch.float64, device="cpu")
        own, rank = torch.stack([gradients.get(name, nothing) for name in weights]), self._ranks.rank
        # Under a `GradScaler`, the first gradients often overflow, at all ranks alike.
        if not self._differing(own.nan_to_num(nan=rank, posinf=rank, neginf=rank)):
            alike = {name for name in self._replaced if gradients.get(name, nothing).any()}
            self._refuse_as_shards(alike - replicated_by_ddp(weights))

    def _refuse_as_shards(self, names: set[str]) -> None:
        """Raise ConfigError if any rank has such `names`."""
        found = self._at_any_rank([name in names for name in self._plain_weights()])
        self._refuse(found, "the ranks hold different parts of {!r} as plain tensors")

    def _refuse(self, differing: list[str], why: str) -> None:
        """Raise ConfigError unless each rank may have its own values of all these weights."""
        weights, kinds = self._plain_weights(), nn.Embedding | nn.EmbeddingBag
        tables = {id(each.weight) for each in self._part.module.modules() if isinstance(each, kinds)}
        for name in differing:
            if name not in self._ignored:
                raise ConfigError(f"{why.format(name)}: {_USE_DTENSORS}")
            if name not in self._part.local and id(weights[name]) not in tables:
                raise ConfigError(
                    f"{why.format(name)}, which DDP ignores: {_KEEP_LOCAL}. Otherwise, {_USE_DTENSORS}"
                )

    def _warn_of_own_weights(self) -> None:
        """A sample would miss the few rows of a table that a rank trains."""
        if not (travelling := self._ignored - self._part.local):
            return
        weights = self._plain_weights().items()
        own = [
            int(checksums({name: weight.detach()})[1]) if name in travelling else 0
            for name, weight in weights
        ]
        pairs = zip(own, self._ranks.broadcast_object(own), strict=True)
        if differing := self._at_any_rank([one != other for one, other in pairs]):
            self._warn(
                f"each rank trains its own {differing[0]!r}, which DDP ignores, but other sites and the saved model only "
                f"get the values of one rank, and what other sites send goes to all ranks: {_KEEP_LOCAL}",
                topic="ignored by DDP",
            )

    def _differing(self, sample: Tensor, tolerance: float = 0.0) -> list[str]:
        """The weights in whose row of a `sample` some rank differs from rank 0, by more than this share of its size."""
        of_rank_zero = sample.clone()
        self._ranks.broadcast(of_rank_zero)
        return self._at_any_rank(
            ((sample - of_rank_zero).norm(dim=1) > tolerance * of_rank_zero.norm(dim=1)).tolist()
        )

    def _at_any_rank(self, flags: list[bool]) -> list[str]:
        """The plain weights whose flag is set at any rank."""
        counts = torch.tensor(flags, dtype=torch.int64, device="cpu")
        self._ranks.all_reduce(counts)
        return [name for name, count in zip(self._plain_weights(), counts.tolist(), strict=True) if count]

    def _sample(self) -> Tensor:
        """A row of numbers from each plain weight."""
        weights = self._plain_weights().values()
        rows = torch.zeros(len(weights), _NUM_SAMPLES, dtype=torch.float64, device="cpu")
        for row, weight in zip(rows, weights, strict=True):
            row.copy_(sample_of(weight))
        return rows

    def _have_moved_alike(self) -> bool:
        """Whether the ranks are known by now to move alike. Raises ConfigError if a weight that has moved differs."""
        own = self._sample()
        if not len(own):
            return True
        of_rank_zero = torch.stack([own, own if self._before is None else self._before])
        self._ranks.broadcast(of_rank_zero)
        now, before = of_rank_zero
        moved = (now - before).norm(dim=1)
        rounding = _FIRST_DRIFT if self._before is None else _ROUNDING
        is_apart = (own - now).norm(dim=1) > _MAX_DRIFT * moved + rounding * now.norm(dim=1)
        differing = self._at_any_rank((is_apart & self._has_left_start(own)).tolist())
        self._refuse(differing, "after an update, the ranks hold different values of {!r}")
        return bool(moved.any())

    def _has_left_start(self, sample: Tensor) -> Tensor:
        """For each weight, whether it has changed since `join`. A script may freeze or thaw weights meanwhile."""
        if sample.shape != self._joined_with.shape:
            return torch.ones(len(sample), dtype=torch.bool, device="cpu")
        return (sample != self._joined_with).any(dim=1)


class _FirstGradients:
    """Samples of the first gradients that these `weights` get at this rank, before the ranks share them."""

    def __init__(self, weights: dict[str, Tensor]) -> None:
        self._samples: dict[str, Tensor] = {}
        self._hooks = [
            weight.register_post_accumulate_grad_hook(functools.partial(self._note, name))  # type: ignore[no-untyped-call]
            for name, weight in weights.items()
        ]

    def _note(self, name: str, weight: Tensor) -> None:
        if name in self._samples or is_capturing():
            return
        if weight.grad is not None and not weight.grad.is_sparse:
            self._samples[name] = sample_of(weight.grad)

    def take(self) -> dict[str, Tensor]:
        """By name. No more are taken."""
        for hook in self._hooks:
            hook.remove()
        return self._samples


def sample_of(tensor: Tensor) -> Tensor:
    """A few of its numbers, on the host."""
    row = torch.zeros(_NUM_SAMPLES, dtype=torch.float64, device="cpu")
    places = sample_places(tensor.numel(), _NUM_SAMPLES).to(tensor.device)
    row[: len(places)] = tensor.detach().reshape(-1)[places].cpu()
    return row


def _is_marked_as_shard(weight: Tensor) -> bool:
    """Whether it has the attributes that Megatron and DeepSpeed give to split layers and to experts. They also do so if
    one rank holds the whole layer."""
    is_split = any(
        getattr(weight, name, False) is True for name in ("tensor_model_parallel", "model_parallel")
    )
    return is_split or getattr(weight, "allreduce", True) is False
