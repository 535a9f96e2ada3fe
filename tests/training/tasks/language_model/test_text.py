"""Splitting text files: deterministic, disjoint, and without training on held-out text."""

from __future__ import annotations

import errno
import gzip
import os
import random
import re
import unicodedata
from pathlib import Path
from typing import Any

import pytest
from helpers.texts import held_out_of, shards_of, text_files
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.language_model import text as text_module
from p2pcodistill.training.tasks.language_model.text import (
    find_text,
    split_text,
    standard_library_files,
)


def lines(name: str, num_lines: int) -> bytes:
    return b"".join(f"{name} line {index}\n".encode() for index in range(num_lines))


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    folder = tmp_path / "corpus"
    for index in range(40):
        file = folder / f"part-{index % 4}" / f"file-{index}.txt"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(lines(f"f{index}", 60 + index))
    return folder


def origins(text: bytes) -> set[bytes]:
    """The files that complete lines of `text` come from."""
    return {line.split(b" ")[0] for line in text.splitlines() if line.count(b" ") == 2}


def test_shards_and_held_out_share_no_file(corpus: Path) -> None:
    split = split_text(text_files([corpus]), num_shards=3, max_shard_bytes=None, max_held_out_bytes=2000)
    parts = [origins(held_out_of(split)), *map(origins, shards_of(split))]
    assert 1 <= len(held_out_of(split)) <= 2000
    assert len(parts[0]) >= 4, "the held-out text is a mix"
    assert sum(map(len, parts)) == len(set().union(*parts)) == 40


def test_split_does_not_depend_on_where_the_files_lie_or_on_their_order(corpus: Path, tmp_path: Path) -> None:
    moved = tmp_path / "elsewhere"
    files = text_files([corpus])
    first = split_text(files, num_shards=2, max_shard_bytes=3000, max_held_out_bytes=1000)
    corpus.rename(moved)
    files = text_files([moved])
    random.Random(0).shuffle(files)
    assert split_text(files, num_shards=2, max_shard_bytes=3000, max_held_out_bytes=1000) == first


def test_a_limited_shard_is_a_mix_of_many_files(tmp_path: Path) -> None:
    (tmp_path / "huge.txt").write_bytes(lines("huge", 50_000))
    for index in range(60):
        (tmp_path / f"{index}.txt").write_bytes(lines(f"f{index}", 100))
    split = split_text(text_files([tmp_path]), num_shards=1, max_shard_bytes=8000, max_held_out_bytes=0)
    assert len(shards_of(split)[0]) == 8000
    assert len(origins(shards_of(split)[0])) >= 16


