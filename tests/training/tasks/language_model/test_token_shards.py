"""Shards as labs keep them: how they are found and read, and how sites and ranks divide them."""

from __future__ import annotations

import json
import struct
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from training.tasks.language_model.test_task import CPU, spec_of

from p2pcodistill.assembly.config import Place
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import DataError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.training.tasks.language_model.check import check_data, describe_data
from p2pcodistill.training.tasks.language_model.passages import PassageStreams, TokensInMemory, shuffled
from p2pcodistill.training.tasks.language_model.site_text import load_site_text
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask
from p2pcodistill.training.tasks.language_model.token_corpus import split_corpus_of_ids
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards

VOCABULARY_SIZE = 50_257
IDS = np.random.default_rng(0).integers(VOCABULARY_SIZE, size=6000)
SIZES = {"batch_size": 4, "num_ranks": 1}
README = "".join(f"Shard {index} holds cleaned pages.\n" for index in range(30))


def write(folder: Path, kind: str, ids: np.ndarray = IDS) -> Path:
    """Write `ids` as the tool or in the type that `kind` names."""
    path = folder / f"shard.{kind.split()[0] if kind.startswith(('npy', 'parquet')) else 'bin'}"
    match kind:
        case "llm.c" | "llm.c for Llama 3":
            magic, dtype = ([20240520, 1], "<u2") if kind == "llm.c" else ([20240801, 7], "<u4")
            header = np.array([*magic, len(ids), *[0] * 253], "<i4")
            path.write_bytes(header.tobytes() + ids.astype(dtype).tobytes())
        case "megatron":
            ids.astype("<i4").tofile(path)
            index = struct.pack("<9sQBQQ2i2q3q", b"MMIDIDX", 1, 4, 2, 3, 10, len(ids) - 10, 0, 40, 0, 1, 2)
            path.with_suffix(".idx").write_bytes(index)
        case "npy":
            np.save(path, ids.astype(">i4").reshape(-1, 100))
        case "parquet":
            pq.write_table(pa.table({"input_ids": np.array_split(ids, 7)}), path, row_group_size=3)
        case "parquet with padding":
            rows = ids.reshape(-1, 100).tolist()
            columns = {
                "input_ids": [[*row, 0] for row in rows],
                "attention_mask": [[1] * 100 + [0]] * len(rows),
            }
            pq.write_table(pa.table(columns), path)
        case _:
            ids.astype(kind).tofile(path)
    return path


def read(path: Path, vocabulary_size: int = VOCABULARY_SIZE, **keys: Any) -> np.ndarray:
    task = LanguageModelConfig(data=(path,), held_out=(path.with_name("text.txt"),), **keys)
    files = find_site_shards(task)
    assert files is not None
    corpus, _ = split_corpus_of_ids(files, task, vocabulary_size, lambda: path.with_name("unpacked"))
    return corpus.read(0, len(corpus))


KINDS = [
    "uint16",
    "uint32",
    "int64",
    "llm.c",
    "llm.c for Llama 3",
    "megatron",
    "npy",
    "parquet",
    "parquet with padding",
]


@pytest.mark.parametrize("kind", KINDS)
def test_ids_are_read_as_they_were_written_and_never_beyond_the_vocabulary(tmp_path: Path, kind: str) -> None:
    ids = IDS.copy()
    ids[4321] = 60_000
    with pytest.raises(DataError, match=r"shard\..* 60000 .* 4321.*task\.tokenizer"):
        read(write(tmp_path, kind, ids))
    assert np.array_equal(read(write(tmp_path, kind)), IDS)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if "parquet" not in kind])
def test_a_shard_that_was_cut_short_is_refused(tmp_path: Path, kind: str) -> None:
    path = write(tmp_path, kind)
    path.write_bytes(path.read_bytes()[: -1 if "int" in kind else -8])
    with pytest.raises(DataError, match=r"shard\."):
        read(path)


def test_a_type_that_is_in_doubt_needs_the_key(tmp_path: Path) -> None:
    letters = IDS % 26 + 97
    for kind, ids, vocabulary_size in (("uint8", letters, VOCABULARY_SIZE), ("uint16", IDS, 128_256)):
        path = write(tmp_path, kind, ids)
        with pytest.raises(DataError, match=r"task\.token_dtype"):
            read(path, vocabulary_size)
        assert np.array_equal(read(path, vocabulary_size, token_dtype=kind), ids)


