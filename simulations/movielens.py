"""Writes the ratings of MovieLens-100K as clicks, for the scenario `table1_ratings`.

    python -m simulations.movielens FOLDER

FOLDER is the unpacked ml-100k.zip of https://grouplens.org/datasets/movielens/100k/, which may not be passed on.
Four or five stars count as a click. A random fifth of the ratings is held out.
"""

from __future__ import annotations

import argparse
import random
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.clicks.rows import NUM_COLUMNS, NUM_INTEGERS

OUT = Path(__file__).parents[1] / "data/movielens"
_LINES = {
    "u.data": r"(\d+)\t(\d+)\t([1-5])\t(\d{1,10})",  # user, film, stars, time
    "u.user": r"(\d+)\|(\d+)\|([MF])\|(\w+)\|(\w+)",  # user, age, gender, occupation, postcode
    "u.item": r"(\d+)\|[^|]*\|(?:\d+-\w+-)?(\d*)\|\|[^|]*((?:\|[01]){19})",  # film, year, genres
}
_ADVICE = "unpack GroupLens's ml-100k.zip, and name its folder"


def main(arguments: Sequence[str]) -> int:
    """Write train.tsv and held-out.tsv. Returns the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", metavar="FOLDER", type=Path)
    try:
        lines = as_clicks(parser.parse_args(arguments).folder)
    except DataError as error:
        print(error, file=sys.stderr)
        return 2
    random.Random(0).shuffle(lines)
    num_held_out = len(lines) // 5
    OUT.mkdir(parents=True, exist_ok=True)
    (OUT / "held-out.tsv").write_text("".join(lines[:num_held_out]), encoding="utf-8")
    (OUT / "train.tsv").write_text("".join(lines[num_held_out:]), encoding="utf-8")
    print(f"wrote {len(lines):,} rows into {OUT}")
    return 0


def as_clicks(folder: Path) -> list[str]:
    """A line in Criteo's format for each rating. Raises DataError."""
    users = {user: traits for user, *traits in _read(folder / "u.user")}
    films = {film: traits for film, *traits in _read(folder / "u.item")}
    lines = []
    for user, film, stars, unix_s in _read(folder / "u.data"):
        if user not in users or film not in films:
            raise DataError(f"{folder} lacks user {user} or film {film}: {_ADVICE}")
        when = time.gmtime(int(unix_s))
        # Categories are hashed. A second spelling tells apart those that share a bucket.
        ids = [user, f"user-{user}", film, f"film-{film}"]
        categories = [*ids, *users[user], *films[film], when.tm_wday, when.tm_hour]
        row = [int(int(stars) >= 4), *[""] * NUM_INTEGERS, *categories]
        lines.append("\t".join(map(str, row)) + "\t" * (NUM_COLUMNS - len(row)) + "\n")
    return lines


def _read(file: Path) -> list[tuple[str, ...]]:
    try:
        lines = file.read_text(encoding="latin-1").rstrip().split("\n")
    except OSError as error:
        raise DataError(f"cannot read {file} ({error.strerror}): {_ADVICE}") from None
    rows = []
    for number, line in enumerate(lines, start=1):
        if (found := re.fullmatch(_LINES[file.name], line)) is None:
            raise DataError(f"{file}, line {number}, is not as in MovieLens-100K: {_ADVICE}")
        rows.append(found.groups())
    return rows


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
