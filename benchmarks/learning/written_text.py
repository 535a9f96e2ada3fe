"""`written_text`: what a site learns of its neighbour's subject from text that the neighbour's model writes.

The sites are those of `unlike_sites`, one with Python's sources and one with its manual. They train alone, codistil with
the defaults, and codistil with `written_text_weight = 1`. Each is tested on both kinds of text.
"""

from __future__ import annotations

import torch

from benchmarks.figure import print_figure
from benchmarks.learning.unlike_sites import CASES, NUM_STEPS, SEEDS, Student
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.simulation.board import MemoryBoard

SITES = dict(enumerate(CASES["subjects"].values()))


def train(way: str, seed: int) -> list[Student]:
    """Both sites, after training `alone`, `codistilled` or with `written` text."""
    config = CodistillationConfig(burn_in_steps=NUM_STEPS // 10, written_text_weight=float(way == "written"))
    board = MemoryBoard()
    students = []
    for index, site in SITES.items():
        known = {index: site} if way == "alone" else SITES
        students.append(Student(index, known, seed, config, board))
    for step in range(NUM_STEPS):
        for student in students:
            student.update(step)
    return students


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    for seed in SEEDS:
        for way in ("alone", "codistilled", "written"):
            for index, student in enumerate(train(way, seed)):
                print_figure(
                    "written_text",
                    round(student.test_loss(), 4),
                    "nats a byte on the site's own kind of text",
                    on=f"{NUM_STEPS} steps",
                    case=f"{way} {SITES[index].text} seed {seed}",
                    other=round(student.test_loss(SITES[1 - index].text), 4),
                )


if __name__ == "__main__":
    main()