def test_a_limited_shard_of_few_files_takes_all_it_may(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(lines("a", 1000))
    split = split_text([tmp_path / "a.txt"], num_shards=1, max_shard_bytes=5000, max_held_out_bytes=0)
    assert len(shards_of(split)[0]) > 4900


@pytest.mark.parametrize("num_files", [1, 2, 3, 7, 20, 40])
def test_what_is_held_out_does_not_depend_on_the_number_of_shards(corpus: Path, num_files: int) -> None:
    files = text_files([corpus])[:num_files]
    splits = [
        split_text(files, num_shards=num_shards, max_shard_bytes=None, max_held_out_bytes=800)
        for num_shards in (1, 2, 4, 8)
    ]
    assert len({split.held_out_documents for split in splits}) == 1
    for split in splits:
        seen = [
            set(held_out_of(split).splitlines()),
            *(set(shard.splitlines()) for shard in shards_of(split)),
        ]
        assert sum(map(len, seen)) == len(set().union(*seen)), "disjoint"


@pytest.mark.parametrize("large", [f"{letter}.txt" for letter in "abcdefgh"])
@pytest.mark.parametrize("max_shard_bytes", [None, 50_000])
def test_every_part_gets_its_share_of_a_file_that_has_nearly_all_text(
    tmp_path: Path, large: str, max_shard_bytes: int | None
) -> None:
    for letter in "abcdefgh":
        name = f"{letter}.txt"
        (tmp_path / name).write_bytes(lines(letter, 20_000 if name == large else 100))
    files = text_files([tmp_path])
    split = split_text(files, num_shards=2, max_shard_bytes=max_shard_bytes, max_held_out_bytes=10_000)
    assert 9000 < len(held_out_of(split)) <= 10_000
    for shard in shards_of(split):
        assert len(shard) > (45_000 if max_shard_bytes else 100_000)
    assert not set(held_out_of(split).splitlines()) & set(b"".join(shards_of(split)).splitlines())


def test_a_limited_part_of_a_few_large_files_has_something_of_each(tmp_path: Path) -> None:
    for index in range(12):
        (tmp_path / f"{index}.txt").write_bytes(lines(f"f{index}", 20_000))
    split = split_text(text_files([tmp_path]), num_shards=1, max_shard_bytes=32_768, max_held_out_bytes=0)
    assert len(origins(shards_of(split)[0])) == 12 and len(shards_of(split)[0]) > 0.95 * 32_768


def test_a_small_file_among_few_is_no_part_by_itself(tmp_path: Path) -> None:
    for name, num_lines in {"a": 2000, "notes": 3, "z": 2000}.items():
        (tmp_path / f"{name}.txt").write_bytes(lines(name, num_lines))
    split = split_text(text_files([tmp_path]), num_shards=2, max_shard_bytes=None, max_held_out_bytes=1600)
    assert len(held_out_of(split)) > 1200
    assert max(map(len, shards_of(split))) < 1.2 * min(map(len, shards_of(split)))


def test_a_few_lines_are_not_all_that_is_held_out(tmp_path: Path) -> None:
    for index in range(9):
        (tmp_path / f"{index}.txt").write_bytes(lines(f"f{index}", 3 if index < 8 else 4000))
    files = text_files([tmp_path])
    split = split_text(files, num_shards=1, max_shard_bytes=None, max_held_out_bytes=1600)
    assert len(held_out_of(split)) > 1200


@pytest.mark.parametrize("num_files", [8, 20, 31])
def test_of_some_large_files_whole_ones_are_held_out(tmp_path: Path, num_files: int) -> None:
    for index in range(num_files):
        (tmp_path / f"{index}.txt").write_bytes(lines(f"f{index}", 1000))
    files = text_files([tmp_path])
    split = split_text(files, num_shards=1, max_shard_bytes=None, max_held_out_bytes=1600)
    assert len(held_out_of(split)) > 1200
    assert not origins(held_out_of(split)) & origins(shards_of(split)[0])


def test_a_file_is_a_document(corpus: Path) -> None:
    split = split_text(text_files([corpus]), num_shards=2, max_shard_bytes=None, max_held_out_bytes=0)
    documents = [document for shard in split.shard_documents for document in shard]
    assert sorted(documents) == sorted(file.read_bytes() for file in text_files([corpus]))


def test_fewer_files_than_parts_are_cut_at_line_ends(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(lines("a", 5000))
    split = split_text([tmp_path / "a.txt"], num_shards=4, max_shard_bytes=None, max_held_out_bytes=1600)
    seen = [set(held_out_of(split).splitlines()), *(set(shard.splitlines()) for shard in shards_of(split))]
    assert set().union(*seen) == set(lines("a", 5000).splitlines())
    assert sum(map(len, seen)) == 5000, "disjoint"
    assert 1200 <= len(held_out_of(split)) <= 1600
    assert max(map(len, shards_of(split))) < 1.2 * min(map(len, shards_of(split)))
    positions = [int(line.split()[-1]) for line in held_out_of(split).splitlines()]
    assert positions[-1] - positions[0] > 4000, "the held-out text is a mix"


@given(
    contents=st.lists(st.text(alphabet="ab\n", min_size=1, max_size=300), min_size=1, max_size=6),
    num_shards=st.integers(1, 4),
    max_shard_bytes=st.none() | st.integers(1, 400),
    max_held_out_bytes=st.integers(0, 200),
)
def test_any_text_is_split_within_the_caps_or_refused(
    contents: list[str],
    num_shards: int,
    max_shard_bytes: int | None,
    max_held_out_bytes: int,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    folder = tmp_path_factory.mktemp("any")
    files = [folder / str(index) for index in range(len(contents))]
    for file, content in zip(files, contents, strict=True):
        file.write_text(content)
    try:
        split = split_text(
            files,
            num_shards=num_shards,
            max_shard_bytes=max_shard_bytes,
            max_held_out_bytes=max_held_out_bytes,
        )
    except DataError as error:
        assert "add more text" in str(error)
        return
    assert len(shards_of(split)) == num_shards
    assert len(held_out_of(split)) <= max_held_out_bytes
    assert all(1 <= len(shard) <= (max_shard_bytes or 10_000) for shard in shards_of(split))
    num_all = sum(len(content) + 1 for content in contents)
    assert len(held_out_of(split)) + sum(map(len, shards_of(split))) <= num_all


def test_long_lines_are_cut_anywhere(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"x" * 100_000)
    split = split_text([tmp_path / "a.txt"], num_shards=2, max_shard_bytes=10_000, max_held_out_bytes=1600)
    assert [len(shard) for shard in shards_of(split)] == [10_000, 10_000]
    assert len(held_out_of(split)) == 1600


def test_folders_pass_over_what_is_not_text(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("grüße\n")
    (tmp_path / "nul.bin").write_bytes(b"abc\0def")
    (tmp_path / "latin-1.txt").write_bytes("grüße\n".encode("latin-1"))
    (tmp_path / "empty.txt").touch()
    (tmp_path / ".hidden").write_text("secret\n")
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config").write_text("secret\n")
    (tmp_path / "dangling").symlink_to(tmp_path / "nowhere")
    (tmp_path / "link.txt").symlink_to(tmp_path / "text.txt")
    (tmp_path / "loop").symlink_to(tmp_path)
    assert len(text_files([tmp_path])) == 1
    assert len(text_files([tmp_path, tmp_path / "text.txt"])) == 1, "no duplicates"


def test_text_is_read_however_it_was_saved(tmp_path: Path) -> None:
    text = "Zürich\nGenève\n"
    ways = {
        "plain": text.encode(),
        "marked": text.encode("utf-8-sig"),
        "utf-16": text.encode("utf-16"),
        "windows": text.replace("\n", "\r\n").encode(),
        "old-mac": text.replace("\n", "\r").encode(),
        "packed": gzip.compress(text.encode("utf-16")),
    }
    for name, content in ways.items():
        (tmp_path / name).write_bytes(content)
    files = text_files([tmp_path])
    assert [file.name for file in files] == sorted(ways)
    split = split_text(files, num_shards=1, max_shard_bytes=None, max_held_out_bytes=0)
    assert split.shard_documents[0] == len(ways) * (text.encode(),)


def test_what_is_left_out_of_a_folder_is_named_with_the_reason(tmp_path: Path) -> None:
    contents = {
        "a.txt": b"text\n",
        "a.txt.gz": gzip.compress(b"text\n"),
        "b.txt.gz": gzip.compress(b"more\n"),
        "empty.txt": b"",
        "latin.txt": "grüße\n".encode("cp1252"),
        "page.pdf": b"%PDF-1.7",
        "picture.png": b"\x89PNG\0\0",
        "rows.json": b'[{"text": "a"}]',
        "rows.jsonl.gz": gzip.compress(b'{"text": "a"}\n'),
        "settings.json": b'{\n  "name": "a"\n}\n',
    }
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    files, left_out = find_text([tmp_path])
    assert [file.name for file in files] == ["a.txt", "b.txt.gz", "settings.json"]
    assert {file.name: why.partition(";")[0] for file, why in left_out.items()} == {
        "a.txt.gz": "also there unpacked",
        "empty.txt": "empty",
        "latin.txt": "not UTF-8",
        "page.pdf": "a PDF",
        "picture.png": "not text",
        "rows.json": "rows of a table",
        "rows.jsonl.gz": "rows of a table",
    }


def test_a_file_that_turns_out_to_be_no_text_is_left_out_and_named(
    corpus: Path, caplog: pytest.LogCaptureFixture
) -> None:
    late = corpus / "late.txt"
    late.write_bytes(2000 * b"late line 1\n" + "grüße\n".encode("cp1252"))
    split = split_text(text_files([corpus]), num_shards=2, max_shard_bytes=None, max_held_out_bytes=2000)
    assert not any(b"late" in part for part in (held_out_of(split), *shards_of(split)))
    assert "late.txt (not UTF-8" in caplog.text


def test_shares_do_not_depend_on_how_names_are_spelt_or_files_packed(corpus: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    for index, file in enumerate(text_files([corpus])):
        file = file.rename(file.with_name(f"é{index}.txt"))
        copy = other / file.parent.name / unicodedata.normalize("NFD", file.name)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if index % 2:
            copy.write_bytes(file.read_bytes())
        else:
            copy.with_name(copy.name + ".gz").write_bytes(gzip.compress(file.read_bytes()))
    for shard_by in ("hash", "path"):
        here, there = (
            split_text(
                text_files([folder]),
                num_shards=3,
                max_shard_bytes=None,
                max_held_out_bytes=2000,
                shard_by=shard_by,  # type: ignore[arg-type]
            )
            for folder in (corpus, other)
        )
        assert here == there


def test_links_to_folders_are_followed(tmp_path: Path) -> None:
    for folder in ("corpus", "elsewhere"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "text.txt").write_text(f"text in {folder}\n")
    (tmp_path / "corpus" / "more").symlink_to(tmp_path / "elsewhere")
    found = text_files([tmp_path / "corpus"])
    assert found == [tmp_path / "corpus" / "more" / "text.txt", tmp_path / "corpus" / "text.txt"]


def test_a_sample_may_end_inside_a_character(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("a" + "ü" * 10_000)
    assert text_files([tmp_path / "a.txt"]) == [tmp_path / "a.txt"]


@pytest.mark.parametrize(
    ("name", "content", "sentence"),
    [
        ("missing", None, "no such file or folder"),
        ("empty", b"", "is empty: save it"),
        ("blank", b" \n", "is empty: save it"),
        ("binary", b"\0\1\2", "is not text"),
        ("packed", b"PK\3\4...", "is a ZIP archive"),
        ("rows.csv", b"id,text\n1,hello\n", "holds rows of a table.*hf:FOLDER"),
        ("rows", b'{"text": "a"}\n{"text": "b"}\n', "holds rows of a table.*hf:FOLDER"),
        (
            "latin",
            9000 * b"a\n" + "ü".encode("cp1252"),
            r"latin, line 9001, is not UTF-8 \(the byte 0xfc, which is 'ü'",
        ),
    ],
)
def test_a_bad_file_is_named(tmp_path: Path, name: str, content: bytes | None, sentence: str) -> None:
    path = tmp_path / name
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=sentence) as refusal:
        text_files([path])
    assert str(path) in str(refusal.value)


def test_an_empty_folder_is_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has no text files") as refusal:
        text_files([tmp_path])
    assert str(tmp_path) in str(refusal.value)


def test_what_cannot_be_read_is_named_and_not_left_out(
    tmp_path: Path, corpus: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The refusal is simulated, because the test may run as root, who can read everything."""
    secret = next(file for file in corpus.rglob("*") if file.is_file())
    open_file, list_folder = Path.open, os.scandir

    def open_other(path: Path, *arguments: Any, **options: Any) -> Any:
        if path == secret:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return open_file(path, *arguments, **options)

    def list_other(path: Any) -> Any:
        if Path(path) == tmp_path / "locked":
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return list_folder(path)

    monkeypatch.setattr(Path, "open", open_other)
    with pytest.raises(DataError, match=rf"cannot read {re.escape(str(secret))} \(Permission denied\)"):
        text_files([corpus])
    (tmp_path / "locked").mkdir()
    monkeypatch.setattr(os, "scandir", list_other)
    with pytest.raises(DataError, match=r"cannot read .*locked \(Permission denied\)"):
        text_files([tmp_path / "locked"])


def test_no_paths_are_an_error() -> None:
    with pytest.raises(DataError, match="no data"):
        text_files([])
    with pytest.raises(DataError, match="no data"):
        split_text([], num_shards=1, max_shard_bytes=None, max_held_out_bytes=10)


def test_a_file_that_vanishes_is_named(corpus: Path) -> None:
    files = text_files([corpus])
    files[0].unlink()
    with pytest.raises(DataError, match="cannot read") as refusal:
        split_text(files, num_shards=1, max_shard_bytes=None, max_held_out_bytes=0)
    assert str(files[0]) in str(refusal.value)


def test_the_standard_library_has_enough_for_a_pair() -> None:
    files = standard_library_files()
    assert all(file.suffix == ".py" for file in files)
    assert not any({"site-packages", "dist-packages"} & set(file.parts) for file in files)
    split = split_text(files, num_shards=2, max_shard_bytes=500_000, max_held_out_bytes=32_768)
    assert [len(shard) for shard in shards_of(split)] == [500_000, 500_000]
    assert len(held_out_of(split)) == 32_768


def test_a_python_without_sources_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_module.sysconfig, "get_path", lambda _name: str(tmp_path))
    with pytest.raises(DataError, match="--data"):
        standard_library_files()
