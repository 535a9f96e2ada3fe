"""Tiny models with random weights, saved as the hub has them, and what tests need to train them in their own process."""

from __future__ import annotations

import json
import string
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from helpers import lone_sites
from helpers.lone_sites import spec_of as spec_of
from torch import nn

from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.model_folder import find_model
from p2pcodistill.training.tasks.saved import PredictedRows

CPU = torch.device("cpu")
TEMPLATE = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)
_SIZES = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}


def save_encoder(folder: Path, *, seed: int = 0) -> Path:
    """A BERT that reads letter by letter, and at most 32 tokens."""
    letters = string.ascii_lowercase + string.digits
    pieces = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{letter}" for letter in letters)]
    transformers.BertTokenizer(vocab={piece: i for i, piece in enumerate(pieces)}).save_pretrained(folder)
    torch.manual_seed(seed)
    config = transformers.BertConfig(vocab_size=len(pieces), max_position_embeddings=32, **_SIZES)
    transformers.BertModel(config).save_pretrained(folder)
    return folder


def save_sentence_encoder(folder: Path, **pooling: object) -> Path:
    """The same with the file in which sentence-transformers says how it pools; by default, by the mean."""
    (save_encoder(folder) / "1_Pooling").mkdir()
    declared = pooling or {"pooling_mode_cls_token": False, "pooling_mode_mean_tokens": True}
    (folder / "1_Pooling" / "config.json").write_text(json.dumps(declared))
    return folder


def save_causal_model(folder: Path, *, template: str | None = TEMPLATE) -> Path:
    """A Llama that reads byte by byte."""
    pieces = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({piece: i for i, piece in enumerate(pieces)}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(["<|start|>", "<|end|>"])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token="<|end|>")
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, initializer_range=0.3, **_SIZES
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def run_card(folder: Path, **replaced: str) -> dict[str, Any]:
    """Run the code in the card of the model in `folder`, and return its variables."""
    code = (folder / "README.md").read_text().partition("```python\n")[2].partition("```")[0]
    for old, new in {"model": str(folder), **replaced}.items():
        code = code.replace(f'"{old}"', repr(new))
    exec(code, used := {})
    return used


def save_image_model(folder: Path, kind: str = "resnet") -> Path:
    """A ResNet, a DINOv2 without a head, or a ViT, for pictures of 16 x 16 pixels."""
    torch.manual_seed(0)
    if kind == "resnet":
        config = transformers.ResNetConfig(
            embedding_size=8, hidden_sizes=[16], depths=[1], layer_type="basic"
        )
        transformers.ResNetForImageClassification(config).save_pretrained(folder)
        processor = {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 16}}
    else:
        described = transformers.AutoConfig.for_model(kind, image_size=16, patch_size=8, **_SIZES)
        transformers.AutoModel.from_config(described).save_pretrained(folder)
        processor = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (folder / "preprocessor_config.json").write_text(json.dumps(processor | {"image_mean": [0.4, 0.5, 0.6]}))
    return folder


def train_and_load(keys: dict[str, Any], folder: Path, **training: Any) -> tuple[Any, nn.Module, Any]:
    """Train a task in the reference loop, which saves its model in `folder`. Returns the task, its model in eval mode, and
    that model as `evaluate` and `predict` load it."""
    loop = lone_sites.train_alone(keys, folder, **{"warmup_steps": 0, "batch_size": 8, **training})
    config, path = find_model(folder)
    return loop._task, loop.model.eval(), saved_module(config.name).load(config, path, CPU)


def columns_of(batches: Iterable[PredictedRows]) -> dict[str, list[Any]]:
    """All columns that `predict` would write."""
    columns: dict[str, list[Any]] = {}
    for batch in batches:
        for name, cells in {**batch.given, **batch.added}.items():
            columns.setdefault(name, []).extend(cells)
    return columns


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> Path:
    """Write JSON Lines."""
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path
