"""Runs a language model on plain token ids, and samples text from it.

Axes of tensors: B sequences, T tokens of a sequence, V tokens of the vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.losses.head_logits import gather_logits
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.core.models.forward import Forward, State
from p2pcodistill.core.models.sharding import has_shards

Write: TypeAlias = Callable[[nn.Module, int, int], Tensor]
"""(teacher, num_rows, num_tokens) -> token ids of that shape."""

TEMPERATURE = 0.8
"""The sampling temperature. Below 1, the text stays closer to the model's training data."""
_PRIME = (1 << 24) - 3
CACHE_KEYS = ("cache", "past_key_values", "cache_params", "state")
"""The names under which transformers models return their cache. An output may also accept deprecated names, with a
warning."""


def tokens_in(inputs: Any, targets: Any) -> Tensor:
    """The tokens_BT of a batch. Raises ValueError if its inputs are something else."""
    if isinstance(inputs, tuple) and len(inputs) == 2 and inputs[1] is targets:  # as nanoGPT takes them
        inputs = inputs[0]
    inputs = getattr(inputs, "keywords", inputs)  # the arguments of a call that a Trainer has made
    tokens_BT = inputs.get("input_ids") if isinstance(inputs, Mapping) else inputs
    if not isinstance(tokens_BT, Tensor) or tokens_BT.ndim != 2 or tokens_BT.is_floating_point():
        raise ValueError("the inputs are neither a matrix of token ids nor a dict with input_ids")
    return tokens_BT


def _is_of_transformers(model: Any) -> bool:
    return hasattr(model, "can_generate") and bool(model.can_generate())


def _uniform(shape: tuple[int, ...], seed: int, tokens_BT: Tensor) -> Tensor:
    """Return random numbers in [0, 1) on the device of `tokens_BT`. They depend on the `seed` and on the tokens, but
    computing them does not synchronise with the device.

    Ranks that share a batch, as under tensor parallelism, have to draw the same text, and other ranks should not.
    """
    pairs = torch.randint(_PRIME, (2, *shape), generator=torch.Generator().manual_seed(seed), device="cpu")
    factors, offsets = to_device(pairs, tokens_BT.device)
    drawn: Tensor = (tokens_BT.sum() % _PRIME * factors + offsets) % _PRIME
    return drawn.float() / _PRIME


class TextRunner:
    """Calls models with token ids in the form of `inputs`, which are those of a batch that `forward` takes."""

    def __init__(self, forward: Forward, inputs: Any) -> None:
        self._forward = forward
        self._takes_keywords = isinstance(getattr(inputs, "keywords", inputs), Mapping)
        self._takes_targets = type(inputs) is tuple
        self.lacks_cache = False
        """Whether a model has no cache, so that it had to process the whole prefix again for each token."""

    def run(self, model: nn.Module, tokens_BT: Tensor, state: State = None) -> tuple[Tensor, State]:
        """The logits_BTV, which may be sharded or `HeadLogits`, and the next state."""
        if _is_of_transformers(model):
            return model(input_ids=tokens_BT, use_cache=False).logits, None
        inputs: Any = (tokens_BT, tokens_BT) if self._takes_targets else tokens_BT
        if self._takes_keywords:
            inputs = {"input_ids": tokens_BT, "attention_mask": torch.ones_like(tokens_BT)}
        return self._forward(model, inputs, state)

    def sample(self, model: nn.Module, like_BT: Tensor, num_rows: int, seed: int) -> Tensor:
        """Sample `num_rows` sequences with the length of those in `like_BT`, each starting with a random token of
        `like_BT`. They continue after an end-of-text token, as packed sequences do."""
        if not has_shards(model):  # a sharded model's submodules cannot run on their own
            model = next(filter(_is_of_transformers, model.modules()), model)
        draws_TB1 = _uniform((like_BT.shape[1], num_rows, 1), seed, like_BT)
        tokens = [like_BT.flatten()[(draws_TB1[0] * like_BT.numel()).long() % like_BT.numel()]]
        cache = None
        for draws_B1 in draws_TB1[1:]:
            logits_BTV, cache = self._extend(
                model, torch.cat(tokens, 1) if cache is None else tokens[-1], cache
            )
            self.lacks_cache |= cache is None
            logits_BV = gather_logits(logits_BTV, keeps_head=False)[:, -1].float()
            # Unlike `multinomial`, this cannot fail on logits that are not finite. It sums integers, because
            # deterministic mode may refuse a floating-point `cumsum` on CUDA.
            shares_BV = (logits_BV / TEMPERATURE).softmax(-1).nan_to_num()
            sums_BV = (shares_BV * 2.0**40).long().cumsum(-1).to(draws_B1.device)
            tokens.append((sums_BV < draws_B1 * sums_BV[:, -1:]).sum(-1, keepdim=True, dtype=like_BT.dtype))
        return torch.cat(tokens, 1)

    def _extend(self, model: Any, tokens_BT: Tensor, cache: State) -> tuple[Tensor, State]:
        """The logits of tokens that follow those in `cache`, and the next cache; None if the model keeps none."""
        if _is_of_transformers(model):
            output = model(input_ids=tokens_BT, use_cache=True, **cache or {})
            return output.logits, next(({key: output[key]} for key in CACHE_KEYS if key in output), None)
        if cache is None and hasattr(model, "empty_writing_state"):
            cache = model.empty_writing_state()
        return self.run(model, tokens_BT, cache)
