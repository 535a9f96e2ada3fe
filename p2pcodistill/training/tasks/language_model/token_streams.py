"""Endless windows of parallel documents, as the paper's language model reads them (Anil et al. 2018, section 3.1).

A batch is one window from each of B documents, and the next batch continues where it ended.

Axes of tensors: B documents (streams), T tokens of a window.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from p2pcodistill.errors import DataError
from p2pcodistill.migrations.training_state import upgraded_ring_position
from p2pcodistill.training.tasks.language_model.vocabulary import Vocabulary

_DTYPES = {"B": torch.uint8, "i": torch.int32}


class TokenBatchSource(Protocol):
    """A source of batches."""

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (inputs_BT, targets_BT), int64 on the CPU. The targets are the tokens that follow the inputs."""

    def progress(self) -> dict[str, float]:
        """How much of the data all ranks together have read, as named metrics."""

    def state_dict(self) -> dict[str, Any]:
        """The position in the data, as plain data and tensors."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """Continue from the positions of another number of ranks, without reading again what they have read."""


def as_tensor(tokens: array[int]) -> Tensor:
    """Tokens as a tensor that shares their memory."""
    return torch.frombuffer(tokens, dtype=_DTYPES[tokens.typecode])


class TokenStreams:
    """Windows of B contiguous streams over a text: the share of rank `rank` in `num_ranks` x B streams.

    In every epoch, the text is treated as a ring, cut into equal parts from a random origin, and dealt to the streams in
    random order. Both depend on the seed alone. Tokens after the last whole window of a part are left out of that epoch.
    If the number of ranks changes, the windows that are left of the epoch are cut into equal parts for the new streams.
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
        self._streams_B = torch.arange(rank * batch_size, (rank + 1) * batch_size)
        self._window_tokens, self._offsets = window_tokens, torch.arange(window_tokens + 1)
        self._seed = seed
        self._num_read = 0  # windows, by all streams in all epochs
        self._epoch = self._window = self._num_windows = 0
        self._begin(0, 0, [])

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """See `TokenBatchSource`."""
        if self._window >= self._num_windows:  # more, if there was more data before a restart
            self._begin(self._epoch + 1, 0, [])
        parts_B, windows_B = self._streams_B, torch.full_like(self._streams_B, self._window)
        part_windows = self._num_windows
        for earlier_part_windows, num_read in reversed(self._earlier_parts):
            unread_B, num_left = parts_B * part_windows + windows_B, earlier_part_windows - num_read
            parts_B, windows_B = unread_B // num_left, num_read + unread_B % num_left
            part_windows = earlier_part_windows
        starts_B = self._starts[parts_B] + windows_B * self._window_tokens
        self._window, self._num_read = self._window + 1, self._num_read + self._num_streams
        windows = self._tokens[(starts_B[:, None] + self._offsets) % len(self._tokens)].long()
        return windows[:, :-1], windows[:, 1:]

    def progress(self) -> dict[str, float]:
        """`data_passes`: how often the data has been read (0.023: 2.3 % of it)."""
        # Not the number of epochs: each leaves out the ends of the parts.
        return {"data_passes": self._num_read * self._window_tokens / len(self._tokens)}

    def state_dict(self) -> dict[str, Any]:
        """See `TokenBatchSource`."""
        return {
            "epoch": self._epoch,
            "window": self._window,
            "earlier": self._earlier,
            "num_read": self._num_read,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `TokenBatchSource`."""
        state = upgraded_ring_position(state, self._num_streams, self._windows_of_part(self._num_streams))
        self._begin(state["epoch"], state["window"], state["earlier"])
        self._num_read = state["num_read"]

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `TokenBatchSource`."""
        num_streams = len(self._streams_B) * len(states)
        state = upgraded_ring_position(states[0], num_streams, self._windows_of_part(num_streams))
        self._begin(state["epoch"], 0, [*state["earlier"], (num_streams, state["window"])])
        self._num_read = state["num_read"]

    def _windows_of_part(self, num_streams: int) -> int:
        return (len(self._tokens) // num_streams - 1) // self._window_tokens

    def _begin(self, epoch: int, window: int, earlier: list[tuple[int, int]]) -> None:
        """Go to a `window` of an `epoch`. `earlier` has, for each number of ranks that has read of this epoch before, its
        streams and the windows that each of them has read."""
        self._epoch, self._window, self._earlier = epoch, window, earlier
        counts = [*(num_streams for num_streams, _ in earlier), self._num_streams]
        self._starts, self._num_windows = self._deal(epoch, counts[0]), self._windows_of_part(counts[0])
        self._earlier_parts: list[tuple[int, int]] = []
        for (num_streams, num_read), next_num_streams in zip(earlier, counts[1:], strict=True):
            self._earlier_parts.append((self._num_windows, num_read))
            self._num_windows = max(0, self._num_windows - num_read) * num_streams // next_num_streams

    def _deal(self, epoch: int, num_streams: int) -> Tensor:
        """Where each of so many streams starts in the text."""
        generator = torch.Generator().manual_seed((self._seed * 1_000_003 + epoch) % 2**63)
        origin = torch.randint(len(self._tokens), (1,), generator=generator)
        parts = torch.randperm(num_streams, generator=generator)
        return (origin + parts * (len(self._tokens) // num_streams)) % len(self._tokens)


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
        """See `TokenBatchSource`. Raises DataError if there are fewer documents than ranks."""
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
        """See `TokenBatchSource`."""
        return {
            "epoch": self._epoch,
            "num_read": self._num_read,
            "position": self._documents.position,
            "num_visited": self._num_visited,
            "waiting": [waiting.clone() for waiting in self._waiting],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `TokenBatchSource`."""
        self._epoch, self._num_read = state["epoch"], state["num_read"]
        self._num_visited, self._waiting = state["num_visited"], list(state["waiting"])
        self._documents = self._documents_of(self._epoch, state["position"])

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `TokenBatchSource`. Reading goes on after the rank that was farthest, and the streams share the documents
        that were begun."""
        begun = [waiting for state in states for waiting in state["waiting"]]
        batch_size = len(self._waiting)
        own = [
            torch.cat([begun[0][:0], *begun[stream :: batch_size * self._num_ranks]])
            for stream in range(self._rank * batch_size, (self._rank + 1) * batch_size)
        ]
        farthest = max(states, key=lambda state: (state["epoch"], state["num_read"]))
        self.load_state_dict(farthest | {"waiting": own})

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
