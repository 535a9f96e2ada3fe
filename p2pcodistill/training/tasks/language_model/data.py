"""One rank's text as tokens: what it trains on, what is only distilled on, and what is held out."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks.language_model import KEYS_OF_THE_TEXT, LanguageModelConfig
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.migrations.training_state import with_text
from p2pcodistill.training.data.examples import half_of
from p2pcodistill.training.data.kept_split import KeptSplit
from p2pcodistill.training.tasks.language_model.hub_text import (
    ShuffledDocuments,
    count_documents,
    shard_of,
    take_held_out,
)
from p2pcodistill.training.tasks.language_model.passages import (
    MIN_WINDOWS_FOR_STATE,
    PassageStreams,
    Tokens,
    TokensInMemory,
)
from p2pcodistill.training.tasks.language_model.site_text import (
    comes_from_hub,
    load_held_out,
    load_site_text,
    load_unlabelled,
    require_enough_text,
    require_held_out,
)
from p2pcodistill.training.tasks.language_model.text import Documents
from p2pcodistill.training.tasks.language_model.token_corpus import split_corpus_of_ids
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards
from p2pcodistill.training.tasks.language_model.token_streams import (
    DocumentStreams,
    TokenBatchSource,
    TokenStreams,
    as_tensor,
)
from p2pcodistill.training.tasks.language_model.vocabulary import Vocabulary

_HALVED_WINDOWS = 8
"""Held-out text is halved in passages of so many windows."""
_UNPACKED_FOLDER = "token-ids"


class LanguageData:
    """`streams` is the text to train on, `unlabelled` the text for distillation alone, if any, and `held_out` the text to
    evaluate on, as tokens."""

    def __init__(
        self,
        config: LanguageModelConfig,
        spec: GroupSpec,
        vocabulary: Vocabulary,
        *,
        rank: int,
        num_ranks: int,
    ) -> None:
        """Read the text. Raises DataError if there is too little."""
        self._config, self._spec, training = config, spec, spec.training
        self._vocabulary = vocabulary
        self._rank, self._num_ranks = rank, num_ranks
        self.streams: TokenBatchSource
        self._in_memory: tuple[Tensor, TokenBatchSource] | None = None  # the text, and streams over all of it
        self.num_windows: int | None = None
        """How many windows the text to train on has; None if it is streamed, and its length unknown."""
        self.description_lines: tuple[str, ...] = ()
        held_out: Documents | Tokens
        files, split = find_site_shards(config), KeptSplit(spec.training_folder)
        if files is not None:
            keep = partial(split.pieces, "ids")
            corpus, ids = split_corpus_of_ids(files, config, vocabulary.size, self._unpacked_folder, keep)
            held_out = load_held_out(config) if ids is None else ids
            self.streams = passages = self._divide(corpus)
            self.num_windows = passages.num_windows
            self.description_lines = (
                f"{len(corpus)} token ids to train on, from {len(files.train)} file(s)",
            )
        elif comes_from_hub(config.data) and config.max_data_bytes is None:
            if config.held_out:
                held_out = load_held_out(config)
            else:
                held_out = take_held_out(config.data, config.text_column, config.max_held_out_bytes)
            self.streams = self._stream(
                config.data,
                shards=config.shards or tuple(range(config.num_shards)),
                num_shards=config.num_shards,
                keeps_held_out=not config.held_out,
                batch_size=training.batch_size,
                seed=training.seed,
            )
        else:
            text = load_site_text(config, partial(split.pieces, "text"))
            held_out = text.held_out_documents
            tokens = as_tensor(vocabulary.encode_documents(text.train_documents))
            self.streams = self._cut(tokens, config.data, training.batch_size, training.seed)
            self.num_windows = len(tokens) // config.window_tokens
            self._in_memory = tokens, self.streams
            # Other members of a global model may hold the same text. Students gain from reading it in orders of their own.
            has_company = spec.global_model is not None and spec.place.num_members > 1
            is_divisible = config.sees_windows or self.num_windows >= MIN_WINDOWS_FOR_STATE
            if has_company and is_divisible and config.data and not config.shards:
                self.streams = self._divide(TokensInMemory(tokens), takes_shards=False)
        if not isinstance(held_out, tuple):
            self.held_out = torch.from_numpy(held_out.read(0, len(held_out)))
            self.num_held_out_bytes = max(1, vocabulary.count_bytes(self.held_out.tolist()))
        else:
            self.held_out = as_tensor(vocabulary.encode_documents(held_out))
            self.num_held_out_bytes = sum(map(len, held_out))
        if config.held_out_half:
            parts = torch.split(self.held_out, _HALVED_WINDOWS * config.window_tokens)
            self.held_out = torch.cat([parts[index] for index in half_of(len(parts), config.held_out_half)])
            self.num_held_out_bytes = max(1, vocabulary.count_bytes(self.held_out.tolist()))
        require_held_out(len(self.held_out), config)
        self.unlabelled: TokenBatchSource | None = None
        if config.unlabelled:
            batch_size, seed = config.unlabelled_batch_size or training.batch_size, training.seed + 1
            if comes_from_hub(config.unlabelled) and config.max_data_bytes is None:
                self.unlabelled = self._stream(config.unlabelled, batch_size=batch_size, seed=seed)
            else:
                tokens = as_tensor(vocabulary.encode_documents(load_unlabelled(config)))
                self.unlabelled = self._cut(tokens, config.unlabelled, batch_size, seed)

    def state_dict(self) -> dict[str, Any]:
        """The position of `streams`, and in which text."""
        text = self._config.model_dump(mode="json", include={*KEYS_OF_THE_TEXT})
        return self.streams.state_dict() | {"text": text, "num_windows": self.num_windows}

    def resume(self, state: dict[str, Any]) -> None:
        """Continue from such a position, unless it is in another text."""
        if self._goes_on_from(state):
            self.streams.load_state_dict(state)

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """The same for the positions of another number of ranks."""
        if self._goes_on_from(states[0]):
            self.streams.resume_from_ranks(states)

    def _goes_on_from(self, state: dict[str, Any]) -> bool:
        """Choose the `streams` for this position, or else tell the user that it is dropped."""
        if self._has_text_of(state):
            self._keep_order_of(state)
            return True
        warning = "this site has other data now, and reads them from their start; its learning rate's schedule goes on"
        if not self._config.held_out:
            warning += (
                ". Without task.held_out, the validation text may have changed, too: a jump of its loss is no reason to "
                "roll back"
            )
        warn(warning)
        return False

    def _has_text_of(self, state: dict[str, Any]) -> bool:
        """Data that have grown in their place, or that have only moved, are the same."""
        own = self.state_dict()
        state = with_text(state, own, is_in_memory=self._in_memory is not None)

        def without_folders(of: dict[str, Any]) -> tuple[object, ...]:
            names = [Path(entry).name for entry in of["text"]["data"]]
            return of["text"] | {"data": names}, of["num_windows"]

        has_moved = self.num_windows is not None and without_folders(state) == without_folders(own)
        return has_moved or state["text"] == own["text"]

    def _keep_order_of(self, state: dict[str, Any]) -> None:
        """A site goes on in the order that it has begun, even if the other members have all come or gone since."""
        if self._in_memory is not None:
            tokens, self.streams = self._in_memory
            if "epoch" not in state:
                self.streams = self._divide(TokensInMemory(tokens), takes_shards=False)

    def _unpacked_folder(self) -> Path:
        """Where the ids of Parquet files are kept: in the run folder, or in a temporary one if a check has none yet."""
        if self._spec.model_path.parent.is_dir():
            return self._spec.model_path.with_name(_UNPACKED_FOLDER)
        folder = tempfile.mkdtemp(prefix="p2pcodistill-")
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        return Path(folder)

    def _divide(self, tokens: Tokens, *, takes_shards: bool = True) -> PassageStreams:
        """Streams that begin with this site's part of `tokens`."""
        config, spec = self._config, self._spec
        shards, num_shards = (
            (config.shards, config.num_shards) if takes_shards and config.shards else ((0,), 1)
        )
        num_tokens = (
            len(tokens) // num_shards * len(shards) if len(tokens) > num_shards * config.window_tokens else 0
        )
        batch_size = spec.training.batch_size
        require_enough_text(num_tokens, config.data, config, batch_size=batch_size, num_ranks=self._num_ranks)
        return PassageStreams(
            tokens,
            spec.place,
            stage=1 if spec.global_model is None else spec.global_model.stage,
            shards=shards,
            num_shards=num_shards,
            batch_size=batch_size,
            window_tokens=config.window_tokens,
            carries_state=not config.sees_windows,
            rank=self._rank,
            num_ranks=self._num_ranks,
        )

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

        def accepts(document: bytes) -> bool:
            return shard_of(document, num_shards, keeps_held_out=keeps_held_out) in shards

        def documents_of(epoch: int, position: dict[str, Any] | None) -> ShuffledDocuments:
            order = (seed * 1_000_003 + epoch) % 2**31
            return ShuffledDocuments(
                entries, config.text_column, seed=order, accepts=accepts, position=position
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
