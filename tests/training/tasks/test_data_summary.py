"""`--check` says what will be read of a site's data, and what will be left out."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest
from helpers.wording import Naming
from PIL import Image

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.clicks import ClicksConfig
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.tasks.data_summary import summarise_data


def test_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.txt").write_bytes(1000 * b"line\n")
    (tmp_path / "b.txt.gz").write_bytes(gzip.compress(1000 * b"more\n"))
    (tmp_path / "c.txt").write_bytes("grüße\n".encode("cp1252"))
    task = LanguageModelConfig(data=(tmp_path,), max_held_out_bytes=500)
    summary, left_out = summarise_data(task, batch_size=4, num_ranks=1)
    assert summary == Naming("9520 bytes", "train", "480 bytes", "evaluate")
    assert left_out == f"left out of {tmp_path}: c.txt (not UTF-8; save as UTF-8 to use)"
    assert capsys.readouterr() == ("", "")
    with pytest.raises(DataError, match="add more text, or lower"):
        summarise_data(task, batch_size=400, num_ranks=1)


def test_images(tmp_path: Path) -> None:
    for shade, name in enumerate(("cat/a", "cat/b", "cat/c", "dog/a", "dog/b")):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.new("L", (8, 8), shade).save(tmp_path / f"{name}.png")
    task = ImagesConfig(name="images", data=(tmp_path,))
    (summary,) = summarise_data(task, batch_size=4, num_ranks=1)
    assert summary == Naming("4 images", "cat: 3, dog: 1", 1, "evaluate", "2 classes")
    with pytest.raises(DataError, match="batch of 8"):
        summarise_data(task, batch_size=4, num_ranks=2)
    (tmp_path / "dog" / "b.png").write_bytes(b"broken")
    with pytest.raises(DataError, match=r"dog/b\.png"):
        summarise_data(task, batch_size=4, num_ranks=1)


def test_clicks(tmp_path: Path) -> None:
    path = tmp_path / "clicks.tsv"
    path.write_text("1" + 39 * "\t" + "\nbroken\n0" + 39 * "\t")
    task = ClicksConfig(name="clicks", data=(path,), malformed_rows="skip")
    summary, skipped = summarise_data(task, batch_size=1, num_ranks=1)
    assert summary == Naming(2, "3 rows", "1 clicked")
    assert "1 of the 3 rows read are malformed" in skipped and "line 2" in skipped


def test_rows_without_text_are_counted(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("id,text\n1,\n" + "".join(f"{i},{f'row {i} ' * 9}\n" for i in range(200)) + "2, \n")
    _, left_out = summarise_data(LanguageModelConfig(data=(path,)), batch_size=4, num_ranks=1)
    assert left_out == Naming("left out", "2 of 202", "'text'", path, "row 2")


def test_a_site_without_data_is_told_what_it_trains_on() -> None:
    (told,) = summarise_data(LanguageModelConfig(), batch_size=4, num_ranks=1)
    assert told.startswith("data: none is listed in task.data")
