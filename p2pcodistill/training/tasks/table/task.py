"""The table task: predicts a class or a number from the other columns of a row.

Axes of tensors: B rows of a batch, N held-out ones, D columns of numbers, C columns of categories, K classes (1 for a
number).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.errors import ConfigError
from p2pcodistill.metrics.auc import estimate_auc
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.metrics.scores import few_rows_caveat
from p2pcodistill.training.config.length import steps_in_words
from p2pcodistill.training.config.sums import is_exact
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.examples import spread_evenly
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions
from p2pcodistill.training.tasks.example_task import ExampleTask
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.encoding import Encoder, Rows
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.features import find_features
from p2pcodistill.training.tasks.table.model import TableNetwork
from p2pcodistill.training.tasks.table.saved import load_table_network, read_features, save_table_model
from p2pcodistill.training.tasks.table.statistics import measure

_EVALUATION_BATCH_SIZE = 4096
_MAX_DOUBTED_ROWS, _RARE_SHARE, _MAX_EXCESS = 200_000, 0.15, 1.3


class TableTask(ExampleTask[TableConfig]):
    """What the reference loop trains: implements `tasks.base.Task`.

    A number is learnt in units of its standard deviation in the held-out rows (or in `scales`), whatever its own unit is.
    """

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's rows. Raises DataError, which says what to change."""
        super().__init__(spec, rank=rank, num_ranks=num_ranks, device=device)
        config, self._has_others = self._config, spec.global_model is not None
        self._features = find_features(config)
        self._is_exact = is_exact(config, spec.sums) and spec.privacy is None
        self._read_rows()
        site = self._site
        self._statistics = measure(site, self._features, config, Encoder(self._features, config).gap_codes)
        self.num_held_out = len(site.held_out)
        self.outputs = "classes" if config.classes else "numbers"
        self._centre, self._unit = 0.0, 1.0
        if config.classes:
            labels_N = site.rows.labels_N[site.train]
            self.class_counts = [int((labels_N == index).sum()) for index in range(len(config.classes))]
        else:
            self._centre, self._unit = self._scale_of_label()
        self.description_lines = [*self._describe()]

    def _read_rows(self) -> None:
        self._site = load_site_rows(self._config, self._features, is_exact=self._is_exact, split=self._split)
        self.groups, num_rows = self._site.groups, len(self._site.train)
        # A clinic may have fewer rows than the batches of the others.
        self._train_on(num_rows, max(1, min(self._training.batch_size, num_rows // self._num_ranks)))

    @property
    def labels_N(self) -> Tensor:
        """The labels of the `num_examples` training rows."""
        return torch.from_numpy(self._site.rows.labels_N[self._site.train])

    def make_model(self, config: TableConfig | None = None) -> nn.Module:
        """A new model on the task's device, initialised from torch's random state; see `tasks.base.Task`."""
        return TableNetwork(self._features, config or self._config, self._statistics).to(self._device)

    def read_batch(self, indices_B: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
        """((numbers_BD, codes_BC), targets) of these training rows, on the task's device."""
        self._config.refuse_exact_keys("this run trains by steps")
        rows = self._site.rows.take(self._site.train[indices_B.numpy()])
        return self._inputs(rows), to_device(self._targets(rows), self._device)

    def read_held_out(self, indices_B: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
        """See `tasks.offers.Offers`."""
        rows = self._site.held_out.take(indices_B.numpy())
        return self._inputs(rows), to_device(self._targets(rows), self._device)

    def forward(self, model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        """(logits_BK, the unchanged state) of `model`; a `models.forward.Forward`."""
        outputs_BK = model(*inputs)
        return outputs_BK if self._config.classes else (outputs_BK - self._centre) / self._unit, state

    def loss(self, logits_BK: Tensor, targets: Tensor) -> Tensor:
        """Mean nats per row, or the mean squared error; a float32 scalar."""
        return (functional.cross_entropy if self._config.classes else functional.mse_loss)(logits_BK, targets)

    def evaluate(self, model: nn.Module) -> Evaluation:
        """The loss on the held-out rows, with the accuracy and the AUC, or with errors in the label's own unit."""
        held_out = self._site.held_out
        logits_NK, targets = self._logits(model, held_out), self._targets(held_out)
        loss = float(self.loss(logits_NK, targets))
        if not self._config.classes:
            mean_error = float((logits_NK - targets).abs().mean())
            return Evaluation(loss, {"rmse": loss**0.5 * self._unit, "mae": mean_error * self._unit})
        metrics = {"accuracy": float((logits_NK.argmax(1) == targets).double().mean())}
        columns = enumerate(logits_NK.softmax(1).numpy().T)
        if np.isfinite(loss) and (
            auc := estimate_auc((scores_N, held_out.labels_N == index) for index, scores_N in columns)
        ):
            metrics["auc"] = auc.value
        return Evaluation(loss, metrics)

    def predict(self, model: nn.Module) -> Predictions:
        """Class probabilities for at most `MAX_PREDICTIONS` held-out rows. For a number, the two classes are whether it is
        below or above the mean, so that models can be compared all the same."""
        chosen = self._site.held_out.take(spread_evenly(MAX_PREDICTIONS, len(self._site.held_out)).numpy())
        logits_NK, targets = self._logits(model, chosen), self._targets(chosen)
        if not self._config.classes:
            logits_NK, targets = functional.pad(logits_NK, (1, 0)), (targets[:, 0] > 0).long()
        digest = hashlib.sha256(
            chosen.numbers_ND.astype(np.float32).tobytes() + chosen.codes_NC.tobytes()
        ).hexdigest()
        return Predictions(logits_NK.softmax(1), targets, f"{self._features.digest[:16]}:{digest}")

    def exact_rows(self) -> ExactRows:
        """The rows for an exact fit. Raises DataError."""
        return ExactRows.of(self._config, self._features, self._site)

    def doubt_convergence(self, model: nn.Module) -> str | None:
        """A warning if `model` predicts a rare class far more often than the site's rows have it. Training starts with all
        classes equally probable, and a model that has converged is right on average."""
        config, train = self._config, self._site.train
        if not config.classes:
            return None
        rows = self._site.rows.take(train[spread_evenly(_MAX_DOUBTED_ROWS, len(train)).numpy()])
        counts_K = np.bincount(rows.labels_N.astype(np.int64), minlength=len(config.classes))
        rarest = int(np.where(counts_K > 0, counts_K, len(rows) + 1).argmin())
        expected, count = float(self._logits(model, rows).softmax(1)[:, rarest].sum()), int(counts_K[rarest])
        is_rare = expected < _RARE_SHARE * len(rows)
        if not (is_rare and expected > _MAX_EXCESS * count and expected - count > 4 * expected**0.5):
            return None
        unless = ", unless the other sites have it more often" if self._has_others else ""
        exact = (
            ""
            if config.hidden_sizes
            else ", or fit it exactly: add [sums] at all sites, if none has [privacy]"
        )
        return (
            f"the model predicts {config.classes[rarest]!r} with a mean risk of {expected / len(rows):.1%}, but "
            f"{count / len(rows):.1%} of this site's rows have it. So training has not converged{unless}: raise "
            f"training.num_steps and training.batch_size{exact}"
        )

    def row_losses(self, model: nn.Module) -> RowLosses:
        """The log loss of each held-out row, or its squared error in the label's own unit."""
        held_out, groups_N = self._site.held_out, self._site.held_out.groups_N
        logits_NK, targets = self._logits(model, held_out).double(), self._targets(held_out)
        if self._config.classes:
            return RowLosses.of_classes(logits_NK.softmax(1).numpy(), targets.numpy(), groups_N)
        return RowLosses(((logits_NK - targets)[:, 0] * self._unit).square().numpy(), groups_N=groups_N)

    def state_dict(self) -> dict[str, Any]:
        """This rank's position in its data."""
        return self._order.state_dict() | {"spelling": self._features.spelling}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._spell(state.get("spelling", 1))
        self._order.load_state_dict(state)

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `tasks.offers.Offers`."""
        self._spell(states[0].get("spelling", 1))
        self._order.resume_from_ranks(states)

    def _spell(self, spelling: int) -> None:
        """Read the categories as weights that were trained with this `spelling` know them."""
        if spelling != self._features.spelling:
            self._features = self._features.model_copy(update={"spelling": spelling})
            self._read_rows()

    def _scale_of_label(self) -> tuple[float, float]:
        for name, scale in self._config.scales.items():
            if simplified(name) == simplified(self._config.label_column):
                return scale
        labels_N = self._site.held_out.labels_N.astype(np.float64)
        return float(labels_N.mean()), float(labels_N.std() or self._site.rows.labels_N.std())

    def _inputs(self, rows: Rows) -> tuple[Tensor, Tensor]:
        numbers_BD, codes_BC = torch.from_numpy(rows.numbers_ND).float(), torch.from_numpy(rows.codes_NC)
        return to_device(numbers_BD, self._device), to_device(codes_BC, self._device)

    def _targets(self, rows: Rows) -> Tensor:
        labels_B = torch.from_numpy(rows.labels_N).float()
        return labels_B.long() if self._config.classes else (labels_B[:, None] - self._centre) / self._unit

    @torch.no_grad()
    def _logits(self, model: nn.Module, rows: Rows) -> Tensor:
        batches = torch.split(torch.arange(len(rows), device="cpu"), _EVALUATION_BATCH_SIZE)
        inputs = (self._inputs(rows.take(indices_B.numpy())) for indices_B in batches)
        return torch.cat([self.forward(model, each, None)[0].cpu() for each in inputs])

    def _describe(self) -> Iterator[str]:
        config, features, num_held_out = self._config, self._features, len(self._site.held_out)
        counts = ""
        if config.classes:
            counts = f" ({', '.join(map('{}: {}'.format, config.classes, self.class_counts, strict=True))})"
        few = ", too few for a reliable figure" if few_rows_caveat(num_held_out) else ""
        yield f"{self.num_examples} rows to train on{counts}, {num_held_out} held out{few}"
        yield f"columns of numbers: {listed(features.numbers)}; of categories: {listed([*features.categories])}"
        yield f"code of these columns, which must be the same at every site: {features.digest[:12]}"
        if config.measured_columns != ():
            yield (
                "other sites see the mean, standard deviation and share of gaps of each column of numbers, and hashes of "
                "frequent categories, unless task.scales and task.categories list the column"
            )
        is_short = self._num_passes < 1 and not self._training.num_passes
        hint = ": raise training.num_steps or training.batch_size to use all" if is_short else ""
        yield f"{steps_in_words(self._training)} read each row {self._num_passes:.3g} times{hint}"

    def save_folder(self, model: nn.Module, folder: Path) -> None:
        """See `tasks.offers.Offers`."""
        assert isinstance(model, TableNetwork)
        save_table_model(model, self._features, self._config, folder)
        describe_model(folder, self._config)

    def load_folder(self, model: nn.Module, folder: Path) -> None:
        """See `tasks.offers.Offers`."""
        assert isinstance(model, TableNetwork)
        features = read_features(folder)
        if features.digest != self._features.digest:
            raise ConfigError(
                f"the data have other columns than {folder} was trained on, or of other types: see its features.json, and "
                "choose the same with --set task.features=[...] and --set task.categories"
            )
        load_table_network(model, folder)
        self._spell(features.spelling)


make_task = TableTask
