"""A classifier's last layer from masked sums, before the first step.

1. The members agree on the largest `sums.min_rows`, and on the rows that may be summed (`head_thresholds.py`).
2. They sum the `Moments` of that layer's inputs, from which follows a linear discriminant (as in Fed3R; Fani et al. 2024).
   With too few rows, they only sum the means of the classes and the variances.
3. With enough rows and with validation rows, they fit a logistic regression by summed gradients (`logistic.py`).
4. A last sum gives the discriminant its temperature, and says which of the two is better.

Axes of tensors: N rows, B those of a batch, D features, K classes, G settings of the discriminant's grid.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import itertools
import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums import head_thresholds as thresholds
from p2pcodistill.federated.sums.asking import FOR_ALL, UNTIL_ENOUGH, UNTIL_OVERDUE
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.discriminant import Moments, OneOfClasses, SeveralLabels
from p2pcodistill.federated.sums.last_layer import LastLayer
from p2pcodistill.federated.sums.logistic import Embedded, Layer, LogisticFit
from p2pcodistill.federated.sums.summing import Steps, SumResult, Sums, attendance_of

_LOSS_TOLERANCE = 1e-4


@dataclass(frozen=True, slots=True)
class HeadExamples:
    """A site's rows, the same on all its ranks."""

    labels_N: Tensor
    """The class of each, or with several labels a row of K zeros and ones."""
    logits_of: Callable[[Tensor], Tensor]
    """Runs the model on the rows with these indices, and returns their logits_BK."""
    batch_size: int
    groups: Sequence[int] = ()
    """The key of each row's person; empty if each row is one."""
    order_N: Tensor | None = None
    """The indices in the order in which they are best read."""


class Method(enum.Enum):
    """How a head is computed. The values are for the user."""

    MEANS = "the means of the classes"
    DISCRIMINANT = "a linear discriminant"
    LOGISTIC = "a logistic regression"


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
    method: Method = Method.DISCRIMINANT
    num_needed: int = 0
    """The rows that the other members of each member need for more than `Method.MEANS`."""
    num_left_out: int = 0
    """This site's rows that a threshold keeps out of the sums."""

    @property
    def fitted_to(self) -> tuple[str, ...]:
        """The members to whose rows the layer has been fitted. The means of the classes are too rough to count as a fit."""
        return () if self.method is Method.MEANS else self.members

    def why_lacking(self, member: str) -> str:
        """Why the head has no rows of `member`, which is present or absent; empty if it has some."""
        if member in self.members:
            return ""
        if member in self.absent:
            return "it did not come in time"
        return "it came when the sums had begun, or its sums.min_rows or sums.min_members let it add nothing"

    @property
    def in_words(self) -> str:
        """For the user."""
        if not self.members:
            return (
                "the head starts at random, since too few members may add to its sums, or too few classes have "
                "sums.min_rows rows"
            )
        sites = "1 site" if len(self.members) == 1 else f"{len(self.members)} sites"
        told = [
            f"the head is computed from sums over {self.num_rows} rows of {sites}, as {self.method.value}"
        ]
        if self.method is Method.MEANS:
            told.append(
                f"a better one would give texts away, unless each site's partners have {self.num_needed} different rows"
            )
        if self.rare_classes:
            told.append(f"{len(self.rare_classes)} class(es) have too few rows for that")
        if self.num_left_out:
            told.append(
                f"{self.num_left_out} row(s) of this site are left out, as too few others have their labels"
            )
        return "; ".join(told)


def fit_head(
    sums: Sums,
    layer: LastLayer,
    rows: HeadExamples,
    validation: HeadExamples | None = None,
    *,
    is_lasting: bool = True,
    balances_classes: bool = False,
    pooling: str = "",
    may_add: bool = True,
    before_adding: Callable[[bool], None] | None = None,
) -> Steps[Head]:
    """On every rank of every member: give `layer` the weights that follow from the `rows` of all.

    Args:
        sums: The site's side of the sums.
        layer: The model's last layer.
        rows: The site's training rows.
        validation: Its validation rows. If no member has any, the head is a discriminant.
        is_lasting: Whether later stages of the run get the same weights.
        balances_classes: Whether the head predicts as if all classes were equally frequent.
        pooling: How the layer's inputs are made, if not in the model's own way. All members need the same.
        may_add: False if the site only takes the head of the others.
        before_adding: Is called before the site's features go into a sum with others, with whether their products do.

    Raises:
        ConfigError: For example, if members have other models.
    """
    fit = _HeadFit(sums, layer, rows, is_lasting, balances_classes, pooling, may_add, before_adding)
    return fit.run(validation)


