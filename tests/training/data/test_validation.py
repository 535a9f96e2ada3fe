"""Validation data have every class, and nothing that is trained on."""

from __future__ import annotations

import hashlib
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from helpers.texts import held_out_of, train_of
from helpers.wording import Naming

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.kept_split import SPLIT_FILE, KeptSplit
from p2pcodistill.training.data.overlap import copies_beyond_chance
from p2pcodistill.training.data.validation import group_key, key_of, sample_of_classes, split_validation
from p2pcodistill.training.tasks.language_model.site_text import load_site_text
from p2pcodistill.training.tasks.text_classification.check import check_data
from p2pcodistill.training.tasks.text_classification.data import split_texts


def notes(path: Path, patients: range) -> Path:
    """Four notes of each patient, sorted by class."""
    rows = [
        f"P{n},P{n} visit {visit},{'ab'[n >= patients[len(patients) // 2]]}\n"
        for n in patients
        for visit in range(4)
    ]
    path.write_text("patient,text,label\n" + "".join(rows))
    return path


def configure(data: Path, **keys: Any) -> TextClassificationConfig:
    return TextClassificationConfig(
        name="text-classification", pretrained="unused", classes=("a", "b"), data=(data,), **keys
    )


def test_a_split_is_stratified_keeps_groups_and_ignores_the_order() -> None:
    keys = np.array([key_of(row // 3) for row in range(2400)], np.uint64)
    labels = np.array([0] * 2154 + [1] * 240 + [2] * 6)
    train, held_out = split_validation(keys, labels)
    assert sorted([*train, *held_out]) == list(range(2400))
    assert not {*keys[train]} & {*keys[held_out]}
    assert np.bincount(labels[held_out]).tolist() == [270, 30, 3]
    assert {*keys[::-1][split_validation(keys[::-1], labels[::-1])[1]]} == {*keys[held_out]}
    assert len(split_validation(keys, max_rows=30)[1]) == 30


def test_a_lone_or_huge_group_is_trained_on() -> None:
    keys = [0] * 500 + list(range(1, 101)) + [999]
    _, held_out = split_validation(keys, [0] * 600 + [1])
    assert held_out.min() >= 500 and held_out.max() < 600
    with pytest.raises(DataError, match="too few"):
        split_validation([7, 7, 7])


def test_a_patient_has_one_key_in_every_format() -> None:
    assert key_of(7) == key_of(7.0) == key_of(" 7") != key_of(8)
    assert (group_key("P01"), group_key("17")) == (group_key("p01 "), group_key("17.0"))
    assert group_key("P01") != group_key("P1")


def test_a_sample_has_every_class() -> None:
    labels = [0] * 90 + [1] * 9 + [2]
    assert Counter(labels[row] for row in sample_of_classes(labels, 20)) == {0: 17, 1: 2, 2: 1}


def test_whole_patients_are_held_out(tmp_path: Path) -> None:
    path = notes(tmp_path / "a.csv", range(48))
    train, held_out, _ = split_texts(configure(path, group_column="patient"))
    assert len(train.texts) == 168 and Counter(held_out.labels) == {0: 12, 1: 12}
    assert not {text.split()[0] for text in train.texts} & {text.split()[0] for text in held_out.texts}
    text = load_site_text(LanguageModelConfig(data=(path,), group_column="patient"))
    assert not {*train_of(text).split()[::3]} & {*held_out_of(text).split()[::3]}
    with pytest.raises(DataError, match=r"no column 'case': set task\.group_column"):
        split_texts(configure(path, group_column="case"))


def test_without_groups_texts_are_held_out_as_in_stored_runs(tmp_path: Path) -> None:
    texts = [f"note\r\n{number}" for number in range(40)]
    (tmp_path / "a.csv").write_bytes(("text,label\n" + "".join(f'"{text}",a\n' for text in texts)).encode())
    first = sorted(texts, key=lambda text: hashlib.blake2b(text.encode(), digest_size=8).digest()[::-1])[:5]
    assert {*split_texts(configure(tmp_path / "a.csv"))[1].texts} == {
        text.replace("\r", "") for text in first
    }


def test_only_a_sorted_file_is_not_taken_from_its_start(tmp_path: Path) -> None:
    data, test = notes(tmp_path / "a.csv", range(8)), notes(tmp_path / "b.csv", range(10, 20))
    config = configure(data, held_out=(test,), max_held_out_examples=8)
    assert Counter(split_texts(config)[1].labels) == {0: 4, 1: 4}
    test.write_text("text,label\n" + "".join(f"{number},{'ab'[number % 2]}\n" for number in range(40)))
    assert split_texts(config)[1].texts == [*"01234567"]


def test_held_out_texts_and_their_patients_are_not_trained_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data, test = notes(tmp_path / "a.csv", range(8)), notes(tmp_path / "b.csv", range(7, 10))
    check_data(configure(data, held_out=(test,), group_column="patient"), batch_size=1, num_ranks=1)
    assert caplog.text == Naming("4 of the 32", "'patient'", "not trained on")
    for group in ("patient", None):
        train, held_out, _ = split_texts(configure(data, held_out=(test,), group_column=group))
        assert len(train.texts) == 28 and {*train.texts}.isdisjoint(held_out.texts)
    text = load_site_text(LanguageModelConfig(data=(data,), held_out=(test,)))
    assert len(text.train_documents) == 28 and {*text.train_documents}.isdisjoint(text.held_out_documents)
    with pytest.raises(DataError, match=r"all rows of task\.data are held out"):
        split_texts(configure(data, held_out=(notes(tmp_path / "c.csv", range(8)),)))


@pytest.mark.parametrize("num_values", [100, 1000, 10_000])
def test_only_more_equal_rows_than_chance_gives_are_copies(num_values: int) -> None:
    for seed in range(50):
        train, fresh = np.split(np.random.default_rng(seed).integers(num_values, size=450), [300])
        assert not copies_beyond_chance(train, fresh).any()
        if num_values > 100:
            assert sorted(train[copies_beyond_chance(train, train[:150])]) == sorted(train[:150])


@pytest.mark.parametrize("group", ["patient", None])
def test_rows_stay_on_their_side_while_a_file_grows(tmp_path: Path, group: str | None) -> None:
    kept, trained, held = KeptSplit(tmp_path), set(), set()
    for size in (16, 16, 23, 40, 90):
        config = configure(notes(tmp_path / "a.csv", range(size)), group_column=group)
        train, held_out, _ = split_texts(config, kept)
        assert held <= {*held_out.texts} and split_texts(config, kept)[1] == held_out
        trained, held = trained | {*train.texts}, {*held_out.texts}
        assert trained.isdisjoint(held) and len(trained | held) == 4 * size
        (tmp_path / "step-00000001").mkdir(exist_ok=True)
    assert len(held) > 20 and held != {*split_texts(config)[1].texts}


def test_a_stored_split_is_read_and_a_damaged_one_is_refused(tmp_path: Path) -> None:
    (tmp_path / "step-00000001").mkdir()
    stored = Path(__file__).with_name("stored-split.safetensors").read_bytes()
    (tmp_path / SPLIT_FILE).write_bytes(stored)
    assert KeptSplit(tmp_path).held_out(range(10), np.array([0, 9])).tolist() == [3, 9]
    (tmp_path / SPLIT_FILE).write_bytes(stored[:-3])
    with pytest.raises(DataError, match="damaged"):
        KeptSplit(tmp_path).held_out(range(10), np.array([0]))
