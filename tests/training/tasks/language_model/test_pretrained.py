"""Fine-tuning a pretrained language model: its tokens, tables as text, and the folder that it leaves."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.tasks.language_model import pretrained as pretrained_language
from p2pcodistill.training.tasks.language_model.check import check_data
from p2pcodistill.training.tasks.language_model.pretrained import (
    load_pretrained_vocabulary,
)
from p2pcodistill.training.tasks.language_model.site_text import load_site_text
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask, make_language_model
from p2pcodistill.training.tasks.language_model.vocabulary import ByteVocabulary
from p2pcodistill.training.trainer.model_file import save_model

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
TINY = "EleutherAI/pythia-14m"
TEXTS = [f"Note {number}: the patient sleeps well, and eats {number} apples." for number in range(60)]


@pytest.fixture
def table(tmp_path: Path) -> Path:
    path = tmp_path / "notes.jsonl"
    path.write_text("\n".join(json.dumps({"id": number, "Note": text}) for number, text in enumerate(TEXTS)))
    return path


def configure(data: Path, **keys: Any) -> NodeConfig:
    task = {"pretrained": TINY, "data": [data], "text_column": "note", "window_tokens": 16, **keys}
    return parse_model(
        NodeConfig, {"name": "berlin", "task": task, "training": {"batch_size": 2}}, source="x"
    )


def test_a_language_model_is_fine_tuned_on_a_column(table: Path, tmp_path: Path) -> None:
    from peft import AutoPeftModelForCausalLM

    config = configure(table)
    spec = spec_of(config, tmp_path)
    task = LanguageModelTask(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
    model = task.make_model()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=3e-3)
    before = task.evaluate(model.eval()).loss
    for _ in range(8):
        inputs_BT, targets_BT = task.next_batch()
        optimizer.zero_grad()
        task.loss(task.forward(model, inputs_BT, None)[0], targets_BT).backward()
        optimizer.step()
    assert task.evaluate(model).loss < before - 0.5
    assert task.published == "trained"
    save_model(model, spec.model_path, task.save_folder)
    loaded = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "model", dtype=torch.float32).eval()
    with torch.no_grad():
        assert torch.allclose(loaded(inputs_BT).logits, model(inputs_BT)[0], atol=1e-4)


def test_only_the_column_is_read_and_documents_stay_apart(table: Path) -> None:
    task = configure(table).task
    text = load_site_text(task)
    documents = {*text.train_documents, *text.held_out_documents}
    assert documents == {f"{note}\n".encode() for note in TEXTS}
    assert text.held_out_documents
    with pytest.raises(DataError, match=r"no column 'text': set task\.text_column"):
        check_data(configure(table, text_column="text").task, batch_size=1, num_ranks=1)
    (table.parent / "more.txt").write_text("plain text\n")
    with pytest.raises(DataError, match=r"is a table and .* is not"):
        check_data(configure(table.parent).task, batch_size=1, num_ranks=1)


def test_long_documents_are_tokenized_in_parts(table: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    vocabulary = load_pretrained_vocabulary(configure(table).task)
    text = "\n".join(TEXTS)
    whole = vocabulary.encode_documents([text.encode(), b"end"])
    monkeypatch.setattr(pretrained_language, "_MAX_CHARS", 200)
    assert vocabulary.encode_documents([text.encode(), b"end"]) == whole
    assert vocabulary.tokenizer.decode(whole) == f"{text}<|endoftext|>end<|endoftext|>"


def test_models_that_cannot_continue_text_are_refused(table: Path) -> None:
    bert = configure(table, pretrained="google/bert_uncased_L-2_H-128_A-2").task
    with pytest.raises(ConfigError, match="causal language model"):
        make_language_model(bert, ByteVocabulary())
    with pytest.raises(ConfigError, match=r"reads at most 512 tokens: lower task\.window_tokens \(600\)"):
        load_pretrained_vocabulary(configure(table, pretrained=bert.pretrained, window_tokens=600).task)
