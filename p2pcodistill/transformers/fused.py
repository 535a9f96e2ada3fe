"""The last layer of a language model of `transformers`, whose trainer has fused that layer with the loss (TRL, Liger)."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.losses.head_logits import HeadLogits

_MULTIPLIERS = ("logit_scale", "output_multiplier", "lm_head_multiplier")


def has_plain_head(model: Any) -> bool:
    """Whether the model, without wrappers, is a causal body and a linear layer, and can leave out logits when it teaches."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    return (
        getattr(type(head), "forward", None) is nn.Linear.forward
        and model.can_generate()
        and not model.config.is_encoder_decoder
        and {*model.children()} == {model.base_model, head}
        and "logits_to_keep" in inspect.signature(type(model).forward).parameters
    )


def head_logits(model: Any, body_output: Any) -> HeadLogits:
    """The logits of a model that `has_plain_head`, given what its body has returned."""
    head, config = model.get_output_embeddings(), model.config.get_text_config()
    scale = next((value for key in _MULTIPLIERS if (value := getattr(config, key, None)) is not None), None)
    if scale is None and (scaling := getattr(config, "logits_scaling", None)) is not None:
        scale = scaling if config.model_type == "hyperclovax" else 1 / scaling
    cap = getattr(config, "final_logit_softcapping", None)
    transform = None if scale is None and cap is None else functools.partial(_scale_and_cap, scale, cap)
    return HeadLogits(body_output[0], head.weight, head.bias, transform)


def teach(
    outermost: nn.Module, model: Any, arguments: tuple[Any, ...], keywords: Mapping[str, Any]
) -> HeadLogits:
    """Run a teacher without computing its logits. `outermost` is called, because adapters and FSDP2 need that."""
    outputs: list[Any] = []
    with model.base_model.register_forward_hook(lambda _, __, output: outputs.append(output)):
        outermost(*arguments, **{**keywords, "logits_to_keep": 1})
    return head_logits(model, outputs[-1])


def _scale_and_cap(scale: float | None, cap: float | None, logits: Tensor) -> Tensor:
    logits = logits if scale is None else logits * scale
    return logits if cap is None else torch.tanh(logits / cap) * cap
