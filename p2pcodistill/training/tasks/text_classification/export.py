"""Makes the folder of a `PooledClassifier` one that the classifiers of transformers and PEFT load rightly, or else refuse.

These classifiers read the first token, and would put a random head on a bare encoder without an error. BERT's can hold our
model with one more layer, whose weights are set by hand. Its attention weighs all tokens alike, so it takes their mean. Its
LayerNorm centres and scales that mean, to values so small that the pooler's tanh leaves them as they are. With adapters,
PEFT's `layer_replication` adds the layer; PEFT finds the layers of no other kind of encoder inside a classifier.

Axes of tensors: D features, F units of the feed-forward block.
"""

from __future__ import annotations

import copy
import json
import math
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.text_classification.network import ENCODER_FOLDER, PooledClassifier

_MEAN_GAIN = 2048.0
"""By this factor, the mean outweighs the first token, which the residual connection adds. More might overflow float16."""
_TANH_INPUT_SCALE = 1 / 256
_PEFT_PREFIX = "base_model.model."
_REFUSED_TYPE = "pooled classifier: load this folder with p2pcodistill.load_model"
"""The error of transformers quotes a `model_type` that it does not know."""


def fits_transformers(model: PooledClassifier) -> bool:
    """Whether a classifier of transformers can compute what `model` does."""
    config = model.network.config
    return config.model_type == "bert" and not config.is_decoder and model.pooling in ("mean", "first")


def write_refusal(model: PooledClassifier, folder: Path) -> None:
    """Write a configuration at which the loaders of transformers stop. It still names the classes."""
    described = {"model_type": _REFUSED_TYPE, "id2label": model.network.config.id2label}
    (folder / "config.json").write_text(json.dumps(described, indent=2) + "\n", encoding="utf-8")


def write_classifier(model: PooledClassifier, folder: Path) -> None:
    """Write `model`, which `fits_transformers`, as a BertForSequenceClassification or as adapters for one.

    The encoder has to be in its subfolder already.
    """
    config, encoder = copy.deepcopy(model.network.config), folder / ENCODER_FOLDER
    depth, added = config.num_hidden_layers, _added_weights(model)
    if model.has_adapters:
        file, prefix = "adapter_model.safetensors", _PEFT_PREFIX
        settings = read_json(encoder / "adapter_config.json") | {
            "task_type": "SEQ_CLS",
            "layer_replication": [[0, depth], [depth - 1, depth]],
            "modules_to_save": [f"encoder.layer.{depth}", "pooler", "classifier"],
        }
        (folder / "adapter_config.json").write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")
    else:
        file, prefix = "model.safetensors", ""
        config.num_hidden_layers, config.architectures = depth + 1, ["BertForSequenceClassification"]
    trained = {
        f"bert.{name.removeprefix(prefix)}": tensor
        for name, tensor in load_file(encoder / file).items()
        if "pooler" not in name.split(".")
    }
    tensors = {prefix + name: tensor for name, tensor in (trained | added).items()}
    save_file(tensors, folder / file, metadata={"format": "pt"})
    config.save_pretrained(folder)


def _added_weights(model: PooledClassifier) -> dict[str, Tensor]:
    """The layer that pools, the pooler and the head, by their names in the classifier."""
    config: Any = model.network.config
    size, layer = config.hidden_size, f"bert.encoder.layer.{config.num_hidden_layers}"
    identity_DD, ones_D = torch.eye(size, device="cpu"), torch.ones(size, device="cpu")
    zeros_FD = torch.zeros(config.intermediate_size, size, device="cpu")
    gain = _MEAN_GAIN if model.pooling == "mean" else 0.0
    weights = {
        f"{layer}.attention.self.query": 0 * identity_DD,
        f"{layer}.attention.self.key": 0 * identity_DD,
        f"{layer}.attention.self.value": identity_DD,
        f"{layer}.attention.output.dense": gain * identity_DD,
        f"{layer}.attention.output.LayerNorm": ones_D,
        f"{layer}.intermediate.dense": zeros_FD,
        f"{layer}.output.dense": zeros_FD.T,
        f"{layer}.output.LayerNorm": _TANH_INPUT_SCALE * ones_D,
        "bert.pooler.dense": identity_DD,
    }
    added = {
        # A LayerNorm leaves the length sqrt(size), and the head expects 1.
        "classifier.weight": model.head.weight.detach().cpu() / (_TANH_INPUT_SCALE * math.sqrt(size)),
        "classifier.bias": model.head.bias.detach().cpu(),
    }
    for name, weight in weights.items():
        added[f"{name}.weight"] = weight.clone(memory_format=torch.contiguous_format)
        added[f"{name}.bias"] = weight.new_zeros(len(weight))
    return added
