"""Texts as the tokens of a pretrained model, each cut at a limit, and padded batches of them.

Axes of tensors: N texts, B of a batch, T tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

_BATCH_TEXTS = 1024
"""Texts that are tokenized at once: what a tokenizer returns is many times as large as the text."""


class TokenizedTexts:
    """`num_cut` texts are longer than `max_tokens`, which includes the tokens that the model needs at both ends."""

    def __init__(self, texts: Sequence[str], tokenizer: Any, *, max_tokens: int) -> None:
        self._pad_token: int = tokenizer.pad_token_id
        self.num_cut = 0
        tokens: list[Tensor] = []
        for start in range(0, len(texts), _BATCH_TEXTS):
            batch = list(texts[start : start + _BATCH_TEXTS])
            for text, ids in zip(batch, tokenizer(batch)["input_ids"], strict=True):
                if len(ids) > max_tokens:
                    self.num_cut += 1
                    ids = tokenizer(text, truncation=True, max_length=max_tokens)["input_ids"]
                tokens.append(torch.tensor(ids or [self._pad_token], dtype=torch.int32))
        self._tokens = torch.cat(tokens)
        self.lengths_N = torch.tensor([*map(len, tokens)])
        self._starts = [0, *itertools.accumulate(map(len, tokens))]

    def __len__(self) -> int:
        return len(self.lengths_N)

    def read(self, indices_B: Tensor) -> tuple[Tensor, Tensor]:
        """(tokens_BT, mask_BT) of these texts, as int64. The mask is 0 where shorter texts are padded."""
        rows = [self._tokens[self._starts[index] : self._starts[index + 1]] for index in indices_B.tolist()]
        tokens_BT = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=self._pad_token)
        mask_BT = torch.arange(tokens_BT.shape[1]) < self.lengths_N[indices_B, None]
        return tokens_BT.long(), mask_BT.long()
