"""Endless windows of parallel documents, as the paper's language model reads them (Anil et al. 2018, section 3.1).

A batch is one window from each of B documents, and the next batch continues where it ended.

Axes of tensors: B documents (streams), T tokens of a window.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor

from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.language_model.vocabulary import Vocabulary

_DTYPES = {"B": torch.uint8, "i": torch.int32}


class Streams(Protocol):
    """A source of batches."""

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (inputs_BT, targets_BT), int64 on the CPU. The targets are the tokens that follow the inputs."""

    def progress(self) -> dict[str, float]:
        """How much of the data all ranks together have read, as named metrics."""

    def state_dict(self) -> dict[str, Any]:
        """The position in the data, as plain data and tensors."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""


def as_tensor(tokens: array[int]) -> Tensor:
    """Tokens as a tensor that shares their memory."""
    return torch.frombuffer(tokens, dtype=_DTYPES[tokens.typecode])


class TokenStreams:
    """Windows of B contiguous streams over a text: the share of rank `rank` in `num_ranks` x B streams.

    In every epoch, the text is treated as a ring, cut into equal parts from a random origin, and dealt to the streams in
    random order. Both depend on the seed alone. Tokens after the last whole window of a part are left out of that epoch.
    """

    def __init__(
        self,
        tokens: Tensor,
        *,
        batch_size: int,
        window_tokens: int,
        seed: int,
        rank: int,
        num_ranks: int,
    ) -> None:
        """`tokens` is one-dimensional and has at least `window_tokens` + 1 entries for each stream."""
        self._tokens = tokens
        self._num_streams = batch_size * num_ranks
        self._own_streams = slice(rank * batch_size, (rank + 1) * batch_size)
        self._part_tokens = len(tokens) // self._num_streams
        self._num_windows = (self._part_tokens - 1) // window_tokens
        self._offsets = torch.arange(window_tokens + 1)
        self._seed = seed
        self._epoch, self._window = 0, 0
        self._starts_B = self._deal(0)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """See `Streams`."""
        if self._window >= self._num_windows:  # more, if there was more data before a restart
            self._epoch, self._window = self._epoch + 1, 0
            self._starts_B = self._deal(self._epoch)
        position = self._window * (len(self._offsets) - 1)
        self._window += 1
        windows = self._tokens[
            (self._starts_B[:, None] + position + self._offsets) % len(self._tokens)
        ].long()
        return windows[:, :-1], windows[:, 1:]

    def progress(self) -> dict[str, float]:
        """`data_passes`: how often the data has been read (0.023: 2.3 % of it)."""
        # Not the number of epochs: each leaves out the ends of the parts.
        num_windows = self._epoch * self._num_windows + self._window
        window_tokens = len(self._offsets) - 1
        return {"data_passes": num_windows * window_tokens * self._num_streams / len(self._tokens)}

    def state_dict(self) -> dict[str, Any]:
        """See `Streams`."""
        return {"epoch": self._epoch, "window": self._window}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `Streams`."""
        self._epoch, self._window = state["epoch"], state["window"]
        self._starts_B = self._deal(self._epoch)

    def _deal(self, epoch: int) -> Tensor:
        """Where each of this rank's streams starts in the text."""
        generator = torch.Generator().manual_seed((self._seed * 1_000_003 + epoch) % 2**63)
        origin = torch.randint(len(self._tokens), (1,), generator=generator)
        parts = torch.randperm(self._num_streams, generator=generator)[self._own_streams]
        return (origin + parts * self._part_tokens) % len(self._tokens)


class DocumentReader(Protocol):
    """Reads the documents of an epoch one after another."""

    @property
    def position(self) -> Any:
        """The position as plain data, from which another reader can continue."""

    def __next__(self) -> bytes:
        """The next document. Raises StopIteration after the last one."""


class DocumentStreams:
    """Windows of B streams, each of which reads one document after another, for data that is not held in memory.

    Each rank gets one in `num_ranks` of an epoch's documents.
    """

    def __init__(
        self,
        documents_of: Callable[[int, Any], DocumentReader],
        vocabulary: Vocabulary,
        *,
        batch_size: int,
        window_tokens: int,
        rank: int,
        num_ranks: int,
        num_documents: int | None = None,
    ) -> None:
        """`documents_of(epoch, position)` reads an epoch, always in the same order, from `position` or, if that is None,
        from the start. `num_documents` is the number of documents in an epoch, if known."""
        self._documents_of = documents_of
        self._vocabulary = vocabulary
        self._window_tokens = window_tokens
        self._rank, self._num_ranks = rank, num_ranks
        self._num_documents = num_documents
        self._epoch, self._num_read, self._num_visited = 0, 0, 0
        self._documents = documents_of(0, None)
        self._waiting = [torch.empty(0, dtype=torch.int32) for _ in range(batch_size)]

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """See `Streams`. Raises DataError if there are fewer documents than ranks."""
        for stream in range(len(self._waiting)):
            while len(self._waiting[stream]) <= self._window_tokens:
                self._waiting[stream] = torch.cat([self._waiting[stream], self._encode_next()])
        windows = torch.stack([waiting[: self._window_tokens + 1] for waiting in self._waiting]).long()
        self._waiting = [waiting[self._window_tokens :] for waiting in self._waiting]
        return windows[:, :-1], windows[:, 1:]

    def progress(self) -> dict[str, float]:
        """`num_documents_visited` and, if the number of documents is known, `data_passes`."""
        progress = {"num_documents_visited": float(self._num_visited)}
        if self._num_documents:
            progress["data_passes"] = self._num_visited / self._num_documents
        return progress

    def state_dict(self) -> dict[str, Any]:
        """See `Streams`."""
        return {
            "epoch": self._epoch,
            "num_read": self._num_read,
            "position": self._documents.position,
            "num_visited": self._num_visited,
            "waiting": [waiting.clone() for waiting in self._waiting],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `Streams`."""
        self._epoch, self._num_read = state["epoch"], state["num_read"]
        self._num_visited, self._waiting = state["num_visited"], list(state["waiting"])
        self._documents = self._documents_of(self._epoch, state["position"])

    def _encode_next(self) -> Tensor:
        while True:
            document = next(self._documents, None)
            if document is None:
                if self._num_read <= self._rank:
                    raise DataError("there are fewer documents than ranks: add more text")
                self._epoch, self._num_read = self._epoch + 1, 0
                self._documents = self._documents_of(self._epoch, None)
                continue
            self._num_read += 1
            self._num_visited += 1
            if (self._num_read - 1) % self._num_ranks == self._rank:
                return as_tensor(self._vocabulary.encode_documents([document])).int()
