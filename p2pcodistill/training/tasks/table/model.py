"""The model of a table. It scales its inputs itself, so it works on the rows of any site, also as a teacher or when saved.

Axes of tensors: B rows, D columns of numbers, C columns of categories, K classes (1 for a number).
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from itertools import islice, pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.checkpoint.snapshot import column_mark
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.tasks.table.encoding import ROW_BITS, num_embeddings
from p2pcodistill.training.tasks.table.features import Features
from p2pcodistill.training.tasks.table.statistics import (
    Statistics,
    changes_since,
    differences,
    mean_and_deviation,
)

_MAX_DEVIATIONS = 10.0
"""A value that is farther from the mean counts as this far, so that a typing error does not decide a prediction alone."""
_MAX_MARKED_COLUMNS = 200
_MAX_WARNINGS = 5


class TableNetwork(nn.Module):
    """Called as `model(numbers_BD, codes_BC)`, with what `encoding.Encoder` makes; returns logits_BK, or the number.

    The weights of gaps and categories start at 0, so those that no site has trained on have no effect.
    """

    moments: Tensor
    """By which it scales: the site's own, until `pool_buffers` has those of the others."""
    own_moments: Tensor
    own_frequent: Tensor

    def __init__(self, features: Features, config: TableConfig, statistics: Statistics) -> None:
        super().__init__()
        self._features, self._config, self._is_regression = features, config, not config.classes
        self._compared: set[str] = set()
        widths = [*config.hidden_sizes, len(config.classes) or 1]
        num_numbers = len(features.numbers)
        self.numbers = nn.Linear(2 * num_numbers or 1, widths[0])  # without any numbers, its input is a 0
        nn.init.zeros_(self.numbers.weight[:, num_numbers:])
        self.categories = None
        if features.categories:
            self.categories = nn.Embedding(num_embeddings(features, config.num_buckets), widths[0])
            nn.init.zeros_(self.categories.weight)
        self.layers = nn.ModuleList(nn.Linear(*pair) for pair in pairwise(widths))
        self.register_buffer("moments", statistics.moments_3M.clone())
        self.register_buffer("own_moments", statistics.moments_3M.clone())
        self.register_buffer("own_frequent", statistics.frequent_CF.clone())
        for name in _marks(features, config):
            self.register_buffer(name, torch.empty(0, dtype=torch.uint8))

    def forward(self, numbers_BD: Tensor, codes_BC: Tensor) -> Tensor:
        """Always computes in float32: measurements have more digits than bfloat16."""
        with torch.autocast(numbers_BD.device.type, enabled=False):
            mean_M, deviation_M = mean_and_deviation(self.moments)
            num_numbers = numbers_BD.shape[1]
            factor_D = torch.where(deviation_M > 0, 1 / deviation_M, 0)[:num_numbers]
            scaled_BD = ((numbers_BD - mean_M[:num_numbers]) * factor_D).float().nan_to_num(0.0)
            inputs = torch.cat(
                [scaled_BD.clamp(-_MAX_DEVIATIONS, _MAX_DEVIATIONS), numbers_BD.isnan().float()], dim=1
            )
            outputs: Tensor = self.numbers(inputs if num_numbers else functional.pad(inputs, (0, 1)))
            if self.categories is not None:
                outputs = outputs + self.categories(embedding_rows(codes_BC).flatten(1)).sum(dim=1) / 2
            for layer in self.layers:
                outputs = layer(functional.relu(outputs))
            return (outputs * deviation_M[-1:] + mean_M[-1:]).float() if self._is_regression else outputs

    @torch.no_grad()
    def pool_buffers(self, members: Mapping[str, tuple[float, Mapping[str, Tensor]]]) -> list[str]:
        """From now on, scale as on the pooled data of all `members` of a global model, given the weight and the buffers of
        each. Returns warnings about columns that seem to mean something else at a new member, and raises DataError for
        one that clearly does."""
        own = Statistics(self.own_moments.cpu(), self.own_frequent.cpu())
        told = {
            name: (weight, Statistics(buffers["own_moments"], buffers["own_frequent"]))
            for name, (weight, buffers) in sorted(members.items())
            if {"own_moments", "own_frequent"} <= buffers.keys()  # they may be local
            and bool(buffers["own_moments"].isfinite().all())
        }
        warnings = [
            line
            for name, (_, theirs) in told.items()
            if name not in self._compared
            for line in [*differences(own, theirs, self._features, self._config, name)][:_MAX_WARNINGS]
        ]
        self._compared.update(told)
        if told:
            total, (_, first) = sum(weight for weight, _ in told.values()), next(iter(told.values()))
            # As differences, so that scales that all sites were given stay the same to the bit.
            parts = [weight / total * (each.moments_3M - first.moments_3M) for weight, each in told.values()]
            self.moments.copy_(first.moments_3M + torch.stack(parts).sum(dim=0))
        return warnings

    def changes_since(self, saved: Mapping[str, Tensor]) -> list[str]:
        """Warnings about columns that meant something else when the state of a model with the same columns was `saved`."""
        then, now = (
            Statistics(each["own_moments"].cpu(), each["own_frequent"].cpu())
            for each in (saved, self.state_dict())
        )
        return list(islice(changes_since(then, now, self._features), _MAX_WARNINGS))

    def needed_state(self) -> dict[str, Tensor]:
        """What predictions depend on."""
        return {**dict(self.named_parameters()), "moments": self.moments}


def embedding_rows(codes_BC: Tensor) -> Tensor:
    """The two rows of each category, as a last axis."""
    return torch.stack([codes_BC >> ROW_BITS, codes_BC & ((1 << ROW_BITS) - 1)], dim=-1).long()


def _marks(features: Features, config: TableConfig) -> list[str]:
    """Names of empty buffers. They are part of the model's schema, so a site that differs is refused, and told in what."""
    scales = sorted((simplified(name), scale) for name, scale in config.scales.items())
    label = simplified(config.label_column)  # which sites may call differently
    meanings = {
        "classes": [*map(simplified, config.classes)],
        "columns": [features.digest, [each for each in scales if each[0] != label], dict(scales).get(label)],
    }
    marks = [
        f"{kind}_{hashlib.sha256(json.dumps(what).encode()).hexdigest()[:16]}"
        for kind, what in meanings.items()
    ]
    if len(features.names) <= _MAX_MARKED_COLUMNS:
        marks += [
            column_mark(name, "categories" if name in features.categories else "numbers")
            for name in features.names
        ]
    return marks
