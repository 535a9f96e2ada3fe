"""The intervals of `evaluate` allow for a task's `group_column`, if the data have it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from helpers.tiny_models import save_causal_model, save_encoder, train_and_load, write_rows
from PIL import Image

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")


def keys_of(name: str, folder: Path) -> dict[str, Any]:
    if name == "images":
        return {"classes": ["0", "1"], "width": 4}
    if name == "chat":
        return {"pretrained": str(save_causal_model(folder / "base"))}
    return {"pretrained": str(save_encoder(folder / "base")), "entities": ["DRUG"]}


def row_of(name: str, folder: Path, patient: int, visit: int) -> dict[str, Any]:
    """All visits of a patient are alike, so they tell no more than one."""
    if name == "images":
        pixels_HW = np.random.default_rng(patient).integers(256, size=(8, 8), dtype=np.uint8)
        Image.fromarray(pixels_HW).save(file := folder / f"{patient}-{visit}.png")
        return {"path": file.name, "label": patient % 2}
    if name == "chat":
        return {"prompt": f"{patient}?", "completion": "Rest, and drink."[: 1 + patient]}
    return {"tokens": ["take"] * (1 + patient) + ["zinc"], "tags": ["O"] * (1 + patient) + ["B-DRUG"]}


@pytest.mark.parametrize("name", ["chat", "token-classification", "images"])
def test_the_visits_of_a_patient_are_not_independent(name: str, tmp_path: Path) -> None:
    rows = [row_of(name, tmp_path, patient, visit) for patient in range(6) for visit in range(8)]
    grouped = write_rows(tmp_path / "a.jsonl", [row | {"patient": i // 8} for i, row in enumerate(rows)])
    keys = {"name": name, "data": [grouped], "group_column": "patient", **keys_of(name, tmp_path)}
    *_, saved = train_and_load(keys, tmp_path, num_steps=2)
    files = grouped, write_rows(tmp_path / "b.jsonl", rows)
    by_patient, by_row = (saved.evaluate([file], lambda _: None) for file in files)
    assert "6 group(s) in 'patient'" in by_patient.notes[-1]
    assert "Not all rows have a 'patient'" in by_row.notes[-1]
    wide, narrow = (each.metrics["log_loss" if name == "images" else "loss"] for each in (by_patient, by_row))
    assert wide.value == narrow.value and wide.high - wide.low > 2 * (narrow.high - narrow.low)
