"""*Shared examples*: a public data set that all sites have. Sites exchange their models' predictions on it instead of
weights.

    shared = p2pcodistill.Shared(inputs)
    codistiller = p2pcodistill.join(model, shared=shared)

The models may differ. What a site exchanges is a table: a small module that holds one prediction for each example, and
that is compressed and sent like any other model. The name of its only tensor contains a digest of the examples.

Axes of tensors: N shared examples, B of a batch, C classes.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.reference import raw_bytes
from p2pcodistill.core.checkpoint.snapshot import PREDICTIONS, unwrap
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.outputs import are_probabilities
from p2pcodistill.core.models.copying import device_of, in_eval_mode, to_device
from p2pcodistill.core.models.forward import Forward, forward_stateless, map_tensors
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.subclasses import call_and_strip_metadata, strip_metadata
from p2pcodistill.core.models.trial_runs import in_one_line
from p2pcodistill.errors import ConfigError

Read: TypeAlias = Callable[[Tensor], Any]
"""(rows) -> what `forward` takes for the shared examples with these indices."""

RENEWAL_BATCH_SIZE = 128
MAX_RENEWAL_SHARE = 0.05
"""The fraction of the time that recomputing the table may take. An exchange that would exceed it is skipped."""
_LOWEST_LOG_PROBABILITY = -20.0
"""Masked classes may have a probability of 0, whose logarithm, -inf, could not be encoded in a frame."""
_LOWEST_LOGIT = -1000.0
"""The lower bound of the student's logits, relative to the highest one. The neighbours' tables give masked classes some
probability, so a logit of -inf would make the loss infinite."""


class Shared:
    """A public data set that all sites have in the same order, on which they exchange predictions instead of
    weights.

    Sites check that they have the same examples by comparing a hash of `classes` and of `made_from`, or of `inputs`
    if there is no `made_from`.

    Args:
        inputs: The model's inputs for all examples: a tensor, or tuples, lists and dicts of tensors, each with the
            examples on its first axis. With `made_from`, it may also be a function that maps example indices to
            inputs.
        labels: The class index of each example, or -100 if it has no label. Labels are never sent, and are only used
            to evaluate the neighbours' predictions.
        batch_size: The number of shared examples to distil on in each step.
        classes: The class names.
        made_from: The raw text or bytes of each example. Pass it if sites preprocess the examples differently, such
            as with different tokenizers.

    Raises:
        ConfigError: There are fewer than two examples, the arguments have different lengths, the labels are not
            integers, or `batch_size` is less than 1.

    Examples:
        ```python
        codistiller = p2pcodistill.join(model, shared=p2pcodistill.Shared(public_inputs))
        ```
    """

    def __init__(
        self,
        inputs: Any,
        labels: Tensor | None = None,
        *,
        batch_size: int = 8,
        classes: Sequence[str] = (),
        made_from: Iterable[str | bytes] | None = None,
    ) -> None:
        hashed = hashlib.sha256()
        lengths = set()

        def note(tensor: Tensor) -> Tensor:
            lengths.add(len(tensor) if tensor.ndim else 0)
            if made_from is None:
                hashed.update(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
                hashed.update(raw_bytes(strip_metadata(tensor).detach().cpu().contiguous()).numpy().tobytes())
            return tensor

        if not callable(inputs):
            map_tensors(note, inputs)
        if made_from is not None:
            items = [item.encode() if isinstance(item, str) else item for item in made_from]
            lengths.add(len(items))
            for item in items:
                hashed.update(hashlib.sha256(item).digest())
        if labels is not None:
            lengths.add(len(labels))
        if len(lengths) != 1 or (num_examples := lengths.pop()) < 2:
            raise ConfigError(
                "shared examples need tensors with the same number of examples on their first axis, two at least"
                + (f", not {', '.join(map(str, sorted(lengths)))}" if lengths else "")
            )
        if labels is not None and (labels.ndim != 1 or labels.is_floating_point()):
            raise ConfigError(
                "the labels of shared examples are integer classes, with -100 for those without one"
            )
        if batch_size < 1:
            raise ConfigError(f"the batch_size of shared examples is {batch_size}: it has to be 1 or more")
        for name in classes:
            hashed.update(hashlib.sha256(name.encode()).digest())
        self.num_examples = num_examples
        """The number of shared examples."""
        self.labels = None if labels is None else strip_metadata(labels).long().cpu()
        """The class index of each example, or -100 if it has no label."""
        self.batch_size = min(batch_size, num_examples)
        """The number of shared examples in a batch."""
        self.digest = hashed.hexdigest()[:32]
        """A hash of the examples, their order, and the class names."""
        self.read: Read = inputs if callable(inputs) else functools.partial(_rows_of, inputs)
        """Maps example indices to the model's inputs."""


def _rows_of(inputs: Any, rows: Tensor) -> Any:
    return map_tensors(lambda tensor: tensor[to_device(rows, tensor.device)], inputs)


class PredictionTable(nn.Module):
    """Predictions on shared examples, as a module: called with example indices, it returns their logits.

    Its only tensor is named after the `digest` of the examples and the number of classes.
    """

    def __init__(self, digest: str, num_examples: int, num_classes: int, device: torch.device) -> None:
        super().__init__()
        self._name = f"{PREDICTIONS}{num_classes}_{digest}"
        empty_NC = torch.zeros(num_examples, num_classes, device=device)
        self.register_parameter(self._name, nn.Parameter(empty_NC, requires_grad=False))

    @property
    def logits_NC(self) -> Tensor:
        """All predictions, as centred log-probabilities."""
        logits_NC: Tensor = getattr(self, self._name)
        return logits_NC

    def forward(self, rows_B: Tensor) -> Tensor:
        """The predictions in these rows."""
        return self.logits_NC[to_device(rows_B, self.logits_NC.device)]


