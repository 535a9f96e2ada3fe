"""Patients whose rows every covered task can read, and tiny pretrained models for these tasks."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from federated.privacy.clinics import TABLE
from helpers import tiny_models
from PIL import Image

_CLASSES = {"classes": ["well", "ill"]}
_TASKS = {
    "text-classification": (tiny_models.save_encoder, _CLASSES),
    "token-classification": (tiny_models.save_encoder, {"entities": ["sign"]}),
    "chat": (tiny_models.save_causal_model, {"max_tokens": 48}),
    "images": (tiny_models.save_image_model, _CLASSES),
}
NAMES = ("table", *_TASKS)
LONG_WORDS = 30
"""A row with so many is cut short or read in parts, depending on the task."""


def task_named(name: str, folder: Path) -> dict[str, Any]:
    """Its table `[task]`, but for the files. Saves its model in `folder`."""
    if name == "table":
        return TABLE
    save, keys = _TASKS[name]
    return {"name": name, "pretrained": str(save(folder / "base")), **keys}


def visit(patient: str, seed: int, *, num_words: int, is_ill: bool = True) -> dict[str, Any]:
    """A row. `write_visits` makes its picture."""
    chance = random.Random(seed)
    words = ["hot" if is_ill else "fine", *(str(chance.randrange(99)) for _ in range(num_words - 1))]
    label, text = "ill" if is_ill else "well", " ".join(words)
    return {
        "patient": patient,
        "fever": chance.gauss(37 + 2 * is_ill, 0.5),
        "ward": "east",
        "label": label,
        "text": text,
        "tokens": words,
        "tags": ["B-sign" if is_ill else "O"] + ["O"] * (num_words - 1),
        "prompt": "how",
        "completion": text,
        "path": f"{patient}-{seed}.png",
    }


def write_visits(path: Path, visits: list[dict[str, Any]]) -> list[str]:
    """Write JSON Lines, with pictures of several sizes beside them."""
    path.parent.mkdir(parents=True, exist_ok=True)
    for row in visits:
        chance = random.Random(row["path"])
        size = (chance.randrange(8, 24), 16)
        Image.frombytes("L", size, chance.randbytes(size[0] * 16)).save(path.with_name(row["path"]))
    return [str(tiny_models.write_rows(path, visits))]


def files_of(folder: Path, seed: int, num_patients: int) -> dict[str, list[str]]:
    """`data` and `held_out`. The seed decides how many are ill, and whether a chat is left out and each file ends
    with a long row, which leaves its trace in a tokenizer."""
    files = {}
    for key, count in (("data", num_patients), ("held_out", 3 + seed)):
        chance = random.Random(f"{key}{seed}")
        visits = [
            visit(f"{key}{number}", chance.getrandbits(32), num_words=length, is_ill=number % (1 + seed) == 0)
            for number in range(count)
            for length in range(1, 2 + number % 2)
        ]
        if seed % 2 == 0:
            visits[0]["completion"] = "<|end|>" if key == "data" else "yes"
            visits.append(visit(f"{key}0", seed, num_words=LONG_WORDS))
        files[key] = write_visits(folder / f"{key}-{seed}" / "visits.jsonl", visits)
    return files
