"""A classifier's last layer from three sums, before the first step. It is the same however the rows are dealt to the sites.

1. The rows of each class. A class with fewer than `sums.min_rows` of them in all is left out of what follows.
2. The `Moments` of that layer's inputs, from which follows a linear discriminant (as in Fed3R; Fani et al. 2024).
3. Its loss at each temperature of a grid, on rows that are left out one at a time. The best temperature is taken.

Axes of tensors: N rows, B those of a batch, T tokens, D features, K classes.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.checkpoint.shards import whole
from p2pcodistill.config.sums import SumsConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.sums.asking import UNTIL_OVERDUE
from p2pcodistill.sums.discriminant import Moments, OneOfClasses, SeveralLabels
from p2pcodistill.sums.summing import Steps, Sums, attendance_of
from p2pcodistill.teachers.copying import in_eval_mode

MAX_FEATURES = 4096
MAX_KEPT_NUMBERS = 1 << 24
"""Of the features and targets that a rank keeps to choose the temperature. With more, it keeps an even sample."""
_LOSS_BATCH_SIZE = 1024
_LOSS_TOLERANCE = 1e-4

Batch: TypeAlias = tuple[Callable[[], Tensor], Tensor]
"""A function that runs the model on some rows and returns their logits_BK, and the labels of these rows."""


@dataclass(frozen=True, slots=True)
class Rows:
    """This rank's share of a site's training rows. `labels_N` has the class of each, or with several labels a row of K zeros
    and ones. `batches` yields them all, in any order."""

    labels_N: Tensor
    batches: Callable[[], Iterable[Batch]]


@dataclass(frozen=True, slots=True)
class Head:
    """What has come of it: the `members` whose `num_rows` went into the layer, and the classes that are too rare for that.
    Without members, the layer is as it was. The `digest` is that of the totals; see `SumResult` for the other fields."""

    members: tuple[str, ...] = ()
    num_rows: int = 0
    rare_classes: tuple[int, ...] = ()
    digest: str = ""
    present: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    has_changed: bool = False
    has_other_moments: bool = False
    """Whether the site's embeddings are not those that it has added. On another machine, their last bits may differ."""

    @property
    def in_words(self) -> str:
        """For the user."""
        if not self.members:
            return (
                "the head starts at random, since too few members may add to its sums, or too few classes have "
                "sums.min_rows rows"
            )
        num_members, num_rare = len(self.members), len(self.rare_classes)
        rare = f"; {num_rare} class{'es have' if num_rare > 1 else ' has'} too few rows for that" * bool(
            num_rare
        )
        sites = f"{num_members} site{'s' * (num_members > 1)}"
        return f"the head is computed from sums over {self.num_rows} rows of {sites}{rare}"


class LastLayer:
    """The linear layer of `model` whose outputs `probe` returns. Raises ConfigError if there is none that is trained."""

    def __init__(self, model: nn.Module, probe: Callable[[], Tensor]) -> None:
        calls: deque[Any] = deque(maxlen=8)  # all outputs might not fit into memory
        layers = [module for module in model.modules() if isinstance(module, nn.Linear | nn.Dropout)]
        hooks = [each.register_forward_hook(lambda *call: calls.append(call)) for each in layers]
        try:
            with torch.no_grad(), in_eval_mode(model):
                logits_BK = probe()
        finally:
            for hook in hooks:
                hook.remove()
        found = [
            call
            for call in calls
            if isinstance(call[0], nn.Linear) and _places(call[2], logits_BK) is not None
        ]
        linear, (features,), _ = found[-1] if found else (None, (None,), None)
        if not isinstance(linear, nn.Linear) or not linear.weight.requires_grad:
            raise ConfigError(
                "a head from sums needs a model whose logits come from one linear layer that is trained: choose another "
                "model, or remove [sums]"
            )
        if linear.in_features > MAX_FEATURES:
            raise ConfigError(
                f"a head from sums can have {MAX_FEATURES} inputs, and this model's has {linear.in_features}: choose a "
                "smaller model, or remove [sums]"
            )
        self.model, self.linear = model, linear
        self._dropouts = [it for it, _, output in calls if isinstance(it, nn.Dropout) and output is features]

    def remove_dropout(self) -> None:
        """Switch off dropout on the layer's inputs: it drowns directions of little variance that a discriminant uses."""
        for dropout in self._dropouts:
            dropout.p = 0.0

    def inputs(self, run: Callable[[], Tensor]) -> Tensor:
        """The features_BD from which the logits of `run` come, as float64 on the CPU."""
        seen: list[Any] = []
        hook = self.linear.register_forward_hook(lambda _, inputs, output: seen.append((inputs[0], output)))
        try:
            with torch.no_grad(), in_eval_mode(self.model):
                logits_BK = run()
        finally:
            hook.remove()
        features, output = seen[-1]
        places_B = _places(output, logits_BK)
        if places_B is None:
            raise ConfigError(
                "the model's outputs for this site's rows are not finite: check these, and the model"
            )
        rows_B = torch.arange(len(places_B), device=places_B.device)
        features_BD: Tensor = features.reshape(len(rows_B), -1, features.shape[-1])[rows_B, places_B]
        return features_BD.to("cpu", torch.float64)

    @torch.no_grad()
    def write(self, weight_KD: Tensor, bias_K: Tensor) -> None:
        """Replace its weights."""
        self.linear.weight.copy_(weight_KD)
        if self.linear.bias is not None:
            self.linear.bias.copy_(bias_K)