class SharedPredictions:
    """The predictions of `model` on the `shared` examples, stored in a `table`.

    The constructor runs the model on two examples to get the number of classes. It raises ConfigError if that fails.
    """

    def __init__(self, model: nn.Module, shared: Shared, forward: Forward | None = None) -> None:
        # Unwrap the model: a forward pass through DDP would broadcast buffers that the previous batch's backward pass
        # still needs.
        self.student, self._forward = unwrap(model), forward or forward_stateless
        """The user's model, without wrappers such as DDP."""
        self.examples = shared
        self._device = device_of(model)
        try:
            logits_BC = self._predict_all(torch.arange(2, device="cpu"), 2)
        except Exception as error:
            raise ConfigError(
                f"the model cannot be run on the shared examples ({in_one_line(error)}): "
                "give them as your model takes its inputs, or give p2pcodistill.join a forward="
            ) from error
        self.table = PredictionTable(shared.digest, shared.num_examples, logits_BC.shape[1], logits_BC.device)
        """The model's predictions as of the last `renew`."""
        self.part = ModelPart.of(self.table)
        """The tensors that are exchanged. Only the table is sent, and no weights."""
        self.is_renewed = False
        """Whether the table has any predictions."""
        self._generator = torch.Generator()
        self._took_s, self._renewed_s = 0.0, 0.0

    def draw(self) -> Tensor:
        """Sample the example indices of the next batch. Each rank uses its own random numbers."""
        examples = self.examples
        return torch.randint(
            examples.num_examples, (examples.batch_size,), generator=self._generator, device="cpu"
        )

    def predict(self, rows_B: Tensor) -> Tensor:
        """Return the model's logits for these examples, in its current training or eval mode."""
        inputs = map_tensors(lambda tensor: to_device(tensor, self._device), self.examples.read(rows_B))
        logits_BC, _ = call_and_strip_metadata(self._forward, self.student, inputs, None)
        return torch.maximum(logits_BC, logits_BC.detach().amax(-1, keepdim=True) + _LOWEST_LOGIT)

    def renew(self, ranks: Ranks, clock: Callable[[], float]) -> bool:
        """Recompute the table with the model's current weights, in eval mode. Each rank computes a part of it.

        Does nothing and returns False if that would take more than `MAX_RENEWAL_SHARE` of the time, as estimated from the
        last call.
        """
        start_s = clock()
        is_due = self._took_s <= MAX_RENEWAL_SHARE * (start_s - self._renewed_s)
        if ranks.min_max(is_due)[0] == 0:
            return False
        self._fill(ranks)
        self._renewed_s = clock()
        self._took_s = self._renewed_s - start_s
        return True

    def renew_alone(self) -> None:
        """Fill the table without the other ranks."""
        self._fill(Ranks())

    def _fill(self, ranks: Ranks) -> None:
        rows = torch.arange(ranks.rank, self.examples.num_examples, ranks.world_size, device="cpu")
        logits_NC = torch.zeros(self.table.logits_NC.shape, device="cpu")
        if len(rows):
            logits_NC[rows] = self._predict_all(rows, RENEWAL_BATCH_SIZE).cpu()
        ranks.all_reduce(logits_NC)
        self.table.logits_NC.copy_(logits_NC)
        self.is_renewed = True

    @torch.no_grad()
    def _predict_all(self, rows: Tensor, batch_size: int) -> Tensor:
        """Centred log-probabilities, on the device of the model's last layer."""
        with in_eval_mode(self.student):
            logits_BC = torch.cat([self.predict(rows_B).float() for rows_B in torch.split(rows, batch_size)])
        if logits_BC.ndim != 2 or logits_BC.shape[1] < 2 or len(logits_BC) != len(rows):
            raise ValueError(
                f"it returns {tuple(logits_BC.shape)} for {len(rows)} examples, not logits of two or more classes for each"
            )
        if are_probabilities(logits_BC):
            raise ValueError("it returns probabilities in eval mode, not logits")
        log_probabilities_BC = logits_BC.log_softmax(1).clamp_min(_LOWEST_LOG_PROBABILITY)
        return log_probabilities_BC - log_probabilities_BC.mean(1, keepdim=True)

    def seed(self, rank: int) -> None:
        """Seed the sampling with the rank, so that the ranks draw different examples."""
        self._generator.manual_seed(rank)

    def state_dict(self) -> dict[str, Any]:
        """Return the table and the state of the random generator, for a training checkpoint."""
        return {
            "examples": self.examples.digest,
            "logits": self.table.logits_NC.cpu() if self.is_renewed else None,
            "generator": self._generator.get_state(),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned. The table is only restored if the examples are the same. The
        generator state of another rank is ignored, since both ranks would then draw the same examples."""
        if torch.Generator().set_state(saved["generator"]).initial_seed() == self._generator.initial_seed():
            self._generator.set_state(saved["generator"])
        logits_NC, is_same = saved["logits"], saved.get("examples") == self.examples.digest
        if logits_NC is not None and is_same and logits_NC.shape == self.table.logits_NC.shape:
            self.table.logits_NC.copy_(logits_NC)
            self.is_renewed = True


def predictions_of(
    model: nn.Module, shared: Shared | None, forward: Forward | None
) -> SharedPredictions | None:
    """Return the model's `SharedPredictions`, or None if there are no `shared` examples."""
    return None if shared is None else SharedPredictions(model, shared, forward)
