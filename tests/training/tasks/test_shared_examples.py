"""Built-in classifiers that exchange predictions on shared examples: which these are, and that sites learn from them."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.assembly.model_digest import digest_model
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions, predictions_of
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.simulation.virtual import specs
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.examples import ExampleSplit, split_examples
from p2pcodistill.training.tasks.base import Task, load_task
from p2pcodistill.training.tasks.preflight import require_data
from p2pcodistill.training.trainer.loop import Training

CPU = torch.device("cpu")
CLICKS = {"name": "clicks", "num_generated_examples": 1200, "num_buckets": 20, "embedding_size": 2}
DIGITS = {"name": "images", "max_examples": 50, "width": 4}
TEXTS = {
    "name": "text-classification",
    "pretrained": "google/bert_uncased_L-2_H-128_A-2",
    "classes": ["a", "b"],
}


def spec_of(task: dict[str, Any], folder: Path, *, place: int = 0, **tables: Any) -> GroupSpec:
    """What the ranks of the site with this place among two are told."""
    config = parse_model(NodeConfig, {"name": f"site-{place}", "task": task, **tables}, source="site.toml")
    folder = folder / config.name
    (folder / "training").mkdir(parents=True, exist_ok=True)
    own = {"task": config.task.of_member(place, 2), "training": config.training}
    return specs.spec_of(config, folder).model_copy(update=own)


def load(task: dict[str, Any], folder: Path, place: int = 0) -> Task:
    return load_task(spec_of(task, folder, place=place), rank=0, num_ranks=1, device=CPU)


def shared_of(task: Task) -> Shared:
    shared = task.shared  # type: ignore[attr-defined]
    assert isinstance(shared, Shared)
    return shared


@pytest.mark.parametrize("task", [CLICKS, DIGITS])
def test_sites_set_the_same_examples_aside(task: dict[str, Any], tmp_path: Path) -> None:
    tasks = [load(task | {"shared": {"max_examples": 100}}, tmp_path, place) for place in range(2)]
    first, second = map(shared_of, tasks)
    assert first.digest == second.digest and first.num_examples == 100
    predictions = SharedPredictions(tasks[0].make_model(), first, tasks[0].forward)
    assert predictions.predict(torch.tensor([3, 5])).shape[0] == 2


def test_nobody_trains_on_shared_examples() -> None:
    labels = np.arange(1000) // 100

    def split(shard: int, **keys: Any) -> ExampleSplit:
        task = ImagesConfig(
            name="images", shards=(shard,), num_shards=2, max_held_out_examples=50, shard_by="label", **keys
        )
        return split_examples(task, np.arange(1000), held_out_share=8, labels=labels)

    first, second = (split(shard, shared={"max_examples": 200}) for shard in range(2))
    parts = [first.train, second.train, first.held_out, first.shared]
    assert sorted(np.concatenate(parts)) == list(range(1000))
    assert [len(part) for part in parts] == [375, 375, 50, 200]
    assert (first.shared == second.shared).all() and len(set(labels[first.shared])) == 10
    without = split(0)
    assert (without.held_out == first.held_out).all() and not len(without.shared)


def test_texts_need_no_labels_and_sites_may_use_unlike_tokenizers(tmp_path: Path) -> None:
    own, known = tmp_path / "own.csv", tmp_path / "known.csv"
    rows = [("text", "label"), *((f"text {number}", "ab"[number % 2]) for number in range(20))]
    for path, columns in ((own, 2), (known, 1)):
        with path.open("w", newline="") as file:
            csv.writer(file).writerows(row[:columns] for row in rows)
    table = TEXTS | {"data": [str(own)], "shared": {"data": [str(known)], "max_examples": 15}}
    shared = shared_of(load(table, tmp_path))
    assert shared.num_examples == 15
    expected = Shared(lambda rows: rows, made_from=[row[0] for row in rows[1:16]], classes=["a", "b"])
    assert shared.digest == expected.digest


def test_the_first_shared_texts_may_have_labels(tmp_path: Path) -> None:
    own, known = tmp_path / "own.csv", tmp_path / "known.csv"
    own.write_text("text,label\n" + "".join(f"text {number},a\n" for number in range(20)))
    known.write_text("text,label\none,b\ntwo,a\nthree,\nfour,\n")
    table = TEXTS | {"data": [str(own)], "shared": {"data": [str(known)], "num_labelled": 2}}
    assert shared_of(load(table, tmp_path)).labels.tolist() == [1, 0, -100, -100]
    table["shared"]["num_labelled"] = 3
    with pytest.raises(DataError, match=r"3 texts .* label"):
        load(table, tmp_path)
    own.write_text(
        "text,label\n" + "".join(f"text {number},{'ab'[number >= 100]}\n" for number in range(200))
    )
    table |= {"shards": [0], "num_shards": 2, "shared": {"num_labelled": 10}}
    labels = shared_of(load(table, tmp_path)).labels
    assert (labels >= 0).sum() == 10 and {0, 1} < set(labels.tolist()), "also if the table is sorted by class"
    with pytest.raises(ConfigError, match="num_labelled is for text-classification"):
        load(CLICKS | {"shared": {"num_labelled": 2}}, tmp_path)


def test_unlike_models_learn_from_each_other_in_the_reference_loop(tmp_path: Path) -> None:
    board, trainings = MemoryBoard(), []
    for place, sizes in enumerate([[8], [16, 4]]):
        spec = spec_of(
            CLICKS | {"hidden_sizes": sizes, "shared": {"max_examples": 100}},
            tmp_path,
            place=place,
            training={"num_steps": 40, "learning_rate": 0.02},
            codistillation={
                "burn_in_steps": 20,
                "exchange_interval_steps": 20,
                "agreement_interval_steps": 1,
            },
        )

        def join(model: nn.Module, *, shared: Shared, spec: GroupSpec = spec, **keys: Any) -> Codistiller:
            [other] = {"site-0", "site-1"} - {spec.site}
            return Codistiller(
                model,
                spec.codistillation,
                exchange=board.exchange(spec.site, [other]),
                teachers=[{other: 1.0}],
                clock=lambda: 0.0,
                shared=predictions_of(model, shared, keys["forward"]),
            )

        trainings.append(Training(spec, CPU, None, join=join))
    for training in trainings:
        training.begin()
    while trainings[0].is_under_way:
        for training in trainings:
            training.advance()
    for sent in board.newest.values():
        [(name, predictions)] = sent.tensors.items()
        assert name.startswith("shared_predictions_2_") and predictions.shape == (100, 2)
    assert all(training.codistiller.last_distillation_loss is not None for training in trainings)


# --- what does not fit ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("task", "codistillation", "why"),
    [
        ({"shared": {}}, {}, "shared examples are for classifiers"),
        (CLICKS | {"data": ["own"], "shared": {}}, {}, r"task\.shared needs data"),
        (CLICKS | {"shared": {}}, {"averaging_share": 0.5}, "averaging_share needs the neighbours' weights"),
    ],
)
def test_settings_that_do_not_fit_are_told(
    task: dict[str, Any], codistillation: dict[str, Any], why: str
) -> None:
    table = {"name": "a", "task": task, "codistillation": codistillation}
    with pytest.raises(ConfigError, match=why):
        parse_model(NodeConfig, table, source="site.toml")


def test_fine_tuning_does_not_average_by_default_when_only_predictions_travel() -> None:
    for shared, share in (({}, 0.0), ({"batch_size": 0}, 0.5)):
        task = TEXTS | {"shared": shared}
        config = parse_model(NodeConfig, {"name": "a", "task": task}, source="site.toml")
        assert config.codistillation.averaging_share == share


def test_missing_shared_examples_are_told_before_anything_starts(tmp_path: Path) -> None:
    table = {"name": "a", "task": DIGITS | {"shared": {"data": ["nowhere"]}}}
    task = parse_model(NodeConfig, table, source="site.toml").task.located_in(tmp_path)
    with pytest.raises(DataError, match=r"no such file or folder: .*nowhere"):
        require_data(task, batch_size=1, num_ranks=1)


def test_sites_with_unlike_models_and_the_same_examples_fit_together() -> None:
    def digest(**keys: Any) -> bytes:
        return digest_model(parse_model(NodeConfig, {"name": "a", "task": CLICKS | keys}, source="").task)

    assert digest(hidden_sizes=[8], shared={}) == digest(hidden_sizes=[9], shared={"batch_size": 4})
    assert digest(shared={}) != digest(shared={"max_examples": 5}) != digest()
    assert digest(shared={"batch_size": 0}) == digest()
