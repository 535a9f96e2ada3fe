"""Own models of pretrained ones: what a received folder may make the command read, and the rows that count as one."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.lone_sites import spec_of
from helpers.tiny_models import save_causal_model, save_encoder, save_image_model, train_and_load, write_rows
from PIL import Image

from p2pcodistill.cli.commands import main
from p2pcodistill.training.trainer.home.verdict import measure
from p2pcodistill.training.trainer.learner import Learner


def task_of(name: str, folder: Path) -> dict[str, Any]:
    """Sixteen patients have three rows each."""
    save, keys = {
        "text-classification": (save_encoder, {"classes": ["a", "b"]}),
        "token-classification": (save_encoder, {"entities": ["x"]}),
        "chat": (save_causal_model, {"prompt_column": "text", "completion_column": "label"}),
        "images": (save_image_model, {"classes": ["a", "b"]}),
    }[name]
    rows = []
    for row in range(48):
        Image.new("RGB", (16, 16), (row, 0, 0)).save(folder / f"{row}.png")
        cells = {"text": f"n{row}", "label": "ab"[row % 2], "path": f"{row}.png"}
        sentence = {"tokens": ["n", str(row)], "tags": ["O", "B-x"]}
        rows.append({"patient": row // 3} | (sentence if "entities" in keys else cells))
    data = write_rows(folder / "rows.jsonl", rows)
    return {"name": name, "pretrained": str(save(folder / "base")), "data": [data], **keys}


@pytest.mark.parametrize("name", ["text-classification", "token-classification", "chat", "images"])
def test_the_validation_rows_of_one_patient_count_as_one(name: str, tmp_path: Path) -> None:
    spec = spec_of(task_of(name, tmp_path) | {"group_column": "patient"}, tmp_path, batch_size=4)
    learner = Learner(spec, torch.device("cpu"))
    rows = measure(learner, learner.model).losses
    assert len(rows.losses_N) == 3 * len({*rows.groups_N.tolist()}) > 3


@pytest.mark.parametrize("name", ["text-classification", "chat", "images"])
def test_a_received_whole_model_is_read_from_its_folder_whatever_it_names(name: str, tmp_path: Path) -> None:
    task = task_of(name, tmp_path) | {"adapter_rank": 0}
    train_and_load(task, tmp_path / "run", num_steps=1)
    received = shutil.move(tmp_path / "run/model", tmp_path / "received")
    shutil.rmtree(tmp_path / "base")
    (tmp_path / "empty").mkdir()
    described = json.loads((received / "p2pcodistill.json").read_text())
    described["task"]["pretrained"] = str(tmp_path / "empty")
    (received / "p2pcodistill.json").write_text(json.dumps(described))

    arguments = [received, *task["data"], "--out", tmp_path / "ours", "--steps", 1]
    assert main(["own-model", *map(str, arguments), "--set", "training.batch_size=4"]) == 0
    assert (tmp_path / "ours/own-model/model.safetensors").exists()


def test_received_adapters_are_trained_further_with_their_own_chat_template(tmp_path: Path) -> None:
    (file := tmp_path / "ours.jinja").write_text(
        "{% for m in messages %}[{{ m.role }}]{{ m.content }}<|end|>{% endfor %}"
        "{% if add_generation_prompt %}[assistant]{% endif %}"
    )
    task = task_of("chat", tmp_path) | {"chat_template": file}
    train_and_load(task, tmp_path / "run", num_steps=1)
    arguments = [tmp_path / "run/model", *task["data"], "--out", tmp_path / "ours", "--steps", 1]
    assert main(["own-model", *map(str, arguments)]) == 0
    assert (tmp_path / "ours/own-model/chat_template.jinja").read_text().strip() == file.read_text()
