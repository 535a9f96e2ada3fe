"""Corpora as their tools write them, with all that lies beside the shards."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import datasets
import numpy as np
import pytest
from helpers.wording import Naming
from training.tasks.language_model.test_token_shards import IDS, SIZES, read, write

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.plain_text import holds_rows
from p2pcodistill.training.tasks.data_summary import example_of, summarise_data
from p2pcodistill.training.tasks.language_model.site_text import load_site_text, load_unlabelled
from p2pcodistill.training.tasks.language_model.token_files import SiteShards, find_site_shards

TEXTS = [f"Page {index} tells of the sea.\n" for index in range(200)]
LINES = "".join(json.dumps({"text": text}) + "\n" for text in TEXTS)
HASH = "0f" * 16


def fill(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    return folder


def documents_in(folder: Path) -> list[str]:
    text = load_site_text(LanguageModelConfig(data=(folder,)))
    return sorted(each.decode() for each in (*text.train_documents, *text.held_out_documents))


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_json_lines_are_rows_wherever_the_sample_ends(tmp_path: Path, end: str) -> None:
    for first in (10, *range(8165, 8185), 9000):
        for lengths in ([first], [first, 10], [first, 9000]):
            rows = (
                json.dumps({"text": "\u2028" + "a" * length}, ensure_ascii=False) + end for length in lengths
            )
            assert holds_rows(fill(tmp_path, {"a.json": "".join(rows)}) / "a.json"), lengths


@pytest.mark.parametrize(
    "beside",
    [
        {
            "run/executor.json": "{}",
            "run/stats/00000.json": '[{"name": "x"}]',
            "run/logs/task_00000.log": "done",
        },
        {"attributes/quality/a.json": '{"id": 1}\n{"id": 2}\n'},
        {"ids/0.ds": "\0" * 4 * len(LINES), "ids/0.ds.metadata": "ours|2"},
        {"copy.arrow": "\0" * 40 * len(LINES)},
        {"mds/shard.00000.mds": "\0" * len(LINES), "mds/index.json": "{}"},
        {"documents/a.json.gz": LINES},
        {"documents/b.json": "version https://git-lfs.github.com/spec/v1\n"},
        {"vocab.json": json.dumps(dict.fromkeys(map(str, range(2000)), 1)), "merges.txt": "a b\n" * 9000},
        {"README.md": "Pages.", "settings.json": '{"seed": 1}', "c.tar": "\0"},
    ],
)
def test_what_lies_beside_text_is_left_out_by_name(tmp_path: Path, beside: dict[str, str]) -> None:
    task = LanguageModelConfig(data=(fill(tmp_path, {"documents/a.json": LINES} | beside),))
    assert documents_in(tmp_path) == sorted(TEXTS)
    _, left_out = summarise_data(task, **SIZES)
    assert all(Path(name).name in left_out for name in beside)
    assert example_of(task)[0].endswith(repr(TEXTS[0]))


def test_a_shard_with_a_damaged_first_line_is_no_plain_text(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"a\.json"):
        documents_in(fill(tmp_path, {"a.json": LINES[12:]}))


def test_a_validation_split_is_not_trained_on(tmp_path: Path) -> None:
    task = LanguageModelConfig(
        data=(fill(tmp_path, {"c4-train.json.gz": LINES, "c4-validation.json.gz": LINES}),)
    )
    assert summarise_data(task, **SIZES)[1] == Naming("left out", "c4-validation.json.gz")


def test_nor_is_it_if_held_out_names_the_same_folder(tmp_path: Path) -> None:
    for split in ("train", "validation"):
        rows = (f'{{"text": "{split} {number}"}}\n' for number in range(200))
        (tmp_path / f"c4-{split}.jsonl").write_text("".join(rows))
    folder = (tmp_path,)
    task = LanguageModelConfig(data=folder, held_out=folder, unlabelled=folder, max_held_out_bytes=100)
    for documents in (load_site_text(task).train_documents, load_unlabelled(task)):
        assert {document.split()[0] for document in documents} == {b"train"}


def test_a_held_out_shard_of_ids_is_not_trained_on(tmp_path: Path) -> None:
    first = write(tmp_path, "uint16").rename(tmp_path / "first.bin")
    last = write(tmp_path, "uint16")
    held_out = tmp_path / ".." / tmp_path.name / last.name
    task = LanguageModelConfig(data=(tmp_path,), held_out=(held_out,))
    assert find_site_shards(task) == SiteShards((first,), (held_out,))
    with pytest.raises(DataError, match="all shards to train on are held out"):
        find_site_shards(LanguageModelConfig(data=(tmp_path,), held_out=(tmp_path,)))


@pytest.mark.parametrize(("header", "dtype"), [("ours|2", "<u2"), ("ours|4|4", "<u4"), ("ours", "<u2")])
def test_datatrove_states_the_width_and_number_of_its_ids(tmp_path: Path, header: str, dtype: str) -> None:
    fill(
        tmp_path,
        {"0.ds.metadata": f"{header}\n6000\n6.00 kT", "0.ds.index": "\1" * 9000, "0.ds.loss": "\1" * 6000},
    )
    IDS.astype(dtype).tofile(tmp_path / "0.ds")
    assert np.array_equal(read(tmp_path, 128_256), IDS)
    with pytest.raises(DataError, match=r"task\.tokenizer.*ours"):
        read(tmp_path, 256)
    IDS[:-4].astype(dtype).tofile(tmp_path / "0.ds")
    with pytest.raises(DataError, match="should hold 6000"):
        read(tmp_path)
    with pytest.raises(DataError, match=r"0\.ds\.metadata is damaged"):
        read(fill(tmp_path, {"0.ds.metadata": ""}))


def test_the_offsets_of_dolma_are_no_text(tmp_path: Path) -> None:
    IDS.astype("<u2").tofile(
        fill(tmp_path, {"part-0-00000.csv.gz": "0,9,id,path,1\n" * 2000}) / "part-0-00000.npy"
    )
    assert np.array_equal(read(tmp_path), IDS)


def test_the_cached_indexes_of_megatron_are_no_ids(tmp_path: Path) -> None:
    write(fill(tmp_path, {f"{HASH}-GPTDataset-train-description.txt": LINES}), "megatron")
    for name in (
        f"{HASH}-GPTDataset-train-shuffle_index",
        "shard_train_indexmap_9ns_8sl_1s_doc_idx",
        f"{HASH}_index",
    ):
        np.save(tmp_path / f"{name}.npy", np.arange(100))
    assert np.array_equal(read(tmp_path), IDS)


def test_saved_data_sets_are_read_without_their_caches_and_stale_shards(tmp_path: Path) -> None:
    texts = datasets.Dataset.from_dict({"text": TEXTS})
    for num_shards in (3, 2):
        texts.save_to_disk(tmp_path / "text", num_shards=num_shards)
    ids = datasets.load_from_disk(tmp_path / "text").map(
        lambda row: {"input_ids": [*row["text"].encode()]}, remove_columns="text"
    )
    assert any((tmp_path / "text").glob("cache-*"))
    assert documents_in(tmp_path / "text") == sorted(TEXTS)
    datasets.DatasetDict(train=ids, test=ids).save_to_disk(tmp_path / "ids")
    assert bytes(read(tmp_path / "ids").tolist()).decode() == "".join(TEXTS)
    assert "'Page 0 tells" in example_of(LanguageModelConfig(data=(tmp_path / "ids",)))[0]
    (shard,) = (tmp_path / "ids" / "train").glob("*.arrow")
    shard.write_bytes(shard.read_bytes()[:-500])
    with pytest.raises(DataError, match="copy it again"):
        read(tmp_path / "ids")


@pytest.mark.parametrize(
    ("name", "tool"), [("shard.00000.mds.zstd", "MDS"), ("chunk-0-0.bin", "LitData"), ("a.bin", "Lit-GPT")]
)
def test_other_formats_are_refused_by_name(tmp_path: Path, name: str, tool: str) -> None:
    with pytest.raises(DataError, match=tool):
        read(fill(tmp_path, {name: "LITPKDS\0" * 99, "index.json": "{}"}))


@pytest.mark.parametrize("shard", ["0.tar", "0.jsonl.xz"])
def test_a_log_beside_unreadable_shards_is_no_corpus(tmp_path: Path, shard: str) -> None:
    with pytest.raises(DataError, match=r"slurm-1\.out.*unpack"):
        documents_in(fill(tmp_path, {shard: "\0" * 90_000, "slurm-1.out": "".join(TEXTS)}))
    (tmp_path / shard).unlink()
    assert TEXTS[0] in "".join(documents_in(tmp_path))


@pytest.mark.parametrize("content", [TEXTS, {"id": 1, "text": "".join(TEXTS)}])
def test_json_without_rows_is_no_corpus(tmp_path: Path, content: object) -> None:
    with pytest.raises(DataError, match="JSON lines"):
        documents_in(fill(tmp_path, {"a.json": json.dumps(content, indent=2), "README.md": "Pages."}))


def test_masks_and_lengths_are_no_ids(tmp_path: Path) -> None:
    for name in ("input_ids", "attention_mask_00", "doc_lengths"):
        np.save(tmp_path / f"{name}.npy", IDS)
    assert np.array_equal(read(tmp_path), IDS)


def test_shards_that_are_named_apart_are_left_out_unless_they_are_listed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = fill(tmp_path / "text", {"output/0.jsonl": LINES, "removed/1.jsonl": LINES})
    summary, left_out = summarise_data(LanguageModelConfig(data=(folder,)), **SIZES)
    assert [summary] == summarise_data(LanguageModelConfig(data=(folder / "output",)), **SIZES)
    assert left_out == Naming("left out", "1.jsonl", "name it")
    [both] = summarise_data(LanguageModelConfig(data=(folder, folder / "removed/1.jsonl")), **SIZES)
    assert both != summary
    folder = fill(tmp_path / "oscar", {"unshuffled.jsonl": LINES, "test.jsonl": LINES})
    assert "unshuffled" not in "".join(summarise_data(LanguageModelConfig(data=(folder,)), **SIZES))
    (tmp_path / "ids").mkdir()
    for name in ("part", "eval", "excluded"):
        np.save(tmp_path / f"ids/{name}.npy", IDS)
    assert np.array_equal(read(tmp_path / "ids"), IDS)
    assert Naming("left out", "eval.npy", "excluded.npy") in caplog.messages
