"""A site's shards of token ids as one sequence, of which a part is held out.

Axes of arrays: N token ids.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.training.data.validation import Keep, Pieces
from p2pcodistill.training.tasks.language_model.passages import Tokens, TokensInMemory
from p2pcodistill.training.tasks.language_model.token_files import SiteShards
from p2pcodistill.training.tasks.language_model.token_shards import ColumnShard, FlatShard, open_shard

_MAX_CHECKED_TOKENS = 1 << 28
"""Of a larger corpus, this many are compared with the vocabulary before the start, and the others when they are read."""
_NUM_PIECES = 16
_HELD_OUT_SHARE = 8
_KEPT_DTYPE, _COMPARED_TOKENS = "<u4", 256


class _Span(NamedTuple):
    shard: FlatShard | ColumnShard
    start: int
    length: int


class TokenCorpus:
    """Ranges of shards, one after another."""

    def __init__(self, spans: Iterable[_Span]) -> None:
        self._spans = [span for span in spans if span.length]
        self._starts = [0, *itertools.accumulate(span.length for span in self._spans)]

    def __len__(self) -> int:
        return self._starts[-1]

    @property
    def kinds(self) -> list[str]:
        """The ways in which its ids are stored."""
        return sorted({span.shard.kind for span in self._spans})

    def read(self, start: int, count: int) -> NDArray[np.int64]:
        """ids_N from the position `start`. Raises DataError if they cannot be read, or are beyond the vocabulary."""
        ids_N, position = np.empty(count, np.int64), 0
        for shard, first, length in self._within(start, start + count):
            assert isinstance(shard, FlatShard), "tables are unpacked for training"
            ids_N[position : position + length] = shard.read(first, length)
            position += length
        return ids_N

    def split(self, num_tokens: int) -> tuple[TokenCorpus, TokenCorpus]:
        """The rest, and `num_tokens` that are taken in pieces from all over the corpus."""
        rest: list[_Span] = []
        taken: list[_Span] = []
        ends = [len(self) * index // _NUM_PIECES for index in range(_NUM_PIECES + 1)]
        for index, (start, end) in enumerate(itertools.pairwise(ends)):
            cut = max(start, end - (num_tokens + index) // _NUM_PIECES)
            rest += self._within(start, cut)
            taken += self._within(cut, end)
        return TokenCorpus(rest), TokenCorpus(taken)

    def pieces(self) -> Pieces:
        """All ids, each range with its position in its shard. Raises like `read`."""
        return [
            (span.start, self.read(start, span.length).astype(_KEPT_DTYPE).tobytes())
            for span, start in zip(self._spans, self._starts, strict=False)
        ]

    def found(self, pieces: Pieces) -> Pieces:
        """The `pieces` that one of these whole shards has where they once were. Raises like `read`."""
        return [each for each in pieces if any(self._has(index, *each) for index in range(len(self._spans)))]

    def without(self, pieces: Pieces) -> TokenCorpus:
        """The rest of whole shards, some of which may have these `pieces` where they once were. Raises like `read`."""
        rest = []
        for index, (shard, _, length) in enumerate(self._spans):
            start = 0
            for place, piece in sorted(pieces):
                if start <= place and self._has(index, place, piece):
                    rest.append(_Span(shard, start, place - start))
                    start = place + len(np.frombuffer(piece, _KEPT_DTYPE))
            rest.append(_Span(shard, start, length - start))
        return TokenCorpus(rest)

    def _has(self, index: int, place: int, piece: bytes) -> bool:
        ids_N = np.frombuffer(piece, _KEPT_DTYPE)
        first_N, fits = ids_N[:_COMPARED_TOKENS], place + len(ids_N) <= self._spans[index].length
        return fits and np.array_equal(self.read(self._starts[index] + place, len(first_N)), first_N)

    def _within(self, start: int, end: int) -> Iterator[_Span]:
        index = bisect.bisect_right(self._starts, start) - 1
        while start < end:
            span, skipped = self._spans[index], start - self._starts[index]
            length = min(end - start, span.length - skipped)
            yield _Span(span.shard, span.start + skipped, length)
            start, index = start + length, index + 1


def split_corpus_of_ids(
    files: SiteShards,
    task: LanguageModelConfig,
    vocabulary_size: int,
    unpacked_folder: Callable[[], Path] | None,
    keep: Keep | None = None,
) -> tuple[TokenCorpus, Tokens | None]:
    """Open and check a site's shards.

    Args:
        files: The shards.
        task: The site's task.
        vocabulary_size: The number of tokens that the model knows.
        unpacked_folder: Returns where copies of Parquet files may be kept. Without it, their ids are only counted.
        keep: May replace the held-out pieces by those of earlier launches.

    Returns:
        The ids to train on, and those to evaluate on; None if `task.held_out` is text.

    Raises:
        DataError: A shard is damaged, or has an id beyond the vocabulary.
    """

    def corpus_of(paths: Sequence[Path]) -> TokenCorpus:
        spans = []
        for path in paths:
            shard = open_shard(path, vocabulary_size, dtype=task.token_dtype, column=task.text_column)
            if isinstance(shard, ColumnShard) and unpacked_folder is not None:
                shard = shard.unpack(unpacked_folder())
            else:
                shard.check(max(1, _MAX_CHECKED_TOKENS // len(paths)))
            spans.append(_Span(shard, 0, shard.num_tokens))
        return TokenCorpus(spans)

    train = corpus_of(files.train)
    if files.held_out:
        held_out = corpus_of(files.held_out)
        is_small = len(held_out) <= task.max_held_out_bytes
        return train, held_out if is_small else held_out.split(task.max_held_out_bytes)[1]
    if task.held_out:
        return train, None
    rest, held_out = train.split(min(task.max_held_out_bytes, len(train) // _HELD_OUT_SHARE))
    if keep is None or (kept := keep(pieces := held_out.pieces(), train.found)) == pieces:
        return rest, held_out
    ids_N = np.frombuffer(b"".join(piece for _, piece in kept), _KEPT_DTYPE)
    return train.without(kept), TokensInMemory(torch.from_numpy(ids_N.astype(np.int64)))
