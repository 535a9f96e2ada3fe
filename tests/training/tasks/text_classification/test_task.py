"""Fine-tuning a pretrained classifier: its data, its start, its training, and the folder that it leaves."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers import tiny_models
from torch import Tensor, nn

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError, DataError, SchemaMismatchError
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.data.labelled_texts import read_labelled_texts
from p2pcodistill.training.tasks.preflight import require_data
from p2pcodistill.training.tasks.pretrained import load_network
from p2pcodistill.training.tasks.text_classification.data import split_texts
from p2pcodistill.training.tasks.text_classification.task import TextClassificationTask
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.model_file import save_model

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
CPU = torch.device("cpu")
TINY = "google/bert_uncased_L-2_H-128_A-2"
CLASSES = ("worse", "better")
TEXTS = [
    (f"{who} {what} {when}", label)
    for label, whats in (
        ("better", ("sleeps well", "feels strong", "is happy")),
        ("worse", ("is in pain", "feels weak", "is sad")),
    )
    for what in whats
    for who in ("she", "he", "the patient", "the child")
    for when in ("today", "again", "since monday")
]


def write(path: Path, rows: Sequence[tuple[str, str]]) -> Path:
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("text", "label"), *rows])
    return path


@pytest.fixture(scope="module")
def notes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write(tmp_path_factory.mktemp("data") / "notes.csv", TEXTS)


def configure(
    notes: Path, *, site: str = "berlin", training: dict[str, Any] | None = None, **keys: Any
) -> NodeConfig:
    task = {"name": "text-classification", "pretrained": TINY, "data": [notes], "classes": CLASSES, **keys}
    return parse_model(
        NodeConfig, {"name": site, "task": task, "training": training or {}}, source="site.toml"
    )


def make_task(config: NodeConfig) -> TextClassificationTask:
    spec = spec_of(config)
    task = TextClassificationTask(spec, rank=0, num_ranks=1, device=CPU)
    torch.manual_seed(spec.training.initialisation_seed or 0)
    return task


@pytest.fixture(scope="module")
def trained(notes: Path) -> tuple[TextClassificationTask, nn.Module, dict[str, Tensor], float]:
    """A task, its model after some steps, what that started from, and its loss then."""
    task = make_task(configure(notes))
    model = task.make_model()
    start = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    before = task.evaluate(model.eval()).loss
    optimizer = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=3e-3)
    model.train()
    for _ in range(25):
        inputs, labels_B = task.next_batch()
        optimizer.zero_grad()
        task.loss(task.forward(model, inputs, None)[0], labels_B).backward()
        optimizer.step()
    return task, model.eval(), start, before


def test_adapters_and_head_learn_and_the_rest_stays(trained: Any) -> None:
    task, model, start, before = trained
    evaluation = task.evaluate(model)
    assert evaluation.loss < before / 2
    assert evaluation.metrics["accuracy"] == evaluation.metrics["balanced_accuracy"] == 1
    assert 0 < evaluation.metrics["calibration_error"] < 0.5
    moved = {name for name, tensor in model.state_dict().items() if not torch.equal(tensor, start[name])}
    assert moved and all("lora_" in name or "modules_to_save" in name for name in moved)
    assert any("classifier" in name for name in moved)
    predictions = task.predict(model)
    assert (predictions.probabilities_NC.argmax(1) == predictions.labels_N).all()


def test_the_folder_says_how_to_load_it(
    trained: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    task, model, _, _ = trained
    save_model(model, tmp_path / "model.safetensors", task.save_folder)
    save_model(model, tmp_path / "model.safetensors", task.save_folder)  # again, as after a restart
    folder = tmp_path / "model"
    assert sum(file.stat().st_size for file in folder.glob("*.safetensors")) < 1_000_000, "without the base"
    code = (folder / "README.md").read_text().partition("```python\n")[2].partition("```")[0]
    monkeypatch.chdir(tmp_path)
    exec(code.replace("A text.", "the child is happy today"), used := {})
    assert "'label': 'better'" in capsys.readouterr().out
    tokens = used["classify"].tokenizer(["the child is happy today"], return_tensors="pt")
    with torch.no_grad():
        expected = model(tokens["input_ids"], tokens["attention_mask"])
        assert torch.allclose(used["model"](**tokens).logits, expected, atol=1e-4)


def test_a_resumed_run_is_one_that_never_stopped(notes: Path, tmp_path: Path) -> None:
    config = configure(notes, training={"num_steps": 4, "checkpoint_interval_steps": 2, "batch_size": 4})

    def train(folder: Path, num_steps: int) -> dict[str, Tensor]:
        def join(model: nn.Module, **_: Any) -> Codistiller:
            return Codistiller(model, config.codistillation, exchange=None, teachers=[])

        (folder / "training").mkdir(parents=True, exist_ok=True)
        training = Training(spec_of(config, folder), CPU, None, join=join)
        training.begin()
        while training.is_under_way and training.num_steps < num_steps:
            training.advance()
        return training.model.state_dict()

    straight = train(tmp_path / "straight", 4)
    train(tmp_path / "stopped", 2)
    (weights,) = (tmp_path / "stopped/training").rglob("shared.pt")
    assert weights.stat().st_size < 1_000_000, "without the frozen weights"
    resumed = train(tmp_path / "stopped", 4)
    assert all(torch.equal(tensor, resumed[name]) for name, tensor in straight.items())
    assert (tmp_path / "stopped/model/adapter_model.safetensors").exists()


def test_sites_start_alike_but_read_in_their_own_order(notes: Path) -> None:
    tasks = [make_task(configure(notes, site=site)) for site in ("berlin", "tokyo")]
    models = []
    for task in tasks:
        torch.manual_seed(
            configure(notes).training.of_site("any", starts_alike=True).initialisation_seed or 0
        )
        models.append(task.make_model().state_dict())
    assert all(torch.equal(tensor, models[1][name]) for name, tensor in models[0].items())
    assert not torch.equal(tasks[0].next_batch()[1], tasks[1].next_batch()[1])


@pytest.mark.parametrize("rank", [0, 4])
def test_other_classes_are_refused_by_name(notes: Path, rank: int, tmp_path: Path) -> None:
    base = str(tiny_models.save_encoder(tmp_path))

    def schema(*classes: str) -> Any:
        task = make_task(configure(notes, pretrained=base, classes=classes, adapter_rank=rank))
        return ModelPart.of(task.make_model(), task.published).schema()

    own = schema(*CLASSES)
    own.check(schema(*CLASSES))
    for others in (CLASSES[::-1], (*CLASSES, "dead")):
        with pytest.raises(SchemaMismatchError, match="same classes"):
            own.check(schema(*others))


def test_what_the_user_should_know_is_told(notes: Path) -> None:
    config = configure(notes, max_tokens=8, training={"num_steps": 63, "batch_size": 2})
    texts, cut, passes, base = make_task(config).description_lines
    assert texts.startswith("63 texts to train on (worse: ") and texts.endswith(", 9 held out")
    assert cut == "2 of 72 texts are cut after 8 tokens"
    assert passes == "63 steps read each text 2.0 times"
    assert TINY in base and "licence" in base


def test_no_passes_are_told_without_steps(notes: Path) -> None:
    task = {"name": "text-classification", "pretrained": TINY, "data": [notes], "classes": CLASSES}
    site = {"name": "berlin", "task": task, "training": {"num_steps": 0}, "sums": {}}
    lines = make_task(parse_model(NodeConfig, site, source="site.toml")).description_lines
    assert lines and not any("steps read" in line for line in lines)


def test_copies_of_a_text_are_on_one_side(tmp_path: Path) -> None:
    path = write(tmp_path / "copies.csv", [*TEXTS, *TEXTS, *TEXTS])
    train, held_out, _ = split_texts(configure(path).task)
    assert set(train.texts).isdisjoint(held_out.texts)
    assert len(train.texts) + len(held_out.texts) == 3 * len(TEXTS)
    given = configure(path, held_out=[write(tmp_path / "held.csv", TEXTS[:5])]).task
    assert [len(part.texts) for part in split_texts(given)[:2]] == [3 * (len(TEXTS) - 5), 5]


def test_labels_are_found_as_spreadsheets_leave_them(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", [("a", " WORSE "), ("b", "better")])
    assert read_labelled_texts([path], configure(path).task).labels == [0, 1]
    path = write(tmp_path / "b.csv", [("a", "0"), ("b", "1.0")])
    assert read_labelled_texts([path], configure(path, classes=["0", "1"]).task).labels == [0, 1]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (("x", "neutral"), r"row 3: the label 'neutral' is not one of task\.classes \('worse', 'better'\)"),
        (("x", "a note in the wrong column"), "row 3: .*long text in 'label'"),
    ],
)
def test_bad_rows_are_named_before_anything_starts(
    tmp_path: Path, row: tuple[str, str], message: str
) -> None:
    path = write(tmp_path / "a.csv", [("fine", "better"), row])
    with pytest.raises(DataError, match=message):
        require_data(configure(path).task, batch_size=1, num_ranks=1)


def test_models_that_cannot_be_had_are_one_line(notes: Path, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"model_type": "bert"}')
    with pytest.raises(ConfigError, match="no tokenizer"):
        make_task(configure(notes, pretrained=str(tmp_path)))
    (tmp_path / "config.json").write_text('{"model_type": "bert", "attn_implementation": "somebody/kernel"}')
    with pytest.raises(ConfigError, match=r"'attn_implementation'.* run code"):
        load_network(str(tmp_path), "main", "AutoModelForSequenceClassification")
    with pytest.raises(ConfigError, match=r"gone .* task\.pretrained") as refusal:
        make_task(configure(notes, pretrained=str(tmp_path / "gone")))
    assert "\n" not in str(refusal.value)