def test_an_array_of_objects_is_not_unpickled(tmp_path: Path) -> None:
    np.save(tmp_path / "ragged.npy", np.array([[1, 2], [3]], dtype=object))
    with pytest.raises(DataError, match=r"ragged\.npy.*object"):
        read(tmp_path / "ragged.npy")


def test_held_out_ids_come_from_everywhere_and_are_not_trained_on(tmp_path: Path) -> None:
    for index, part in enumerate(np.array_split(np.arange(6000), 5)):
        np.save(tmp_path / f"{index}.npy", part)
    task = LanguageModelConfig(data=(tmp_path,), max_held_out_bytes=500)
    train, held_out = (
        part.read(0, len(part)) for part in split_corpus_of_ids(find_site_shards(task), task, 6000, None)
    )
    assert len(held_out) == 500 and held_out.min() < 400 and held_out.max() > 5600
    assert sorted([*train, *held_out]) == list(range(6000))


def test_the_folder_of_nanogpt_is_trained_on_without_its_validation_ids(tmp_path: Path) -> None:
    folder = tmp_path / "corpus"
    folder.mkdir()
    (IDS % 100).astype("uint16").tofile(folder / "train.bin")
    (IDS[:500] % 100 + 100).astype("uint16").tofile(folder / "val.bin")
    (folder / "readme.md").write_text(README)
    config = LanguageModelConfig(data=(folder,), model="transformer", hidden_size=8, num_layers=1)
    check_data(config, **SIZES)
    assert all(word in describe_data(config, **SIZES) for word in ("6000", "uint16", "val.bin"))
    task = LanguageModelTask(spec_of(tmp_path, config), rank=0, num_ranks=1, device=CPU)
    assert max(task.next_batch()[0].max() for _ in range(60)) == 99
    assert task.evaluate(task.make_model()).loss == pytest.approx(np.log(256), abs=0.1)
    (folder / "input.txt").write_text(README * 5)
    with pytest.raises(DataError, match=r"input\.txt"):
        check_data(config, **SIZES)


