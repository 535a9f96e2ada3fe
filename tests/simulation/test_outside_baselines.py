"""The baselines of the results page learn from the pooled training rows, and are judged on the test rows."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from helpers import tiny_models

from simulations.baselines import baseline, entity_f1

ROWS: dict[str, Callable[[int], dict[str, Any]]] = {
    "text-classification": lambda label: {"text": ("a dull film", "a fine film")[label], "label": label},
    "table": lambda label: {"age": ("30", "70")[label], "ward": "", "sex": "f", "label": label},
    "token-classification": lambda label: {
        "tokens": ["in", ("Lima", "Bach")[label]],
        "tags": ["O", ("B-place", "B-person")[label]],
    },
}


def leave_comparison(folder: Path, task: str, test_rows: list[dict[str, Any]]) -> Path:
    """Each site has one class only."""
    row = ROWS[task]
    files = {
        "train/a": [row(0)] * 5,
        "train/b": [row(1)] * 5,
        "validation": [row(0), row(1)],
        "test/a": test_rows,
    }
    for name, rows in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))
    (folder / "scenario.toml").write_text(f'[task]\nname = "{task}"\n')
    return folder


@pytest.mark.filterwarnings("ignore:Skipping features without any observed values")
@pytest.mark.parametrize("task", ROWS)
def test_a_baseline_knows_the_classes_of_all_sites_and_fails_on_a_wrong_test_row(
    task: str, tmp_path: Path
) -> None:
    row = ROWS[task]
    wrong = row(0) | {key: value for key, value in row(1).items() if key in ("label", "tags")}
    assert baseline(leave_comparison(tmp_path, task, [row(0), row(1), row(1), wrong]))["value"] == 0.75


def test_an_unfinished_comparison_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="let the comparison finish"):
        baseline(leave_comparison(tmp_path, "table", []))


def test_an_entity_only_counts_if_it_is_whole() -> None:
    true = ["B-a", "I-a", "O", "B-b", "B-b"]
    assert entity_f1(true, true) == 1
    assert entity_f1(true, ["B-a", "O", "O", "B-b", "B-b"]) == pytest.approx(2 / 3)
    assert entity_f1(true, ["B-a", "I-a", "O", "B-b", "I-b"]) == pytest.approx(0.4)


def test_texts_get_the_frozen_network_if_it_does_better(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def row(label: int) -> dict[str, Any]:  # the same words, so TF-IDF cannot tell them apart
        return {"text": ("dog bites man", "man bites dog")[label], "label": label}

    monkeypatch.setitem(ROWS, "text-classification", row)
    folder = leave_comparison(tmp_path, "text-classification", [row(1), row(0), row(0)])
    with (folder / "scenario.toml").open("a") as file:
        file.write(f'pretrained = "{tiny_models.save_encoder(tmp_path / "encoder")}"\n')
    assert baseline(folder) == {"name": "scikit-learn on the frozen network", "value": 1}
