"""`evaluate` and `predict` take a GPU if there is one: on the pretended one, they give what they give on the CPU."""

from pathlib import Path

import pytest
import torch
from federated.privacy import wards
from gpu.pretended import pretended_cuda
from helpers import tiny_models

from p2pcodistill.training.config import TASKS
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.model_folder import find_model


def task_and_file(name: str, folder: Path) -> tuple[dict, Path]:
    if name == "clicks":
        (path := folder / "clicks.tsv").write_text(
            "".join(
                "\t".join([str(row % 2), *13 * [str(row)], *26 * [f"{row:08x}"]]) + "\n" for row in range(6)
            )
        )
        return {"name": name, "num_generated_examples": 400, "num_buckets": 8, "hidden_sizes": [8]}, path
    files = wards.files_of(folder, seed=1, num_patients=12)
    short = {"max_new_tokens": 2} if name == "chat" else {}
    return wards.task_named(name, folder) | files | short, Path(*files["held_out"])


@pytest.mark.parametrize("name", [name for name in TASKS if saved_module(name).load])
def test_a_saved_model_predicts_and_scores_as_on_the_cpu(name, tmp_path):
    task, path = task_and_file(name, tmp_path)
    *_, on_cpu = tiny_models.train_and_load(task, tmp_path / "run", num_steps=1)
    columns, scores = tiny_models.columns_of(on_cpu.predict([path])), on_cpu.evaluate([path], lambda _: None)
    with pretended_cuda() as gpu:
        on_gpu = saved_module(name).load(*find_model(tmp_path / "run"), torch.device("cuda"))
        found = tiny_models.columns_of(on_gpu.predict([path]))
        found_scores = on_gpu.evaluate([path], lambda _: None)
        assert gpu.waits, "it has computed there"
    assert found.keys() == columns.keys()
    for key, cells in columns.items():
        assert found[key] == (pytest.approx(cells, abs=1e-4) if isinstance(cells[0], float) else cells)
    for key, estimate in scores.metrics.items():
        assert found_scores.metrics[key].value == pytest.approx(estimate.value, rel=1e-4)
