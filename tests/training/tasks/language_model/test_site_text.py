"""The text of one site: its shards, and what is held out."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from helpers.texts import held_out_of, train_of

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.tasks.language_model.check import check_data
from p2pcodistill.training.tasks.language_model.site_text import (
    comes_from_hub,
    load_site_text,
    load_unlabelled,
    require_enough_text,
    require_held_out,
)
from p2pcodistill.training.tasks.language_model.text import join_documents


def lines(name: str, num_lines: int) -> bytes:
    return b"".join(f"{name} line {index}\n".encode() for index in range(num_lines))


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    folder = tmp_path / "corpus"
    folder.mkdir()
    for index in range(40):
        (folder / f"file-{index}.txt").write_bytes(lines(f"f{index}", 60 + index))
    return folder


def origins(text: bytes) -> set[bytes]:
    """The files that complete lines of `text` come from."""
    return {line.split(b" ")[0] for line in text.splitlines() if line.count(b" ") == 2}


def test_sites_without_data_share_the_standard_library() -> None:
    task = LanguageModelConfig(max_data_bytes=20_000, max_held_out_bytes=2000)
    sites = [load_site_text(task.of_member(index, 2)) for index in range(2)]
    assert held_out_of(sites[0]) == held_out_of(sites[1])
    assert train_of(sites[0]) != train_of(sites[1])


def test_a_site_may_have_several_shards(corpus: Path) -> None:
    task = LanguageModelConfig(data=(corpus,), num_shards=4)
    single = [load_site_text(task.model_copy(update={"shards": (index,)})) for index in range(4)]
    both = load_site_text(task.model_copy(update={"shards": (0, 2)}))
    assert train_of(both) == train_of(single[0]) + train_of(single[2])
    assert held_out_of(both) == held_out_of(single[1])
    assert not origins(train_of(both)) & origins(train_of(single[1]) + train_of(single[3]))
    assert origins(train_of(load_site_text(task))) == set().union(
        *(origins(train_of(site)) for site in single)
    )


def test_given_held_out_text_is_not_taken_from_the_data(corpus: Path, tmp_path: Path) -> None:
    (tmp_path / "held.txt").write_bytes(lines("held", 10))
    task = LanguageModelConfig(data=(corpus,), held_out=(tmp_path / "held.txt",))
    text = load_site_text(task.of_member(1, 2))
    assert held_out_of(text) == lines("held", 10)
    assert len(origins(train_of(text))) == 40, "a site trains on all of its own data"


def test_given_data_without_held_out_keeps_some_back(corpus: Path) -> None:
    text = load_site_text(LanguageModelConfig(data=(corpus,), max_held_out_bytes=1000))
    assert 900 <= len(held_out_of(text)) <= 1000
    assert not origins(held_out_of(text)) & origins(train_of(text))


def test_unlabelled_text_is_read_whole(corpus: Path) -> None:
    task = LanguageModelConfig(data=(corpus,), unlabelled=(corpus / "file-3.txt",))
    assert load_unlabelled(task) == (lines("f3", 63),)


def test_a_file_may_hold_several_documents(tmp_path: Path) -> None:
    file = tmp_path / "several.txt"
    documents = (lines("first", 3), lines("second", 2))
    file.write_bytes(join_documents(documents))
    other, others = tmp_path / "other.txt", (lines("third", 3), lines("fourth", 2))
    other.write_bytes(join_documents(others))
    task = LanguageModelConfig(
        data=(file,), held_out=(other,), unlabelled=(file,), vocabulary=tmp_path / "v.json"
    )
    text = load_site_text(task)
    assert text.train_documents == load_unlabelled(task) == documents and text.held_out_documents == others
    of_bytes = load_site_text(task.model_copy(update={"vocabulary": None}))
    assert of_bytes.train_documents == (file.read_bytes(),), "bytes are read as they are"


def test_of_tables_only_the_column_with_the_text_is_read(corpus: Path, tmp_path: Path) -> None:
    rows = tmp_path / "rows"
    rows.mkdir()
    texts = [f"f{index} said, \u00fc: hello" for index in range(40)]
    (rows / "a.jsonl").write_text("".join(json.dumps({"id": 1, "text": text}) + "\n" for text in texts[:20]))
    (rows / "b.csv").write_text("id;text\n" + "".join(f'1;"{text}"\n' for text in texts[20:]))
    task = LanguageModelConfig(data=(rows,))
    check_data(task, batch_size=1, num_ranks=1)
    text = load_site_text(task)
    assert sorted([*text.train_documents, *text.held_out_documents]) == sorted(
        f"{t}\n".encode() for t in texts
    )
    with pytest.raises(DataError, match="no column 'story'"):
        load_site_text(task.model_copy(update={"text_column": "story"}))


def test_a_table_among_much_text_is_left_out_and_one_among_little_is_refused(
    corpus: Path, caplog: pytest.LogCaptureFixture
) -> None:
    task = LanguageModelConfig(data=(corpus,))
    alone = load_site_text(task)
    (corpus / "settings.json").write_text('{\n  "name": "a"\n}')
    with_settings = load_site_text(task)
    assert with_settings != alone and not caplog.messages, "settings are text, too"
    (corpus / "index.csv").write_text("id,text\n1,hello\n")
    assert load_site_text(task) == with_settings
    assert "index.csv (rows of a table" in caplog.text
    (corpus / "index.csv").write_text("id,text\n" + 20_000 * "1,hello\n")
    with pytest.raises(DataError, match=r"index\.csv .* table .*file-0\.txt"):
        load_site_text(task)


def test_too_little_text_says_what_is_needed(corpus: Path) -> None:
    task = LanguageModelConfig(data=(corpus,))
    num_bytes = len(train_of(load_site_text(task)))
    require_enough_text(num_bytes, task.data, task, batch_size=4, num_ranks=2)
    with pytest.raises(DataError, match="need 330000") as refusal:
        require_enough_text(num_bytes, task.data, task, batch_size=5000, num_ranks=2)
    assert str(corpus) in str(refusal.value)
    pieces = task.model_copy(update={"vocabulary": Path("pieces.json")})
    with pytest.raises(DataError, match="tokens need 330000"):
        require_enough_text(num_bytes, task.data, pieces, batch_size=5000, num_ranks=2)
    require_held_out(2, task)
    with pytest.raises(DataError, match="held-out"):
        require_held_out(1, task)


@pytest.mark.parametrize(
    ("key", "sentence"),
    [("held_out", "no such file"), ("unlabelled", "no such file"), ("vocabulary", "vocabulary train")],
)
def test_what_is_missing_is_named_before_anything_starts(corpus: Path, key: str, sentence: str) -> None:
    missing = corpus / "missing"
    value = missing if key == "vocabulary" else (missing,)
    task = LanguageModelConfig(data=(corpus,)).model_copy(update={key: value})
    with pytest.raises(DataError, match=sentence) as refusal:
        check_data(task, batch_size=4, num_ranks=1)
    assert str(missing) in str(refusal.value)


def test_what_is_too_little_is_told_before_anything_starts(corpus: Path) -> None:
    task = LanguageModelConfig(data=(corpus,))
    check_data(task, batch_size=4, num_ranks=2)
    with pytest.raises(DataError, match="need 3300000"):
        check_data(task, batch_size=50_000, num_ranks=2)


def test_a_batch_of_unlabelled_text_needs_some(corpus: Path) -> None:
    task = LanguageModelConfig(data=(corpus,), unlabelled_batch_size=3)
    with pytest.raises(ConfigError, match="unlabelled_batch_size"):
        check_data(task, batch_size=4, num_ranks=1)


def test_files_and_data_sets_do_not_mix() -> None:
    assert comes_from_hub([Path("hf:a"), Path("hf:b#test")])
    assert not comes_from_hub([])
    with pytest.raises(DataError, match=r"^corpus: .* hf: .* mixed"):
        comes_from_hub([Path("hf:a"), Path("corpus")])
