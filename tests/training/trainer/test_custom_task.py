"""A user's own task: the example trains, and anything that is not a task is refused in one line."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.trainer.main import train

CODE = (Path(__file__).parents[3] / "examples" / "rings.py").read_text()
TABLE = CODE.split("that has\n", 1)[1].split("\nrun ", 1)[0]
CPU = torch.device("cpu")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder in which Python finds modules, like the one where a command is given."""
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "rings", raising=False)
    return tmp_path


def with_task(spec: GroupSpec, task: CustomTaskConfig) -> GroupSpec:
    return spec.model_copy(update={"task": task})


@pytest.mark.usefixtures("warns_of_nothing")
def test_the_example_trains(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path], stub_node, folder: Path
) -> None:
    # Attributes with names that built-in tasks use are the task's own business.
    own = "class Rings:\n    shared, fine_tuning, published = {'cache': 1}, True, 'weekly'\n"
    (folder / "rings.py").write_text(CODE.replace("class Rings:\n", own))
    task = parse_model(CustomTaskConfig, tomllib.loads(TABLE)["task"], source="rings.py")
    training = spec.training.model_copy(
        update={"num_steps": 60, "batch_size": 64, "learning_rate": 1e-2, "evaluation_interval_steps": 30}
    )
    spec = with_task(spec, task).model_copy(update={"training": training})
    launch(spec)
    train(spec)
    stub_node.wait_for_event(TrainingEnded)
    evaluated = [event for event in stub_node.events if isinstance(event, Evaluated)]
    assert [event.step for event in evaluated] == [30, 60]
    assert evaluated[-1].val_loss < 0.5 and evaluated[-1].metrics["accuracy"] > 0.9
    own = load_task(spec, rank=0, num_ranks=1, device=CPU)
    predictions = own.predict(own.make_model())
    assert predictions.probabilities_NC.shape == (len(predictions.labels_N), 2)
    torch.testing.assert_close(predictions.probabilities_NC.sum(1), torch.ones(len(predictions.labels_N)))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("class Rings:", "class Other:", "'rings' has no 'Rings'"),
        ("class Rings:", "Rings = 3\nclass Other:", "'Rings' is not a class"),
        ("def evaluate(", "def assess(", r"'Rings' has no method evaluate\(self, model\)"),
        ("def load_state_dict(", "def load(", "'Rings' has no method load_state_dict"),
        (
            "class Rings:",
            "from p2pcodistill.training.tasks.base import Task\nclass Rings(Task):\n    pass\nclass Other:",
            "'Rings' has no method",
        ),
        (
            "def forward(self, model, inputs, state)",
            "def forward(self, model)",
            r"'Rings.forward' does not take \(self, model, inputs, state\)",
        ),
        ("*, rank, num_ranks, device", "rank", r"'Rings' does not take \(spec, \*, rank"),
        (
            "import torch\n",
            "import torch\ntorch.no_such_thing\n",
            r"cannot be imported \(AttributeError: .*no_such_thing",
        ),
        (
            "import torch\n",
            "import torch\nraise ValueError('two\\nlines')\n",
            r"\(ValueError: two\): correct the module",
        ),
        ("import torch\n", "import torch\n1 +\n", r"cannot be imported \(SyntaxError: invalid syntax"),
        ("import torch\n", "import torch_that_is_missing\n", "No module named 'torch_that_is_missing'"),
    ],
)
def test_an_invalid_task_is_refused_in_one_line(
    spec: GroupSpec, folder: Path, old: str, new: str, message: str
) -> None:
    assert old in CODE
    (folder / "rings.py").write_text(CODE.replace(old, new, 1))
    spec = with_task(spec, CustomTaskConfig(name="custom", task="rings:Rings", options={"noise": 0.1}))
    with pytest.raises(ConfigError, match=message) as refusal:
        load_task(spec, rank=0, num_ranks=1, device=CPU)
    assert str(refusal.value).startswith("task.task 'rings:Rings': ") and "\n" not in str(refusal.value)


def test_a_module_that_is_not_there_says_where_to_put_it(spec: GroupSpec) -> None:
    spec = with_task(spec, CustomTaskConfig(name="custom", task="nowhere.tasks:Task"))
    with pytest.raises(ConfigError, match=r"import 'nowhere.tasks'"):
        load_task(spec, rank=0, num_ranks=1, device=CPU)


@pytest.mark.parametrize("task", ["rings", "rings:", ":Rings", "rings.Rings", ".rings:Rings", "a b:C", ""])
def test_a_name_that_names_no_class_is_refused_in_the_file(task: str) -> None:
    with pytest.raises(ConfigError, match=r"not .* a class.* package\.module:Class"):
        parse_model(CustomTaskConfig, {"name": "custom", "task": task}, source="site.toml")
