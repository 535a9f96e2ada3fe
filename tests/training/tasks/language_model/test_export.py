"""A Hugging Face model that is trained from scratch ends as a folder that transformers loads."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_model
from training.tasks.language_model.test_task import CPU, spec_of
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.tasks.language_model.pretrained import vocabulary_of
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask
from p2pcodistill.training.tasks.language_model.vocabulary_training import train_word_pieces
from p2pcodistill.training.trainer.model_file import save_model

TEXT = "".join(f"line {index} of the text\n" for index in range(400))
PROMPT = "line 7 of Ālūksne,\t東京"
OPTIONS = {
    "llama": {"num_hidden_layers": 1, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2},
    "gpt2": {"n_layer": 1, "n_embd": 16, "n_head": 2},
}
OPTIONS["qwen2"] = OPTIONS["llama"] | {"num_key_value_heads": 2}


def export(folder: Path, architecture: str, **keys: Any) -> tuple[LanguageModelConfig, torch.nn.Module]:
    folder.mkdir()
    (folder / "text.txt").write_text(TEXT)
    config = LanguageModelConfig(
        data=(folder / "text.txt",),
        model="hugging-face",
        architecture=architecture,
        architecture_options=OPTIONS[architecture],
        **keys,
    )
    task = LanguageModelTask(spec_of(folder, config), rank=0, num_ranks=1, device=CPU)
    model = task.make_model().eval()
    save_model(model, folder / "model.safetensors", task.save_folder)
    load_model(task.make_model(), folder / "model.safetensors")
    return config, model


@pytest.mark.each_value_once
@pytest.mark.parametrize("architecture", OPTIONS)
@pytest.mark.parametrize("tokens", ["bytes", "vocabulary", "tokenizer"])
def test_the_folder_has_the_model_and_its_tokens(tmp_path: Path, architecture: str, tokens: str) -> None:
    keys: dict[str, Any] = {}
    if tokens != "bytes":
        keys = {"vocabulary": tmp_path / "pieces.json"}
        keys["vocabulary"].write_bytes(train_word_pieces([TEXT.encode()], 280))
    if tokens == "tokenizer":
        export(tmp_path / "first", "llama", **keys)
        keys = {"tokenizer": str(tmp_path / "first" / "model")}
    config, model = export(tmp_path / "run", architecture, **keys)
    folder = tmp_path / "run" / "model"
    is_warned = "PreTrainedTokenizerFast" in (folder / "README.md").read_text()
    assert architecture == "qwen2" or not is_warned
    tokenizer = (PreTrainedTokenizerFast if is_warned else AutoTokenizer).from_pretrained(folder)
    loaded = AutoModelForCausalLM.from_pretrained(folder)

    vocabulary = vocabulary_of(config)
    ids = tokenizer(PROMPT, add_special_tokens=tokens != "tokenizer")["input_ids"]
    assert ids == vocabulary.encode_documents([PROMPT.encode()]).tolist()[: len(ids)]
    assert tokenizer.decode(ids, skip_special_tokens=True) == PROMPT
    assert len(tokenizer) == vocabulary.size
    assert loaded.generation_config.eos_token_id == tokenizer.eos_token_id
    torch.testing.assert_close(loaded(torch.tensor([ids])).logits, model(torch.tensor([ids]))[0])
    written = loaded.generate(**tokenizer(PROMPT, return_tensors="pt"), min_new_tokens=3, max_new_tokens=3)
    assert tokenizer.decode(written[0], skip_special_tokens=True).startswith(PROMPT)
    assert not any(str(tmp_path).encode() in file.read_bytes() for file in folder.iterdir())


def test_a_wrong_tokenizer_is_refused_by_its_key(tmp_path: Path) -> None:
    for name in (tmp_path / "missing" / "folder", tmp_path / "tokenizer.json"):
        with pytest.raises(ConfigError, match=r"task\.tokenizer"):
            vocabulary_of(LanguageModelConfig(tokenizer=str(name)))
    with pytest.raises(ConfigError, match="vocabulary"):
        LanguageModelConfig(tokenizer="gpt2", vocabulary=Path("pieces.json"))
