"""Text of streamed data sets: held out and sharded by the text of documents. The tests write their own files."""

from __future__ import annotations

import io
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import datasets
import pytest
import torch
from helpers.texts import held_out_of, shards_of, train_of
from training.tasks.language_model.test_task import spec_of

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.hub import HubSource, rows_of
from p2pcodistill.training.tasks.language_model import hub_text as hub_text_module
from p2pcodistill.training.tasks.language_model.data import LanguageData
from p2pcodistill.training.tasks.language_model.hub_text import (
    ShuffledDocuments,
    count_documents,
    hub_documents,
    shard_of,
    split_stream,
    take_held_out,
)
from p2pcodistill.training.tasks.language_model.site_text import load_site_text
from p2pcodistill.training.tasks.language_model.vocabulary import ByteVocabulary

NUM_DOCUMENTS = 400


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An entry of `data` that names a data set of small documents."""
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(hub_text_module, "_HELD_OUT_SHARE", 8)
    folder = tmp_path / "documents"
    folder.mkdir()
    rows = [{"text": f"document {index} of many\n", "number": index} for index in range(NUM_DOCUMENTS)]
    write(folder / "train.jsonl", [*rows, {"text": " ", "number": 0}, {"text": None, "number": 0}])
    return Path(f"hf:{folder}")


def write(path: Path, rows: list[dict[str, Any]]) -> None:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


ALL = {f"document {index} of many\n".encode() for index in range(NUM_DOCUMENTS)}


def shard(source: Path, index: int, *, num_shards: int = 2, seed: int = 0) -> list[bytes]:
    def accepts(document: bytes) -> bool:
        return shard_of(document, num_shards, keeps_held_out=True) == index

    return list(ShuffledDocuments([source], "text", seed=seed, accepts=accepts))


def test_shards_and_held_out_documents_are_all_there_is(source: Path) -> None:
    held_out = take_held_out([source], "text", 10**6)
    parts = [set(held_out), set(shard(source, 0)), set(shard(source, 1))]
    assert set().union(*parts) == ALL
    assert sum(map(len, parts)) == NUM_DOCUMENTS, "disjoint"
    assert all(len(part) > 20 for part in parts)
    assert not {*shard(source, 3, num_shards=4)} & {*held_out}, "whatever the number of shards"


def test_documents_come_in_an_order_of_the_seeds(source: Path) -> None:
    assert shard(source, 0, seed=1) == shard(source, 0, seed=1)
    assert shard(source, 0, seed=1) != shard(source, 0, seed=2)
    assert sorted(shard(source, 0, seed=1)) == sorted(shard(source, 0, seed=2))


def test_resuming_reads_one_block_again_and_not_all_before_it(
    source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_text_module, "_BLOCK_DOCUMENTS", 50)
    num_rows = 0

    def counted(dataset: Any, of: HubSource) -> Iterator[Any]:
        nonlocal num_rows
        for row in rows_of(dataset, of):
            num_rows += 1
            yield row

    monkeypatch.setattr(hub_text_module, "rows_of", counted)

    def reader(position: dict[str, Any] | None = None) -> ShuffledDocuments:
        return ShuffledDocuments([source, source], "text", seed=0, accepts=bool, position=position)

    whole = list(reader())
    assert sorted(whole) == sorted([*ALL, *ALL])
    for num_read in (0, 1, 50, 149, 399, 400, 633):
        first = reader()
        assert list(itertools.islice(first, num_read)) == whole[:num_read]
        saved = io.BytesIO()
        torch.save(first.position, saved)
        saved.seek(0)
        num_rows = 0
        resumed = reader(torch.load(saved, weights_only=True))
        assert next(resumed) == whole[num_read]
        assert num_rows <= 3 * 50, "and the next block, if one was read to its end"
        assert list(resumed) == whole[num_read + 1 :]


def test_data_sets_are_read_in_turn(source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_text_module, "_BLOCK_DOCUMENTS", 50)
    folder = tmp_path / "others"
    folder.mkdir()
    write(folder / "train.jsonl", [{"text": f"other {index}\n"} for index in range(100)])
    both = [source, Path(f"hf:{folder}")]
    for documents in (hub_documents(both, "text"), ShuffledDocuments(both, "text", seed=0, accepts=bool)):
        are_other = [document.startswith(b"other") for document in documents]
        assert (sum(are_other), len(are_other)) == (100, NUM_DOCUMENTS + 100)
        assert sum(are_other[:200]) == 100


def test_a_split_takes_the_first_documents_of_each_part(source: Path) -> None:
    split = split_stream(
        hub_documents([source], "text"), "tales", num_shards=2, max_shard_bytes=500, max_held_out_bytes=200
    )
    assert [len(shard) for shard in shards_of(split)] == [500, 500]
    assert len(held_out_of(split)) == 200
    assert held_out_of(split) == b"".join(take_held_out([source], "text", 200))
    whole = split_stream(
        hub_documents([source], "text"), "tales", num_shards=2, max_shard_bytes=None, max_held_out_bytes=0
    )
    assert {document for shard in whole.shard_documents for document in shard} == ALL


def test_a_site_may_hold_a_part_in_memory(source: Path) -> None:
    task = LanguageModelConfig(data=(source,), max_data_bytes=600, max_held_out_bytes=100)
    sites = [
        load_site_text(task.model_copy(update={"shards": (index,), "num_shards": 2})) for index in range(2)
    ]
    assert len(train_of(sites[0])) == len(train_of(sites[1])) == 600
    assert held_out_of(sites[0]) == held_out_of(sites[1])
    assert not {*sites[0].train_documents[:-1]} & {*sites[1].train_documents[:-1]}


def read(data: LanguageData, num_batches: int) -> list[list[list[int]]]:
    return [data.streams.next_batch()[0].tolist() for _ in range(num_batches)]


def test_a_site_streams_what_it_trains_on_and_resumes(source: Path, tmp_path: Path) -> None:
    def data(seed: int = 0) -> LanguageData:
        config = LanguageModelConfig(data=(source,), window_tokens=8)
        training = TrainingConfig(batch_size=3, seed=seed)
        spec = spec_of(tmp_path, config).model_copy(update={"training": training})
        return LanguageData(config, spec, ByteVocabulary(), rank=0, num_ranks=1)

    streamed = data()
    assert bytes(streamed.held_out.tolist()) == b"".join(take_held_out([source], "text", 32_768))
    for _ in range(20):
        inputs_BT, _ = streamed.streams.next_batch()
        assert inputs_BT.shape == (3, 8)
    assert streamed.streams.progress()["num_documents_visited"] >= 20 * 3 * 8 / 24
    resumed = data()
    resumed.streams.load_state_dict(streamed.streams.state_dict())
    assert read(resumed, 5) == read(streamed, 5)
    assert read(data(0), 5) != read(data(1), 5)


def test_passes_are_over_the_documents_that_are_trained_on(
    source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = SimpleNamespace(splits={"train": SimpleNamespace(num_examples=NUM_DOCUMENTS)})
    described = SimpleNamespace(info=info)
    monkeypatch.setattr(hub_text_module, "load_hub_dataset", lambda source, streaming: described)
    assert count_documents([source], keeps_held_out=False) == NUM_DOCUMENTS
    assert count_documents([source], keeps_held_out=True) == NUM_DOCUMENTS * 7 // 8, (
        "one in eight is held out"
    )


@pytest.mark.parametrize(
    ("column", "message"),
    [
        ("body", "'body'.* task.text_column .* text, number"),
        ("number", r"the column 'number' does not hold text"),
    ],
)
def test_a_column_without_text_is_named(source: Path, column: str, message: str) -> None:
    with pytest.raises(DataError, match=message) as refusal:
        next(hub_documents([source], column))
    assert str(source) in str(refusal.value)


@pytest.mark.parametrize(
    "content", [b'{"text": "one"}\n{"text": "tw', b"\xff\xfe\x00 no text\n", b'{"text": [1}\n']
)
def test_files_that_are_malformed_further_on_are_an_error(
    tmp_path: Path, source: Path, content: bytes
) -> None:
    folder = tmp_path / "malformed"
    folder.mkdir()
    rows = "".join(json.dumps({"text": f"document {index}"}) + "\n" for index in range(5000)).encode()
    (folder / "train.jsonl").write_bytes(rows)
    (folder / "train-2.jsonl").write_bytes(content)
    with pytest.raises(DataError, match=r"cannot (read|load) hf:.*malformed#train: ") as refusal:
        list(hub_documents([Path(f"hf:{folder}")], "text"))
    assert "\n" not in str(refusal.value)


def test_too_few_documents_are_an_error(tmp_path: Path, source: Path) -> None:
    folder = tmp_path / "few"
    folder.mkdir()
    write(folder / "train.jsonl", [{"text": "the only one"}])
    few = Path(f"hf:{folder}")
    with pytest.raises(DataError, match="too few documents for 4 shard"):
        split_stream(
            hub_documents([few], "text"), "few", num_shards=4, max_shard_bytes=100, max_held_out_bytes=100
        )
    with pytest.raises(DataError, match=r"list some in task\.held_out"):
        take_held_out([few], "text", 100)
