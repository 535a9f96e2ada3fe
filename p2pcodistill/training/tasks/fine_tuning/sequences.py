"""Sequences of tokens in which some positions have a label, and what a model predicts there.

Models only return logits for those positions. So the loss, the teachers and the gate all leave out prompts and the later
pieces of words.

Axes of tensors: N sequences, B of a batch, T tokens, W positions with a label, K classes.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.models.copying import to_device

Inputs: TypeAlias = tuple[Tensor, Tensor, Tensor]
"""(tokens_BT, mask_BT, places_BW). The mask is 0, and places are -1, where shorter sequences are padded."""
_EVALUATION_TOKENS = 1024
"""In a batch: a language model has a logit for each word piece that it knows, at each of them."""


@dataclass(frozen=True, slots=True)
class Labelled:
    """A sequence: the model's output at each of `places` should be the label with the same index."""

    tokens: Sequence[int]
    places: Sequence[int]
    labels: Sequence[int]


class Sequences:
    """Holds many sequences in a few bytes a token."""

    def __init__(self, sequences: Iterable[Labelled], pad_token: int) -> None:
        self._pad_token = pad_token
        self._tokens, self._places, self.labels = array("i"), array("i"), array("i")
        self._token_starts, self._label_starts = array("q", [0]), array("q", [0])
        for sequence in sequences:
            self._tokens.extend(sequence.tokens)
            self._places.extend(sequence.places)
            self.labels.extend(sequence.labels)
            self._token_starts.append(len(self._tokens))
            self._label_starts.append(len(self.labels))

    def __len__(self) -> int:
        return len(self._token_starts) - 1

    @property
    def lengths_N(self) -> NDArray[np.int64]:
        """In tokens."""
        return np.diff(self._token_starts)

    def read(self, indices: Sequence[int], device: torch.device) -> tuple[Inputs, Tensor]:
        """The inputs and targets_BW of these sequences, as int64 on `device`."""
        tokens_BT = _padded(self._tokens, self._token_starts, indices, -1)
        parts = (
            np.where(tokens_BT < 0, self._pad_token, tokens_BT),
            (tokens_BT >= 0).astype(np.int64),
            _padded(self._places, self._label_starts, indices, -1),
            _padded(self.labels, self._label_starts, indices, IGNORED_CLASS),
        )
        tokens, mask, places, targets = (to_device(torch.from_numpy(part), device) for part in parts)
        return (tokens, mask, places), targets

    def batches(self) -> Iterator[list[int]]:
        """All indices, in batches of similar lengths, which need little padding."""
        lengths_N = self.lengths_N
        batch: list[int] = []
        for index in lengths_N.argsort(kind="stable").tolist():
            if batch and (len(batch) + 1) * lengths_N[index] > _EVALUATION_TOKENS:
                yield batch
                batch = []
            batch.append(index)
        if batch:
            yield batch


def _padded(values: array[int], starts: array[int], indices: Sequence[int], fill: int) -> NDArray[np.int64]:
    rows = [values[starts[index] : starts[index + 1]] for index in indices]
    padded = np.full((len(rows), max(map(len, rows))), fill, np.int64)
    for into, row in zip(padded, rows, strict=True):
        into[: len(row)] = row
    return padded


def at_places(values_BTX: Tensor, places_BW: Tensor) -> Tensor:
    """The values_BWX at these places. They are 0 for padding, where all models therefore agree."""
    indices_BWX = places_BW.clamp(min=0)[..., None].expand(-1, -1, values_BTX.shape[-1])
    return values_BTX.gather(1, indices_BWX) * (places_BW >= 0)[..., None]


@dataclass(frozen=True, slots=True)
class Judged:
    """How a model has done on each of some sequences."""

    totals_N3: NDArray[np.float64]
    """The loss in nats, the number of right predictions, and that of labels."""
    predicted: Sequence[Sequence[int]]
    """The likeliest class at each place."""

    @property
    def loss(self) -> float:
        """Mean nats per label."""
        return float(self.totals_N3[:, 0].sum() / self.totals_N3[:, 2].sum())

    @property
    def accuracy(self) -> float:
        """The share of the labels that were the likeliest class."""
        return float(self.totals_N3[:, 1].sum() / self.totals_N3[:, 2].sum())


@torch.no_grad()
def judge(model: nn.Module, sequences: Sequences, device: torch.device) -> Judged:
    """Run a model in eval mode, which takes `Inputs` and returns logits_BWK, on all `sequences`."""
    totals_N3 = np.zeros((len(sequences), 3))
    predicted: list[Sequence[int]] = [()] * len(sequences)
    for indices in sequences.batches():
        inputs, targets_BW = sequences.read(indices, device)
        logits_BWK = model(*inputs).float()
        nats_P = functional.cross_entropy(logits_BWK.flatten(0, 1), targets_BW.flatten(), reduction="none")
        best_BW = logits_BWK.max(-1).indices
        parts = (nats_P.view_as(targets_BW), best_BW == targets_BW, targets_BW != IGNORED_CLASS)
        totals_N3[indices] = torch.stack([part.float().sum(1) for part in parts], 1).cpu().numpy()
        for index, best in zip(indices, best_BW.tolist(), strict=True):
            predicted[index] = best[: int(totals_N3[index, 2])]
    return Judged(totals_N3, predicted)