@dataclass(frozen=True, slots=True)
class _Read:
    """A site's rows after the model has run: this rank's share of them, and of all ranks' rows the labels and people."""

    own_N: Tensor
    features_ND: Tensor
    labels_N: Tensor
    people_N: Tensor

    def kept(self, is_kept_N: Tensor) -> Embedded:
        is_own_kept_N = is_kept_N[self.own_N]
        features_ND = self.features_ND if is_own_kept_N.all() else self.features_ND[is_own_kept_N]
        return Embedded(features_ND, self.labels_N[self.own_N[is_own_kept_N]])


class _MemberLeftError(Exception):
    """A member for which the thresholds were checked has retired, or may no longer add."""


@dataclass(slots=True)
class _HeadFit:
    """One rank's way through the sums of `fit_head`, whose arguments it has."""

    _sums: Sums
    _layer: LastLayer
    _rows: HeadExamples
    _is_lasting: bool
    _balances_classes: bool
    _pooling: str
    _may_add: bool
    _before_adding: Callable[[bool], None] | None
    _members: tuple[str, ...] = ()
    _generation: int = 0
    _totals: list[SumResult] = field(default_factory=list)

    @property
    def _num_classes(self) -> int:
        return self._layer.linear.out_features

    @property
    def _num_features(self) -> int:
        return self._layer.linear.in_features

    @property
    def _has_several(self) -> bool:
        return self._rows.labels_N.ndim == 2

    def run(self, validation: HeadExamples | None) -> Steps[Head]:
        if (stored := (yield from self._stored_head())) is not None:
            return stored
        training = yield from self._read(self._rows)
        held_out = yield from self._read(
            validation or replace(self._rows, labels_N=self._rows.labels_N[:0], groups=(), order_N=None)
        )
        while True:
            try:
                return (yield from self._fit(training, held_out))
            except _MemberLeftError:  # before any total of features
                self._generation += 1

    def _read(self, rows: HeadExamples) -> Steps[_Read]:
        num_rows = len(rows.labels_N)
        order_N = torch.arange(num_rows, device="cpu") if rows.order_N is None else rows.order_N
        own_N = order_N[self._sums.ranks.rank :: self._sums.ranks.world_size]
        features_ND = torch.zeros(len(own_N), self._num_features, dtype=torch.float32, device="cpu")
        for start in range(0, len(own_N), rows.batch_size):
            batch = slice(start, start + rows.batch_size)
            features_ND[batch] = self._layer.inputs(functools.partial(rows.logits_of, own_N[batch]))
            if self._sums.has_stop_request():
                break
        yield from self._sums.pause_if_stopped()
        return _Read(
            own_N, features_ND, rows.labels_N.cpu().long(), thresholds.people_of(rows.groups, num_rows)
        )

    def _fit(self, training: _Read, held_out: _Read) -> Steps[Head]:
        self._totals.clear()
        min_rows, rows_per_feature = yield from self._agree_on_thresholds()
        if not self._members:
            return Head()
        is_kept_N = yield from self._choose_rows(training, min_rows)
        validates = len(torch.unique(held_out.people_N)) >= min_rows
        rows, validation = (
            training.kept(is_kept_N),
            held_out.kept(torch.full_like(held_out.people_N, validates).bool()),
        )
        num_different = self._count_different(training, is_kept_N)
        counted = yield from self._add_for_all("rows", torch.tensor([num_different, validates], device="cpu"))
        num_rows, num_validating = counted.tensor.tolist()
        num_needed = max(min_rows, rows_per_feature * self._num_features)
        objects = len(self._members) > 1 and num_rows - num_different < num_needed
        objections = yield from self._add_for_all("objections", torch.tensor([int(objects)], device="cpu"))

        moments = Moments.zeros(
            self._num_classes, self._num_features, has_products=not objections.tensor.any()
        )
        for chunk in rows.chunks(self._num_classes):
            moments.add(*chunk)
        if self._before_adding is not None and counted.has_own_part and len(self._members) > 1:
            self._before_adding(moments.has_products)
        name = "moments" if moments.has_products else "means"
        summed = yield from self._add_for_all(name, moments.packed().float(), adds_ranks=True)
        moments = moments.unpacked(summed.tensor)
        if (moments.counts_K > 0).sum() < (1 if self._has_several else 2):
            return Head()

        offsets_K, logistic = self._offsets(moments.counts_K, float(moments.count)), None
        if moments.has_products and num_validating:
            logistic = yield from LogisticFit(
                moments, offsets_K, rows, validation, self._gradient_adder()
            ).run()
        method = yield from self._write_better(moments, offsets_K, logistic, rows, validation)
        head = yield from self._conclude(moments, summed)
        num_left_out = int((~is_kept_N).sum()) if summed.has_own_part else 0
        return replace(
            head,
            has_changed=counted.has_changed,
            method=method,
            num_needed=num_needed,
            num_left_out=num_left_out,
        )

    def _agree_on_thresholds(self) -> Steps[list[int]]:
        """Find the members that add, and return the largest `min_rows` and `min_rows_per_feature` among them."""
        config = self._sums.config or SumsConfig()
        own = config.min_rows, config.min_rows_per_feature
        places = torch.tensor([thresholds.place_of_threshold(each) for each in own], device="cpu")
        pooling_1 = places.new_tensor([zlib.crc32(self._pooling.encode())])
        part = torch.cat([functional.one_hot(places, len(thresholds.THRESHOLDS)).flatten(), pooling_1])
        total = yield from self._add("thresholds", part, among=None)
        self._members = total.members
        if total.tensor[-1] != len(total.members) * part[-1]:
            raise ConfigError(
                "the members pool the tokens of a text in different ways: give all the same task.pooling, in a new run"
            )
        # A member that adds nothing has no say, and has to take the same way through the sums as the others.
        return [
            max(itertools.compress(thresholds.THRESHOLDS, marks), default=0)
            for marks in total.tensor[:-1].view(len(own), -1).tolist()
        ]

    def _choose_rows(self, training: _Read, min_rows: int) -> Steps[Tensor]:
        """Whether each row of the site may be summed. No count of a class is."""
        labels_N, people_N = training.labels_N, training.people_N
        if self._has_several:
            choose = (
                thresholds.rows_in_a_crowd if len(self._members) > 1 else thresholds.rows_of_common_labels
            )
            return choose(labels_N, people_N, min_rows)
        people_K = thresholds.people_by_class(labels_N, people_N, self._num_classes)
        sizes = yield from self._add_for_all("classes", thresholds.sizes_of_cells(people_K, min_rows))
        return thresholds.summed_classes(people_K, sizes.tensor, min_rows)[labels_N]

    def _count_different(self, training: _Read, is_kept_N: Tensor) -> int:
        """The site's people among the kept rows, or their different embeddings if those are fewer."""
        keys_N = torch.zeros_like(training.people_N)
        keys_N[training.own_N] = thresholds.keys_of_features(training.features_ND)
        self._sums.ranks.all_reduce(keys_N)
        return min(len(torch.unique(each_N[is_kept_N])) for each_N in (keys_N, training.people_N))

    def _offsets(self, counts_K: Tensor, count: float) -> Tensor:
        """What the frequencies of the classes add to the logits."""
        if self._has_several:
            return ((counts_K + 0.5) / (count - counts_K + 0.5)).log()
        return (counts_K + 0.5).log().log_softmax(0)

    def _gradient_adder(self) -> Callable[[Tensor], Steps[Tensor | None]]:
        """If a member leaves, the fit ends where it is. A second total of features would show that member's part."""
        numbers = itertools.count()

        def add(part: Tensor) -> Steps[Tensor | None]:
            try:
                total = yield from self._add_for_all(
                    "gradient", part.float(), adds_ranks=True, number=next(numbers)
                )
            except _MemberLeftError:
                return None
            return total.tensor

        return add

    def _write_better(
        self,
        moments: Moments,
        offsets_K: Tensor,
        logistic: Layer | None,
        rows: Embedded,
        validation: Embedded,
    ) -> Steps[Method]:
        """Write the discriminant, with the temperature that suits training rows which are left out one at a time; or the
        `logistic` regression, if its validation loss is lower."""
        fit = self._discriminant(moments, offsets_K)
        has_bias, num_settings = self._layer.has_bias, len(fit.grid)
        losses_G = sum(
            (fit.losses(*chunk) for chunk in rows.chunks(self._num_classes)),
            offsets_K.new_zeros(num_settings),
        )
        if logistic is not None:
            layers = [fit.layer(setting, has_bias=has_bias) for setting in range(num_settings)]
            layers.append(logistic if has_bias else fit.whitened.without_bias(*logistic))
            losses_G = torch.cat([losses_G, validation.losses(layers)])
        total = yield from self._add("losses", losses_G.float(), among=self._members, adds_ranks=True)
        setting = _best_setting(total.tensor[:num_settings], moments) if total.members else fit.plain_setting
        if logistic is not None and total.tensor[-1] <= total.tensor[num_settings + setting]:
            method, layer = Method.LOGISTIC, logistic
        else:
            method = Method.DISCRIMINANT if moments.has_products else Method.MEANS
            layer = fit.layer(setting, has_bias=True)
        self._write(fit, layer, offsets_K)
        return method

    def _discriminant(self, moments: Moments, offsets_K: Tensor) -> OneOfClasses | SeveralLabels:
        return SeveralLabels(moments, offsets_K) if self._has_several else OneOfClasses(moments, offsets_K)

    def _write(self, fit: OneOfClasses | SeveralLabels, layer: Layer, offsets_K: Tensor) -> None:
        weight_KD, bias_K = layer
        if self._balances_classes:
            bias_K = bias_K - offsets_K - math.log(self._num_classes)
        if not self._layer.has_bias:
            weight_KD, bias_K = fit.whitened.without_bias(weight_KD, bias_K)
        weight_KD, bias_K = weight_KD.float().contiguous(), bias_K.float().contiguous()
        for tensor in (weight_KD, bias_K):  # machines may differ in the last bits
            self._sums.ranks.broadcast(tensor)
        self._layer.write(weight_KD, bias_K)

    def _conclude(self, moments: Moments, summed: SumResult) -> Steps[Head]:
        totals = self._totals
        digest = hashlib.sha256(b"".join(total.tensor.numpy().tobytes() for total in totals)).hexdigest()[:16]
        if not self._is_lasting:
            # No steps follow that would show a member with other totals. Nothing is added to this sum.
            confirmed = self._sums.add(
                f"head: confirmed {digest}", torch.zeros(1), num_rows=0, number=0, patience=UNTIL_OVERDUE
            )
            totals = [*totals, (yield from confirmed)]
        return Head(
            summed.members,
            round(float(moments.count)),
            tuple((moments.counts_K == 0).nonzero()[:, 0].tolist()),
            digest,
            *attendance_of(*totals),
            has_other_moments=summed.has_changed,
        )

    def _stored_head(self) -> Steps[Head | None]:
        """The head of a run that 0.2.0 has begun, from its three totals; None for other runs. Nothing is added.

        The first of these sums also brings the members together, before they read their rows.
        """
        counts = torch.zeros(self._num_classes + 1, dtype=torch.int64, device="cpu")
        counted = yield from self._add("counts", counts, among=None, adds=False)
        if not (counted.members and counted.tensor.any()):
            return None
        if self._pooling:
            raise ConfigError(
                'this run began with release 0.2.0, which pools in another way: set task.pooling = "model" at this site, '
                "and remove its run folder"
            )
        moments = Moments.zeros(self._num_classes, self._num_features)
        summed = yield from self._add("moments", moments.packed().float(), among=counted.members, adds=False)
        moments = moments.unpacked(summed.tensor)
        if (moments.counts_K > 0).sum() < (1 if self._has_several else 2):
            self._generation = 1
            return None
        offsets_K = self._offsets(counted.tensor[:-1].double(), float(counted.tensor[-1]))
        fit = self._discriminant(moments, offsets_K)
        lost = yield from self._add(
            "losses", torch.zeros(len(fit.grid), device="cpu"), among=summed.members, adds=False
        )
        setting = _best_setting(lost.tensor, moments) if lost.members else fit.plain_setting
        self._write(fit, fit.layer(setting, has_bias=True), offsets_K)
        return (yield from self._conclude(moments, summed))

    def _add_for_all(
        self, name: str, part: Tensor, *, adds_ranks: bool = False, number: int | None = None
    ) -> Steps[SumResult]:
        """A sum of exactly the members for which the thresholds hold. Raises _MemberLeftError."""
        total = yield from self._add(
            name, part, among=self._members, adds_ranks=adds_ranks, number=number, patience=FOR_ALL
        )
        if total.members != self._members:
            raise _MemberLeftError
        return total

    def _add(
        self,
        name: str,
        part: Tensor,
        *,
        among: Sequence[str] | None,
        adds: bool = True,
        adds_ranks: bool = False,
        number: int | None = None,
        patience: str = UNTIL_ENOUGH,
    ) -> Steps[SumResult]:
        num_people = len(set(self._rows.groups)) or len(self._rows.labels_N)
        total = yield from self._sums.add(
            f"head: {name}",
            part,
            num_rows=num_people if adds and self._may_add else 0,
            among=among,
            number=self._generation if number is None else number,
            adds_ranks=adds_ranks,
            is_lasting=self._is_lasting,
            patience=patience,
        )
        self._totals.append(total)
        return total


def _best_setting(losses_G: Tensor, moments: Moments) -> int:
    """If the classes lie far apart, ever more confidence gains next to nothing, and rounding would decide."""
    return int((losses_G <= losses_G.min() + _LOSS_TOLERANCE * float(moments.count)).byte().argmax())