def _places(output: Tensor, logits_BK: Tensor) -> Tensor | None:
    """For each row, the position at which a layer's `output` has its logits; None if there is none. A causal model runs its
    head on all tokens, and then takes the last one."""
    if logits_BK.ndim != 2 or (len(output), output.shape[-1]) != logits_BK.shape:
        return None
    output_BTK = whole(output).reshape(len(output), -1, output.shape[-1])
    is_same_BT = (output_BTK.float() == logits_BK.float()[:, None]).all(2)
    return is_same_BT.byte().argmax(1) if is_same_BT.any(1).all() else None


def fit_head(
    sums: Sums, layer: LastLayer, rows: Rows, *, is_lasting: bool = True, balances_classes: bool = False
) -> Steps[Head]:
    """On every rank of every member: give `layer` the weights that follow from the `rows` of all.

    With `is_lasting`, later stages of the run get the same weights. With `balances_classes`, it predicts as if all classes
    were equally frequent. Raises ConfigError, for example if members have other models.
    """
    num_classes, num_features = layer.linear.out_features, layer.linear.in_features
    has_several = rows.labels_N.ndim == 2
    options: dict[str, Any] = {"number": 0, "adds_ranks": True, "is_lasting": is_lasting}
    labels_N = rows.labels_N.cpu().long()
    own_K = labels_N.sum(0) if has_several else labels_N.bincount(minlength=num_classes)
    site_K = torch.cat([own_K, own_K.new_tensor([len(labels_N)])])
    sums.ranks.add_up(site_K)
    counted = yield from sums.add(
        "head: counts", site_K, num_rows=int(site_K[-1]), **options | {"adds_ranks": False}
    )
    counts_K, count = counted.tensor[:-1].double(), float(counted.tensor[-1])
    min_rows = (sums.config or SumsConfig()).min_rows
    # The rows without a label would be given away, too.
    is_summed_K = (counts_K.minimum(count - counts_K) if has_several else counts_K) >= min_rows
    if not is_summed_K.any():
        return Head()

    moments, sample = Moments.zeros(num_classes, num_features), []
    stride = 1 + len(labels_N) * (num_features + num_classes) // MAX_KEPT_NUMBERS
    num_seen = 0
    for features_BD, targets_BK in _read(layer, rows, is_summed_K) if counted.has_own_part else ():
        moments.add(features_BD, targets_BK)
        kept = slice(-num_seen % stride, None, stride)
        sample.append((features_BD[kept].float(), targets_BK[kept].bool()))
        num_seen += len(features_BD)
        if sums.hears_stop():
            break
    yield from sums.pause_if_stopped()
    options["num_rows"] = int(site_K[-1] if has_several else site_K[:-1][is_summed_K].sum())
    summed = yield from sums.add("head: moments", moments.packed().float(), among=counted.members, **options)
    moments = moments.unpacked(summed.tensor)
    if (moments.counts_K > 0).sum() < (1 if has_several else 2):
        return Head()

    fit: OneOfClasses | SeveralLabels
    if has_several:
        fit = SeveralLabels(moments, ((counts_K + 0.5) / (count - counts_K + 0.5)).log())
    else:
        priors_K = torch.ones_like(counts_K) if balances_classes else counts_K + 0.5
        fit = OneOfClasses(moments, (priors_K / priors_K.sum()).log())
    losses_G = counts_K.new_zeros(len(fit.grid))
    if sample:
        features_ND, targets_NK = (
            torch.split(torch.cat(parts), _LOSS_BATCH_SIZE) for parts in zip(*sample, strict=True)
        )
        for features_BD, targets_BK in zip(features_ND, targets_NK, strict=True):
            losses_G += stride * fit.losses(features_BD.double(), targets_BK.double())
    lost = yield from sums.add("head: losses", losses_G.float(), among=summed.members, **options)
    # If the classes lie far apart, ever more confidence gains next to nothing, and rounding would decide.
    is_best_G = lost.tensor <= lost.tensor.min() + _LOSS_TOLERANCE * float(moments.count)
    weights = fit.layer(int(is_best_G.byte().argmax()), has_bias=layer.linear.bias is not None)
    weight_KD, bias_K = (tensor.float().contiguous() for tensor in weights)
    for tensor in (weight_KD, bias_K):  # machines may differ in the last bits
        sums.ranks.repeat(tensor)
    layer.write(weight_KD, bias_K)
    totals = [counted, summed, lost]
    digest = hashlib.sha256(b"".join(total.tensor.numpy().tobytes() for total in totals)).hexdigest()[:16]
    if (
        not is_lasting
    ):  # no steps follow that would show a member with other totals; nothing is added to this one
        name = f"head: confirmed {digest}"
        totals += [(yield from sums.add(name, torch.zeros(1), num_rows=0, number=0, patience=UNTIL_OVERDUE))]
    return Head(
        summed.members,
        round(float(moments.count)),
        tuple((moments.counts_K == 0).nonzero()[:, 0].tolist()),
        digest,
        *attendance_of(*totals),
        has_changed=counted.has_changed,
        has_other_moments=summed.has_changed,
    )


def _read(layer: LastLayer, rows: Rows, is_summed_K: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """(features_BD, targets_BK), without rare classes."""
    for run, labels_B in rows.batches():
        features_BD, labels_B = layer.inputs(run), labels_B.cpu()
        if labels_B.ndim == 2:
            yield features_BD, labels_B.double() * is_summed_K
        else:
            is_kept_B = is_summed_K[labels_B]
            yield features_BD[is_kept_B], functional.one_hot(labels_B[is_kept_B], len(is_summed_K)).double()
