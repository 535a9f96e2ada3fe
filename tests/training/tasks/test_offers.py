"""The built-in tasks offer what `tasks/folder.py` and `tasks/offers.py` declare, so nothing is dropped in silence."""

from __future__ import annotations

import dataclasses
import inspect
import re
from pathlib import Path

import pytest
import torch
from federated.privacy import wards
from helpers import lone_sites

from p2pcodistill.training.config import TASKS
from p2pcodistill.training.tasks import folder
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.offers import Offers

MODULES = {"check": folder.check_module, "task": folder.task_module, "saved": folder.saved_module}
GUIDE = Path(__file__).parents[3] / "docs/how-to/add-a-task.md"
ROWS = re.findall(r"^\| `(\w+)\.py` \| `(\w+)\((.*?)\)` \|", GUIDE.read_text(), re.MULTILINE)


def test_the_guide_lists_the_declared_functions() -> None:
    declared = {
        (module, field.name) for module, of in MODULES.items() for field in dataclasses.fields(of("table"))
    }
    assert {(module, function) for module, function, _ in ROWS} == declared


@pytest.mark.parametrize(("module", "function", "parameters"), ROWS)
def test_each_function_takes_what_the_guide_says(module: str, function: str, parameters: str) -> None:
    positional, _, named = (part.split(", ") if part else [] for part in parameters.partition(", *, "))
    offered = [each for name in TASKS if (each := getattr(MODULES[module](name), function))]
    assert offered
    for each in offered:
        inspect.signature(each).bind(*positional, **dict.fromkeys(named))


def test_no_check_is_left_out_because_of_its_name() -> None:
    declared = {field.name for field in dataclasses.fields(folder.CheckModule)}
    files = sorted(Path(folder.__file__).parent.glob("*/check.py"))
    assert files
    for file in files:
        defined = re.findall(r"^(?:def )?([a-z]\w*)(?:\(| = )", file.read_text(), re.MULTILINE)
        assert defined, file
        assert set(defined) <= declared, file


@pytest.mark.parametrize("name", wards.NAMES)
def test_no_attribute_of_a_task_is_disregarded_because_of_its_type(name: str, tmp_path: Path) -> None:
    keys = wards.task_named(name, tmp_path) | wards.files_of(tmp_path, seed=1, num_patients=8)
    spec = lone_sites.spec_of(keys, tmp_path / "run", batch_size=4)
    task = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
    offers = Offers.of(task)
    attributes = {field.name: getattr(task, field.name, None) for field in dataclasses.fields(Offers)}
    attributes = {key: value for key, value in attributes.items() if value is not None}
    assert attributes.keys() >= {"save_folder", "num_examples"}
    for key, value in attributes.items():
        taken = getattr(offers, key)
        assert taken is value or taken == value or list(taken) == list(value) == [], key
