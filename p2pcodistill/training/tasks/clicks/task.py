"""The click-through task: a dense network like the paper's for Criteo's data (Anil et al. 2018, section 3.1).

Its inputs are the logarithms of the integers, and embeddings of the buckets into which the categories are hashed. The
network predicts one logit, which is returned as the second of two (the first is 0), so that losses and teachers see two
classes.

Axes of tensors: B examples of a batch, N of a data set, D dense features, K categories.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass, replace
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.errors import DataError
from p2pcodistill.metrics.auc import estimate_auc
from p2pcodistill.training.config.clicks import ClicksConfig
from p2pcodistill.training.data.examples import (
    HELD_OUT_SHARE,
    half_of,
    sample_examples,
    split_examples,
    spread_evenly,
)
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions
from p2pcodistill.training.tasks.clicks.files import (
    NUM_DENSE,
    Clicks,
    click_files,
    count_rows,
    read_clicks,
)
from p2pcodistill.training.tasks.clicks.generator import generate_clicks
from p2pcodistill.training.tasks.clicks.rows import NUM_CATEGORIES
from p2pcodistill.training.tasks.example_task import ExampleTask

_EVALUATION_BATCH_SIZE = 4096

Inputs: TypeAlias = tuple[Tensor, Tensor]
"""(dense_BD, buckets_BK), as in `files.Clicks`."""


class SmeLU(nn.Module):
    """A ReLU whose corner is rounded by a parabola between -1 and 1 (Shamir et al. 2020, arXiv 2010.09931)."""

    def forward(self, inputs: Tensor) -> Tensor:
        """`inputs` can have any shape."""
        return inputs.where(inputs >= 1, (inputs + 1).clamp(0, 2).square() / 4)


_ACTIVATIONS = {"relu": nn.ReLU, "gelu": nn.GELU, "smelu": SmeLU}


class ClickNetwork(nn.Module):
    """Dense features and embeddings of categories, hidden layers, one logit. By default, it has 248,449 parameters."""

    def __init__(self, config: ClicksConfig) -> None:
        super().__init__()
        self.embedding = nn.Embedding(NUM_CATEGORIES * config.num_buckets, config.embedding_size)
        # Small, so that a category has little effect until it has been learnt (as in DLRM, Naumov et al. 2019).
        nn.init.uniform_(self.embedding.weight, -(config.num_buckets**-0.5), config.num_buckets**-0.5)
        num_inputs = NUM_DENSE + NUM_CATEGORIES * config.embedding_size
        layers: list[nn.Module] = []
        for num_outputs in config.hidden_sizes:
            layers += [nn.Linear(num_inputs, num_outputs), _ACTIVATIONS[config.activation]()]
            num_inputs = num_outputs
        self.hidden = nn.Sequential(*layers)
        self.readout = nn.Linear(num_inputs, 1)

    def forward(self, dense_BD: Tensor, buckets_BK: Tensor) -> Tensor:
        """logits_B2 in float32: 0, and the log odds of a click."""
        features = torch.cat([dense_BD, self.embedding(buckets_BK).flatten(1)], dim=1)
        features = self.hidden(features)
        # In bfloat16, a probability would only have two digits, but churn shows in the third.
        with torch.autocast(features.device.type, enabled=False):
            logit_B1 = self.readout(features.float())
        return functional.pad(logit_B1, (1, 0))


@dataclass(frozen=True)
class SiteClicks:
    """What one site trains on, and what it is evaluated on."""

    train: Clicks
    held_out: Clicks
    shared: Clicks | None = None
    """Those that all sites know."""


def load_site_clicks(task: ClicksConfig) -> SiteClicks:
    """Load the examples of one site: those of its shards, and the held-out ones, which are the same for all sites.

    Raises DataError for files that are missing, unreadable or malformed, and for too few examples to split.
    """
    held_out_share = None if task.held_out else HELD_OUT_SHARE
    read = functools.partial(read_clicks, num_buckets=task.num_buckets, malformed_rows=task.malformed_rows)
    if task.data:
        files = click_files(task.data)
        parts = split_examples(task, np.arange(count_rows(files)), held_out_share=held_out_share)
        train, held_out = read(files, parts.train), read(files, parts.held_out)
        shared = read(files, parts.shared) if len(parts.shared) else None
    else:
        generated = generate_clicks(
            task.num_generated_examples, seed=task.generator_seed, num_buckets=task.num_buckets
        )
        parts = split_examples(task, np.arange(len(generated)), held_out_share=held_out_share)
        train, held_out, shared = map(generated.take, (parts.train, parts.held_out, parts.shared))
    if task.shared is not None and task.shared.data:
        files = click_files(task.shared.data)
        shared = read(files, np.arange(min(count_rows(files), task.shared.max_examples)))
    if task.held_out:
        files = click_files(task.held_out)
        held_out = read(files, sample_examples(count_rows(files), task.max_held_out_examples))
    if not len(held_out):  # all of the chosen rows were malformed, and skipped
        where = ", ".join(map(str, task.held_out or task.data))
        raise DataError(f"{where}: all rows to evaluate on are malformed: fix them, or list other files")
    if task.held_out_half:
        half = held_out.take(half_of(len(held_out), task.held_out_half))
        held_out = replace(half, num_skipped=held_out.num_skipped, num_padded=held_out.num_padded)
    return SiteClicks(train, held_out, shared)


class ClicksTask(ExampleTask[ClicksConfig]):
    """What the reference loop trains: implements `tasks.base.Task`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read or generate the site's examples. Raises DataError if there are too few."""
        super().__init__(spec, rank=rank, num_ranks=num_ranks, device=device)
        clicks = load_site_clicks(self._config)
        self._train_on(len(clicks.train))
        self._train, self._held_out, self.num_held_out = clicks.train, clicks.held_out, len(clicks.held_out)
        self.class_counts = np.bincount(clicks.train.labels_N, minlength=2).tolist()
        self.shared: Shared | None = None
        if spec.task.shared is not None and spec.task.exchanges_predictions:
            assert clicks.shared is not None, "they have been read"
            buckets_NK = clicks.shared.buckets_NK
            self.shared = Shared(
                (torch.from_numpy(clicks.shared.dense_ND), torch.from_numpy(buckets_NK)),
                batch_size=spec.task.shared.batch_size,
                # Logarithms may differ in their last bits between processors.
                made_from=[buckets_K.astype("<i4").tobytes() for buckets_K in buckets_NK],
            )
        parts = (clicks.train, clicks.held_out)
        counts = {
            "num_skipped_rows": sum(part.num_skipped for part in parts),
            "num_padded_rows": sum(part.num_padded for part in parts),
        }
        self._row_counts = {name: float(count) for name, count in counts.items() if count}

    def make_model(self, config: ClicksConfig | None = None) -> nn.Module:
        """A new model on the task's device, initialised from torch's random state; see `tasks.base.Task`."""
        return ClickNetwork(config or self._config).to(self._device)

    def read_batch(self, indices_B: Tensor) -> tuple[Inputs, Tensor]:
        """((dense_BD, buckets_BK), labels_B) of these training examples, on the task's device."""
        return self._batch_of(self._train.take(indices_B.numpy()))

    def read_held_out(self, indices_B: Tensor) -> tuple[Inputs, Tensor]:
        """See `tasks.offers.Offers`."""
        return self._batch_of(self._held_out.take(indices_B.numpy()))

    def _batch_of(self, chosen: Clicks) -> tuple[Inputs, Tensor]:
        dense_BD, buckets_BK, labels_B = (
            to_device(torch.from_numpy(part), self._device)
            for part in (chosen.dense_ND, chosen.buckets_NK, chosen.labels_N)
        )
        return (dense_BD, buckets_BK), labels_B.long()

    def loss(self, logits_B2: Tensor, labels_B: Tensor) -> Tensor:
        """The log loss: mean nats per example, a float32 scalar."""
        return functional.cross_entropy(logits_B2.float(), labels_B)

    def evaluate(self, model: nn.Module) -> Evaluation:
        """The log loss on all held-out examples, with these metrics:

        - `log_loss`;
        - `auc`, the probability that a click gets a higher prediction than an example without one;
        - `excess_log_loss`, if the true probabilities are known: the expected log loss under them, minus their entropy. It
          is 0 for a perfect model, and free of the noise in sampled labels;
        - `num_skipped_rows` and `num_padded_rows`, if the site's data has any.
        """
        log_probabilities_N2 = self._log_probabilities(model, self._held_out)
        labels_N = self._held_out.labels_N
        loss = functional.nll_loss(log_probabilities_N2, torch.from_numpy(labels_N).long()).item()
        if not math.isfinite(loss):
            return Evaluation(loss, self._row_counts)
        metrics = self._row_counts | {"log_loss": loss}
        if auc := estimate_auc([(log_probabilities_N2[:, 1].numpy(), labels_N == 1)]):
            metrics["auc"] = auc.value
        if self._held_out.truth_N is not None:
            click_N = torch.from_numpy(self._held_out.truth_N)
            truth_N2 = torch.stack([1 - click_N, click_N], dim=1)
            excess = functional.kl_div(log_probabilities_N2, truth_N2, reduction="batchmean")
            metrics["excess_log_loss"] = excess.item()
        return Evaluation(loss, metrics)

    def predict(self, model: nn.Module) -> Predictions:
        """The predictions of `model` on at most `MAX_PREDICTIONS` held-out examples, evenly spread over all of them."""
        chosen = self._held_out.take(spread_evenly(MAX_PREDICTIONS, len(self._held_out)).numpy())
        probabilities_N2 = self._log_probabilities(model, chosen).exp().float()
        return Predictions(probabilities_N2, torch.from_numpy(chosen.labels_N).long())

    @torch.no_grad()
    def _log_probabilities(self, model: nn.Module, clicks: Clicks) -> Tensor:
        """The log probabilities of both classes for these examples: float64 on the CPU, N x 2."""
        batches = torch.split(torch.arange(len(clicks), device="cpu"), _EVALUATION_BATCH_SIZE)
        logits = (model(*self._batch_of(clicks.take(indices_B.numpy()))[0]) for indices_B in batches)
        return torch.cat([logits_B2.double().log_softmax(dim=1).cpu() for logits_B2 in logits])


make_task = ClicksTask
make_model = ClickNetwork
