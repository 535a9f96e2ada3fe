"""Ratings in GroupLens's layout become clicks that the task reads."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pcodistill.training.config.clicks import ClicksConfig
from p2pcodistill.training.tasks.clicks.task import load_site_clicks
from simulations import movielens


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(movielens, "OUT", tmp_path / "out")
    films = f"1|Café (1990)|01-Jan-1990||link{'|0' * 19}\n2|undated|||{'|1' * 19}\n"
    (tmp_path / "u.item").write_text(films, encoding="latin-1")
    (tmp_path / "u.user").write_text("7|30|F|writer|A1B2C\n")
    (tmp_path / "u.data").write_text("".join(f"7\t{1 + n % 2}\t{1 + n % 5}\t{3600 * n}\n" for n in range(10)))
    return tmp_path


def test_four_stars_are_a_click_with_the_traits_of_user_film_and_time(folder: Path) -> None:
    rows = [line.split() for line in movielens.as_clicks(folder)]
    assert "".join(row[0] for row in rows) == "0001100011"
    assert rows[4][5:] == ["30", "F", "writer", "A1B2C", "1990", "|0" * 19, "3", "4"]


def test_a_fifth_is_held_out(folder: Path) -> None:
    assert movielens.main([str(folder)]) == 0
    train, held_out = folder / "out/train.tsv", folder / "out/held-out.tsv"
    clicks = load_site_clicks(ClicksConfig(name="clicks", data=(train,), held_out=(held_out,)))
    assert (len(clicks.train), len(clicks.held_out)) == (8, 2)
    assert len({*(train.read_text() + held_out.read_text()).splitlines()}) == 10


@pytest.mark.parametrize(
    ("ratings", "named"),
    [(None, "cannot read"), ("", "line 1"), ("7,1,5,0", "line 1"), ("7\t3\t5\t0", "film 3")],
)
def test_other_files_are_refused(
    ratings: str | None, named: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "u.data").unlink()
    if ratings is not None:
        (folder / "u.data").write_text(ratings)
    assert movielens.main([str(folder)]) == 2
    assert named in capsys.readouterr().err
    assert not movielens.OUT.exists()
