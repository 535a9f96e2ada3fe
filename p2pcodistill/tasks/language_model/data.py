"""One rank's text as tokens: what it trains on, what is only distilled on, and what is held out."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import Tensor

from p2pcodistill.config.site import TrainingConfig
from p2pcodistill.config.tasks import LanguageModelConfig
from p2pcodistill.tasks.language_model.hub_text import (
    ShuffledDocuments,
    count_documents,
    shard_documents,
    take_held_out,
)
from p2pcodistill.tasks.language_model.site_text import (
    comes_from_hub,
    load_held_out,
    load_site_text,
    load_unlabelled,
    require_enough_text,
    require_held_out,
)
from p2pcodistill.tasks.language_model.text import Documents
from p2pcodistill.tasks.language_model.token_streams import DocumentStreams, Streams, TokenStreams, as_tensor
from p2pcodistill.tasks.language_model.vocabulary import Vocabulary


class LanguageData:
    """`streams` is the text to train on, `unlabelled` the text for distillation alone, if any, and `held_out` the text to
    evaluate on, as tokens."""

    def __init__(
        self,
        config: LanguageModelConfig,
        training: TrainingConfig,
        vocabulary: Vocabulary,
        *,
        rank: int,
        num_ranks: int,
    ) -> None:
        """Read the text. Raises DataError if there is too little."""
        self._config, self._training = config, training
        self._vocabulary = vocabulary
        self._rank, self._num_ranks = rank, num_ranks
        self.streams: Streams
        self.num_windows: int | None = None
        """How many windows the text to train on has; None if it is streamed, and its length unknown."""
        if comes_from_hub(config.data) and config.max_data_bytes is None:
            held_out = self._read_held_out()
            self.streams = self._stream(
                config.data,
                shards=config.shards or tuple(range(config.num_shards)),
                num_shards=config.num_shards,
                keeps_held_out=not config.held_out,
                batch_size=training.batch_size,
                seed=training.seed,
            )
        else:
            text = load_site_text(config)
            held_out = text.held_out_documents
            tokens = as_tensor(vocabulary.encode_documents(text.train_documents))
            self.streams = self._cut(tokens, config.data, training.batch_size, training.seed)
            self.num_windows = len(tokens) // config.window_tokens
        self.held_out = as_tensor(vocabulary.encode_documents(held_out))
        self.num_held_out_bytes = sum(map(len, held_out))
        require_held_out(len(self.held_out), config)
        self.unlabelled: Streams | None = None
        if config.unlabelled:
            batch_size, seed = config.unlabelled_batch_size or training.batch_size, training.seed + 1
            if comes_from_hub(config.unlabelled) and config.max_data_bytes is None:
                self.unlabelled = self._stream(config.unlabelled, batch_size=batch_size, seed=seed)
            else:
                tokens = as_tensor(vocabulary.encode_documents(load_unlabelled(config)))
                self.unlabelled = self._cut(tokens, config.unlabelled, batch_size, seed)

    def _cut(self, tokens: Tensor, source: tuple[Path, ...], batch_size: int, seed: int) -> TokenStreams:
        """Streams over text that is held in memory."""
        require_enough_text(
            len(tokens), source, self._config, batch_size=batch_size, num_ranks=self._num_ranks
        )
        return TokenStreams(
            tokens,
            batch_size=batch_size,
            window_tokens=self._config.window_tokens,
            seed=seed,
            rank=self._rank,
            num_ranks=self._num_ranks,
        )

    def _read_held_out(self) -> Documents:
        config = self._config
        if config.held_out:
            return load_held_out(config)
        return take_held_out(config.data, config.text_column, config.max_held_out_bytes)

    def _stream(
        self,
        entries: tuple[Path, ...],
        *,
        shards: tuple[int, ...] = (0,),
        num_shards: int = 1,
        keeps_held_out: bool = False,
        batch_size: int,
        seed: int,
    ) -> DocumentStreams:
        """Streams over data sets that are not loaded into memory."""
        config = self._config

        def documents_of(epoch: int, position: dict[str, Any] | None) -> ShuffledDocuments:
            return shard_documents(
                entries,
                config.text_column,
                shards=shards,
                num_shards=num_shards,
                keeps_held_out=keeps_held_out,
                seed=(seed * 1_000_003 + epoch) % 2**31,
                position=position,
            )

        num_documents = count_documents(entries, keeps_held_out=keeps_held_out)
        return DocumentStreams(
            documents_of,
            self._vocabulary,
            batch_size=batch_size,
            window_tokens=config.window_tokens,
            rank=self._rank,
            num_ranks=self._num_ranks,
            num_documents=num_documents and num_documents * len(shards) // num_shards,
        )
