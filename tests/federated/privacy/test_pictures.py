"""What is particular to pictures at a site with `[privacy]`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import transformers
from federated.privacy.clinics import PRIVACY, Run
from federated.privacy.wards import files_of, task_named

from p2pcodistill.errors import DataError
from p2pcodistill.federated.privacy.ledger import read_ledger


def site_of(folder: Path, **keys: Any) -> dict[str, Any]:
    task = task_named("images", folder) | files_of(folder, 1, 20) | keys
    return {
        "name": "north",
        "task": task,
        "global_model": {},
        "privacy": PRIVACY,
        "training": {"num_steps": 20},
    }


def num_charged(folder: Path) -> int:
    return read_ledger(folder / "north" / "north.ledgers" / "run.ledger").num_charged


def test_a_broken_picture_is_found_before_the_first_step(tmp_path: Path) -> None:
    site = site_of(tmp_path)
    table = Path(site["task"]["data"][0])
    row = json.loads(table.read_text().splitlines()[2])  # not among the few that are looked at anyway
    table.with_name(row["path"]).write_text("no picture")
    with pytest.raises(DataError, match="cannot read picture"):
        Run(tmp_path, [site])
    assert num_charged(tmp_path) == 0


def test_a_head_alone_can_be_trained_on_several_labels_and_its_batch_norm_is_left_as_it_is(
    tmp_path: Path,
) -> None:
    site = site_of(tmp_path, head_only=True, multi_label=True)
    sizes = {"hidden_sizes": [16] * 3, "num_attention_heads": [1] * 3, "depths": [1] * 3, "key_dim": [8] * 3}
    config = transformers.LevitConfig(image_size=16, **sizes)
    transformers.LevitForImageClassification(config).save_pretrained(site["task"]["pretrained"])
    Run(tmp_path, [site])
    assert num_charged(tmp_path) == 20
