"""Sites can tell whether their models fit together, whatever their data and paths are."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.config.tasks.models import ClicksConfig, LanguageModelConfig
from p2pcodistill.node.model_digest import digest_model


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
