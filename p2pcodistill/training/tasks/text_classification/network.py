"""The two kinds of classifiers of texts: one of transformers, and an encoder with a pooling and a linear head.

Axes of tensors: B texts of a batch, T tokens, D features, K classes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.text_classification import Pooling
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel

HEAD_FILE = "head.safetensors"
ENCODER_FOLDER = "encoder"
POOLING_IN_WORDS: dict[Pooling, str] = {
    "model": "what the model's own classifier reads",
    "mean": "the mean over the tokens",
    "first": "the first token",
    "last": "the last token",
    "max": "the maximum over the tokens",
}
_HEAD_DEVIATION = 0.5
"""Of a random head. Embeddings have the length 1, so with the usual small weights, all logits would long stay near 0."""


class TextClassifier(NetworkModel):
    """Called as `model(tokens_BT, mask_BT)`; returns logits_BK."""

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor) -> Tensor:
        """`mask_BT` is 0 for padding."""
        logits_BK: Tensor = self.network(input_ids=tokens_BT, attention_mask=mask_BT).logits
        return logits_BK


class PooledClassifier(NetworkModel):
    """The same around an `encoder`, whose tokens are pooled and scaled to the length 1, as sentence-transformers does.

    The pooled vector is centred first. That costs one of its dimensions, and lets a LayerNorm do the scaling in `export.py`.
    """

    network_folder = ENCODER_FOLDER

    def __init__(self, encoder: Any, pooling: Pooling, num_classes: int) -> None:
        super().__init__(encoder)
        self.pooling = pooling
        self.head = nn.Linear(encoder.config.hidden_size, num_classes)
        nn.init.normal_(self.head.weight, std=_HEAD_DEVIATION)
        for name, parameter in encoder.named_parameters():
            if "pooler" in name.split("."):  # it gets no gradient, for which DDP would wait
                parameter.requires_grad_(False)

    def forward(self, tokens_BT: Tensor, mask_BT: Tensor) -> Tensor:
        """`mask_BT` is 0 for padding, which is at the end."""
        states_BTD = self.network(input_ids=tokens_BT, attention_mask=mask_BT).last_hidden_state
        if self.pooling == "mean":
            pooled_BD = (states_BTD * mask_BT[..., None]).sum(1)
        elif self.pooling == "max":
            pooled_BD = states_BTD.masked_fill(mask_BT[..., None] == 0, -torch.inf).amax(1)
        elif self.pooling == "last":
            pooled_BD = states_BTD.take_along_dim(mask_BT.sum(1)[:, None, None] - 1, 1)[:, 0]
        else:
            pooled_BD = states_BTD[:, 0]
        pooled_BD = pooled_BD.float()
        logits_BK: Tensor = self.head(functional.normalize(pooled_BD - pooled_BD.mean(1, keepdim=True)))
        return logits_BK

    def save_head(self, folder: Path) -> None:
        """Write the head into the model's `folder`."""
        tensors = {name: tensor.detach().cpu() for name, tensor in self.head.named_parameters()}
        save_file(tensors, folder / HEAD_FILE)

    def load_head(self, folder: Path) -> None:
        """The inverse of `save_head`. Raises ConfigError."""
        try:
            saved = load_file(folder / HEAD_FILE)
            self.head.load_state_dict({name: saved[name] for name in ("weight", "bias")}, strict=False)
        except OSError, SafetensorError, KeyError, RuntimeError:
            raise ConfigError(
                f"{folder / HEAD_FILE} is missing, corrupted or of another model: copy the whole folder again"
            ) from None
