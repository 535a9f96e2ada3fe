"""The folders of models that earlier releases have written."""

from __future__ import annotations

import shutil
from pathlib import Path

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.training.tasks.model_folder import TASK_FILE, find_model


def test_a_language_model_of_0_1_0_opens_without_the_paths_of_its_site(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("stored-model-0.1.0.json"), tmp_path / TASK_FILE)
    task, _ = find_model(tmp_path)
    assert isinstance(task, LanguageModelConfig)
    assert (task.pretrained, task.unlabelled) == ("distilbert/distilgpt2", ())
