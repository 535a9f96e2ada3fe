"""Sites can tell whether their models fit together, whatever their data and paths are."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.model_digest import digest_model
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.training.config.clicks import ClicksConfig


def test_only_what_decides_the_model_counts(tmp_path: Path) -> None:
    digest = digest_model(LanguageModelConfig(hidden_size=8))

    same = LanguageModelConfig(hidden_size=8, data=(tmp_path,), max_data_bytes=5, num_heads=2, model="lstm")
    assert digest_model(same) == digest
    others = [
        LanguageModelConfig(),
        LanguageModelConfig(hidden_size=8, model="transformer"),
        LanguageModelConfig(hidden_size=8, num_layers=3),
        ClicksConfig(name="clicks"),
    ]
    assert len({digest, *map(digest_model, others)}) == 5


def test_files_count_by_their_content(tmp_path: Path) -> None:
    def digest(site: str, content: str) -> bytes:
        path = tmp_path / site / "vocabulary.json"
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
        return digest_model(LanguageModelConfig(vocabulary=path))

    assert digest("berlin", "pieces") == digest("tokyo", "pieces")
    assert digest("berlin", "pieces") != digest("tokyo", "others")


def test_the_folder_of_a_pretrained_model_counts_by_its_content_and_not_by_its_name(tmp_path: Path) -> None:
    def digest(name: str, config: str = "{}", weights: bytes = b"1") -> bytes:
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        (folder / "config.json").write_text(config)
        (folder / "model.safetensors").write_bytes(bytes(3 << 20) + weights)
        return digest_model(LanguageModelConfig(pretrained=str(folder)))

    assert digest("model") == digest("copy")
    assert len({digest("model"), digest("model", config="{ }"), digest("model", weights=b"2")}) == 3


PINNED: dict[str, dict[str, Any]] = {
    "5e1e08363e47a248": {},
    "760aeba338c956bd": {
        "model": "transformer",
        "embedding_size": 3,
        "window_tokens": 9,
        "max_data_bytes": 5,
        "text_column": "t",
        "unlabelled": ["u"],
        "unlabelled_batch_size": 2,
        "max_held_out_bytes": 9,
    },
    "614d6960d1da0f62": {"pretrained": "gpt2", "adapter_rank": 4},
    "58ca26c05925fbc8": {"model": "hugging-face", "architecture": "gpt2", "hidden_size": 8},
    "a11b38cec0b972ee": {
        "name": "text-classification",
        "pretrained": "a/b",
        "classes": ["x", "y"],
        "text_column": "t",
        "label_column": "l",
        "max_tokens": 9,
        "shard_by": "label",
        "max_examples": 5,
        "max_held_out_examples": 5,
        "balances_classes": True,
    },
    "3ca33dd5b4d4eaf8": {
        "name": "text-classification",
        "pretrained": "a/b",
        "classes": ["x", "y"],
        "shared": {"max_examples": 7},
    },
    "80d62ae91894decb": {
        "name": "images",
        "classes": ["x", "y"],
        "width": 4,
        "mean": [0.1],
        "std": [0.2],
        "crop_padding": 1,
        "flip": True,
        "label_column": "l",
        "shard_by": "label",
        "max_examples": 5,
        "max_held_out_examples": 5,
    },
    "77ddda8d6a8cda46": {
        "name": "clicks",
        "num_buckets": 7,
        "malformed_rows": "skip",
        "num_generated_examples": 9,
        "generator_seed": 1,
        "max_examples": 5,
        "max_held_out_examples": 5,
    },
    "9164ccd72ee5940b": {
        "name": "custom",
        "task": "a:B",
        "options": {"a": 1},
        "data": ["d"],
        "held_out": ["h"],
        "shards": [1],
        "num_shards": 2,
    },
}
"""How the digests of 69f0b65 begin. Sites that update at different times must still agree on them."""


@pytest.mark.parametrize("digest", PINNED)
def test_digests_stay_what_they_were(digest: str) -> None:
    config = parse_model(NodeConfig, {"name": "a", "task": PINNED[digest]}, source="a.toml")
    assert digest_model(config.task).hex().startswith(digest)
