"""Trained classifiers of texts are used on new files, with one class a text or with several labels."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pandas as pd
import pytest
import torch
from helpers.lone_sites import train_alone
from helpers.tiny_models import run_card, save_encoder
from transformers import BertConfig, BertModel

from p2pcodistill.cli import main
from p2pcodistill.training.tasks.model_folder import TASK_FILE


def write_texts(path: Path, *, multi_label: bool) -> Path:
    """The labels of a text are its words. None has the class `c`."""
    draw = random.Random(0)
    labels = [draw.sample("ab", draw.randrange(3) if multi_label else 1) for _ in range(200)]
    texts = [" ".join([*own, str(row % 2)]) for row, own in enumerate(labels)]
    pd.DataFrame({"note": texts, "label": [*map(";".join, labels)]}).to_csv(path, index=False)
    return path


@pytest.mark.parametrize(("multi_label", "adapter_rank"), [(False, 4), (True, 0)])
def test_a_saved_model_predicts_what_it_did_in_training(
    multi_label: bool, adapter_rank: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = write_texts(tmp_path / "texts.csv", multi_label=multi_label)
    base = save_encoder(tmp_path / "base")  # with larger weights and without dropout, it learns in few steps
    changes = {"initializer_range": 0.3, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    BertModel(BertConfig.from_pretrained(base, **changes)).save_pretrained(base)
    task = {
        "name": "text-classification",
        "pretrained": str(base),
        "adapter_rank": adapter_rank,
        "classes": ["c", "a", "b"],
        "multi_label": multi_label,
        "text_column": "note",
        "data": [str(data)],
        "held_out": [str(data)],
    }
    training = train_alone(
        task,
        folder := tmp_path / "run",
        num_steps=60,
        warmup_steps=5,
        learning_rate=1e-2,
    )
    measured = training.learner.evaluate(training.model)
    assert measured.metrics["accuracy"] > 0.6

    def evaluate(model: Path, *flags: str) -> list[float]:
        assert main(["evaluate", str(model), str(data), "--json", *flags]) == 0
        scores = json.loads(capsys.readouterr().out)
        return [scores["accuracy"], scores["log_loss"]]

    expected = pytest.approx([measured.metrics["accuracy"], measured.loss], rel=1e-3)
    assert evaluate(folder) == expected
    (folder / "model" / TASK_FILE).unlink()  # as 69f0b65 left it
    assert evaluate(folder / "model") == expected
    moved = (folder / "model").rename(tmp_path / "moved")
    assert evaluate(moved, "--set", "task.text_column=note") == expected

    (tmp_path / "new.csv").write_text("id,text\n1,a 1\n2,\n3,b a 1\n")
    assert main(["predict", str(moved), str(tmp_path / "new.csv"), "--out", str(tmp_path / "out.jsonl")]) == 0
    first, empty, last = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    assert (first["text"], empty["prediction"], empty["id"]) == ("a 1", None, "2")
    assert "1 row(s) have no value" in capsys.readouterr().err
    assert last["prediction"] == "; ".join(name for name in "cab" if last[f"probability_{name}"] >= 0.5) != ""
    if multi_label:
        (pipeline,) = (value for value in run_card(moved).values() if hasattr(value, "preprocess"))
        with torch.no_grad():
            scores = {each["label"]: each["score"] for each in pipeline("b a 1", top_k=None)}
        assert scores == pytest.approx({name: last[f"probability_{name}"] for name in "abc"}, abs=1e-4)
