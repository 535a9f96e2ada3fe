"""Batches from a corpus that other sites may hold, too, in an order that keeps them from reading the same tokens.

The corpus is cut into *passages* of one window, or of several for a model that carries its state. They are dealt in turn
into one part for each member. A site reads its own part in a random order, and then the parts of the following members,
each from the end of that member's order. So a site with a corpus of its own reads all of it in each pass, and of two sites
with one corpus, none reads what the other has until both together have read everything, however their speeds differ. Among
more sites, this holds until a fast one meets the next member within that member's part.

Axes of tensors: B documents (streams), T tokens of a window, N token ids.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.assembly.config import Place

_MAX_PASSAGE_WINDOWS = 64
_MIN_PASSAGES = 256
"""Passages are shorter if a corpus would otherwise have fewer."""
MIN_WINDOWS_FOR_STATE = _MIN_PASSAGES * _MAX_PASSAGE_WINDOWS
"""In a smaller corpus, passages are so short that a model often carries a state that belongs to other text."""
_NUM_ROUNDS = 4


class Tokens(Protocol):
    """A sequence of token ids."""

    def __len__(self) -> int: ...

    def read(self, start: int, count: int) -> NDArray[np.int64]:
        """ids_N from the position `start`."""


class TokensInMemory:
    """The `Tokens` of a one-dimensional tensor."""

    def __init__(self, tokens_N: Tensor) -> None:
        self._tokens_N = tokens_N.numpy()

    def __len__(self) -> int:
        return len(self._tokens_N)

    def read(self, start: int, count: int) -> NDArray[np.int64]:
        """See `Tokens`."""
        return self._tokens_N[start : start + count].astype(np.int64)


class PassageStreams:
    """The `token_streams.TokenBatchSource` of one rank. The ranks of a site take its passages in turn, a batch each.

    Args:
        tokens: The corpus, which has at least a window and one more token for each stream.
        place: The site's place among the members.
        stage: The stage of the run, each of which has another order.
        shards: Only those passages are read whose number leaves one of these remainders when divided by `num_shards`.
        num_shards: See `shards`.
        batch_size: The streams of each rank.
        window_tokens: The tokens that a stream reads for a batch.
        carries_state: Whether a batch should go on where the last one ended.
        rank: The number of this rank.
        num_ranks: The ranks of the site.
    """

    def __init__(
        self,
        tokens: Tokens,
        place: Place,
        *,
        stage: int = 1,
        shards: Sequence[int] = (0,),
        num_shards: int = 1,
        batch_size: int,
        window_tokens: int,
        carries_state: bool,
        rank: int,
        num_ranks: int,
    ) -> None:
        self._tokens, self._window_tokens = tokens, window_tokens
        self._member, self._num_members, self._key = place.index, place.num_members, f"{place.seed} {stage}"
        self._shards, self._num_shards = sorted(shards), num_shards
        self._own_streams = range(rank * batch_size, (rank + 1) * batch_size)
        self._num_streams = batch_size * num_ranks
        num_windows = (len(tokens) - 1) // window_tokens
        # Not by the site's batch, which may differ from that of the others.
        most = max(1, min(_MAX_PASSAGE_WINDOWS, num_windows // (_MIN_PASSAGES * num_shards)))
        self._passage_windows = most if carries_state else 1
        num_passages = num_windows // self._passage_windows
        self._num_passages = sum(len(range(shard, num_passages, num_shards)) for shard in shards)
        self._num_begun, self._window = 0, 0

    @property
    def num_windows(self) -> int:
        """The windows of one pass."""
        return self._num_passages * self._passage_windows

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """See `TokenBatchSource`. Raises DataError if the tokens cannot be read."""
        windows = (
            self._passage(self._num_begun + stream) * self._passage_windows + self._window
            for stream in self._own_streams
        )
        rows = [
            self._tokens.read(window * self._window_tokens, self._window_tokens + 1) for window in windows
        ]
        self._window += 1
        if self._window >= self._passage_windows:
            self._num_begun, self._window = self._num_begun + self._num_streams, 0
        tokens_BT = torch.from_numpy(np.stack(rows))
        return tokens_BT[:, :-1], tokens_BT[:, 1:]

    def _passage(self, position: int) -> int:
        """The number in the corpus of the passage that the site reads after `position` others."""
        num_passes, position = divmod(position, self._num_passages)
        for distance in range(self._num_members):
            member = (self._member + distance) % self._num_members
            part = range(member, self._num_passages, self._num_members)
            if position < len(part):
                break
            position -= len(part)
        if distance:
            position = len(part) - 1 - position
        row, column = divmod(
            part[shuffled(position, len(part), f"{self._key} {num_passes} {member}")], len(self._shards)
        )
        return row * self._num_shards + self._shards[column]

    def progress(self) -> dict[str, float]:
        """`data_passes`: how often the data has been read (0.023: 2.3 % of it)."""
        num_windows = self._num_begun * self._passage_windows + self._window * self._num_streams
        return {"data_passes": num_windows / self.num_windows}

    def state_dict(self) -> dict[str, Any]:
        """See `TokenBatchSource`. It has the site's place, so that its order stays the same when members come or go."""
        return {
            "num_begun": self._num_begun,
            "window": self._window,
            "member": self._member,
            "num_members": self._num_members,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `TokenBatchSource`."""
        self._num_begun = state["num_begun"]
        self._window = min(state["window"], self._passage_windows - 1)  # there may be less data than before
        self._member, self._num_members = state["member"], state["num_members"]

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `TokenBatchSource`. Within a passage, a stream that has gone leaves its rest unread, and a new stream its
        beginning."""
        self.load_state_dict(states[0])
        if self._window:
            self._num_begun += max(0, len(self._own_streams) * len(states) - self._num_streams)


def shuffled(index: int, size: int, key: str) -> int:
    """The entry `index` of a random permutation of `range(size)`, which `key` decides.

    A corpus has too many windows for a list of them. A Feistel network permutes the numbers of enough bits, and is applied
    until the result is in range (Black and Rogaway 2002).
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    mask = (1 << half_bits) - 1
    while True:
        left, right = index >> half_bits, index & mask
        for turn in range(_NUM_ROUNDS):
            mixed = hashlib.blake2b(f"{key} {turn} {right}".encode(), digest_size=8).digest()
            left, right = right, left ^ (int.from_bytes(mixed) & mask)
        index = left << half_bits | right
        if index < size:
            return index
