"""Tiny models with random weights, saved as the hub has them, and what tests need to train them in their own process."""

from __future__ import annotations

import string
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from lone_sites import spec_of as spec_of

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