def test_embeddings_and_checkpoints_beside_text_are_no_shards(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text(README)
    np.save(tmp_path / "embeddings.npy", np.zeros(9000, np.float32))
    torch.save(torch.zeros(9000), tmp_path / "pytorch_model.bin")
    assert find_site_shards(LanguageModelConfig(data=(tmp_path,))) is None


def test_a_large_shard_is_not_loaded(tmp_path: Path) -> None:
    path = tmp_path / "large.bin"
    with path.open("wb") as file:
        file.truncate(1 << 32)  # sparse
    config = LanguageModelConfig(data=(path,), token_dtype="uint16", model="transformer")
    tracemalloc.start()
    try:
        task = LanguageModelTask(spec_of(tmp_path, config), rank=0, num_ranks=1, device=CPU)
        task.next_batch()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert task.num_examples > 60_000_000 and peak_bytes < 16 << 20


# --- shards of text ------------------------------------------------------------------------------------------


def write_zstd(path: Path, texts: list[str]) -> None:
    """In two frames, as parallel packers write them."""
    lines = [json.dumps({"text": text}).encode() + b"\n" for text in texts]
    path.write_bytes(
        b"".join(pa.compress(b"".join(part), "zstd", asbytes=True) for part in (lines[:9], lines[9:]))
    )


def test_json_lines_in_zstd_are_read_without_the_notes_beside_them(tmp_path: Path) -> None:
    texts = [f"Page {index} says {index**2}.\n" for index in range(200)]
    write_zstd(tmp_path / "0.jsonl.zst", texts)
    (tmp_path / "README.md").write_text(README * 100)
    (tmp_path / "dataset_info.json").write_text('{\n"description": "pages"\n}')
    config = LanguageModelConfig(data=(tmp_path,))
    check_data(config, **SIZES)
    text = load_site_text(config)
    assert sorted(text.train_documents + text.held_out_documents) == sorted(map(str.encode, texts))
    (tmp_path / "0.jsonl.zst").write_bytes((tmp_path / "0.jsonl.zst").read_bytes()[:-20])
    with pytest.raises(DataError, match=r"0\.jsonl\.zst"):
        load_site_text(config)


def test_a_bomb_in_zstd_is_refused(tmp_path: Path) -> None:
    (tmp_path / "0.txt.zst").write_bytes(pa.compress(b"a" * (1 << 20), "zstd", asbytes=True) * 2000)
    with pytest.raises(DataError, match="250"):
        check_data(LanguageModelConfig(data=(tmp_path,)), **SIZES)


def test_a_readme_beside_shards_that_cannot_be_read_is_no_corpus(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text(README)
    (tmp_path / "0.jsonl.xz").write_bytes(b"\xfd7zXZ\0" + IDS.tobytes())
    with pytest.raises(DataError, match=r"README\.md.*0\.jsonl\.xz"):
        check_data(LanguageModelConfig(data=(tmp_path,)), **SIZES)


# --- dividing a corpus ---------------------------------------------------------------------------------------


def streams_of(place: Place, **keys: Any) -> PassageStreams:
    """Over 240 windows of 4 tokens, each of which is its position."""
    keys = {"batch_size": 2, "carries_state": False, "rank": 0, "num_ranks": 1} | keys
    return PassageStreams(TokensInMemory(torch.arange(961)), place, window_tokens=4, **keys)


def windows(streams: PassageStreams, num_batches: int) -> list[int]:
    return [start // 4 for _ in range(num_batches) for start in streams.next_batch()[0][:, 0].tolist()]


@pytest.mark.parametrize("size", [1, 2, 5, 64, 257])
def test_the_order_is_a_permutation(size: int) -> None:
    assert sorted(shuffled(index, size, "key") for index in range(size)) == list(range(size))


def test_unequal_sites_read_a_corpus_once_between_them_also_after_resuming() -> None:
    fast, slow = Place(index=0, num_members=2), Place(index=1, num_members=2)
    read = windows(streams_of(slow), 20)
    for rank in range(2):
        before = streams_of(fast, rank=rank, num_ranks=2)
        read += windows(before, 13)
        resumed = streams_of(Place(index=1, num_members=3), rank=rank, num_ranks=2)  # a member has come
        resumed.load_state_dict(before.state_dict())
        read += windows(resumed, 37)
    assert sorted(read) == list(range(240))


def test_a_site_reads_all_of_its_corpus_or_of_its_shards_in_each_pass() -> None:
    streams = streams_of(Place(index=2, num_members=7))
    first, second = windows(streams, 120), windows(streams, 120)
    assert first != second and sorted(first) == sorted(second) == list(range(240))
    assert streams.progress() == {"data_passes": 2.0}
    own = windows(streams_of(Place(), shards=(3, 1), num_shards=4), 60)
    assert sorted(own) == list(range(1, 240, 2))


def test_a_model_with_a_state_reads_on_where_it_stopped() -> None:
    tokens = TokensInMemory(torch.arange(4000))
    streams = PassageStreams(
        tokens, Place(), batch_size=2, window_tokens=4, carries_state=True, rank=0, num_ranks=1
    )
    (_, targets_BT), (inputs_BT, _) = streams.next_batch(), streams.next_batch()
    assert torch.equal(targets_BT[:, -1], inputs_BT[:, 0])


def test_members_of_a_global_model_divide_the_same_text_and_a_run_of_0_2_0_keeps_its_order(
    tmp_path: Path,
) -> None:
    (tmp_path / "text.txt").write_text("".join(f"{index:07}\n" for index in range(1000)))
    config = LanguageModelConfig(data=(tmp_path / "text.txt",), model="transformer", window_tokens=8)

    def task_of(**update: Any) -> LanguageModelTask:
        return LanguageModelTask(
            spec_of(tmp_path, config).model_copy(update=update), rank=0, num_ranks=1, device=CPU
        )

    members = [
        task_of(global_model=GlobalModelConfig(), place=Place(index=index, num_members=2)) for index in (0, 1)
    ]
    rows = [tuple(row) for task in members for _ in range(100) for row in task.next_batch()[0].tolist()]
    assert len(set(rows)) == len(rows)
    earlier = task_of()
    for task in (earlier, members[0]):
        task.load_state_dict({"epoch": 1, "window": 3})
    assert torch.equal(members[0].next_batch()[0], earlier.next_batch()[0])
    left_alone = task_of(global_model=GlobalModelConfig())
    left_alone.load_state_dict(members[1].state_dict())
    assert torch.equal(left_alone.next_batch()[0], members[1].next_batch()[0])
