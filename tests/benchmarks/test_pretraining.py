"""The benchmark against torchft is fair to its arms, counts real bytes, and its picture shows the stored figures."""

from __future__ import annotations

import lzma
import math
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks import summary
from benchmarks.learning import pretraining_job, versus_torchft
from benchmarks.learning.pretraining_job import NUM_HELD_OUT_PIECES, PIECE_BYTES, Job
from benchmarks.learning.torchft_peer import bytes_from_other_processes
from p2pcodistill.errors import UserError
from tools import pretraining
from tools.blocks import digest_in


def test_no_text_is_in_two_parts(tmp_path: Path) -> None:
    num_pieces = 4 * NUM_HELD_OUT_PIECES
    text = b"".join(b"%*d" % (PIECE_BYTES, number) for number in range(num_pieces))
    (tmp_path / "a.txt").write_bytes(text[:-5000])
    (tmp_path / "b.txt.xz").write_bytes(lzma.compress(text[-5000:]))
    pretraining_job.write_pieces(tmp_path, tmp_path / "pieces.npy")
    parts = pretraining_job.split(np.load(tmp_path / "pieces.npy"))
    assert sorted(int(piece.tobytes()) for part in parts.values() for piece in part) == [*range(num_pieces)]
    assert len(parts["test"]) == len(parts["validation"]) == NUM_HELD_OUT_PIECES


@pytest.mark.parametrize("name", ["short.txt", "broken.txt.xz"])
def test_a_folder_without_enough_readable_text_is_refused(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("It was a dark and stormy night.")
    with pytest.raises(UserError, match=tmp_path.name):
        pretraining_job.write_pieces(tmp_path, tmp_path / "pieces.npy")


@pytest.mark.parametrize("best_rate", [2e-3, 8e-3, 3.2e-2])
def test_the_search_tries_both_neighbours_of_its_choice_and_ignores_the_test_text(best_rate: float) -> None:
    def arm(job: Job) -> dict[str, Any]:
        loss = abs(math.log(job.learning_rate / best_rate)) + job.outer[0]
        return {"validation": loss, "test": -loss}

    job, trials = versus_torchft.search(arm, Job("", 8e-3, 0), [(2.0,), (1.0,), (3.0,)])
    assert (job.learning_rate, job.outer) == (best_rate, (1.0,))
    assert {best_rate / 2, best_rate * 2} <= {trial["learning_rate"] for trial in trials}


def test_a_search_without_a_best_rate_ends() -> None:
    with pytest.raises(RuntimeError, match="learning rate"):
        versus_torchft.search(lambda job: {"validation": job.learning_rate}, Job("", 8e-3, 0), [()])


@pytest.mark.skipif(sys.platform != "linux", reason="it reads a counter of Linux")
def test_only_bytes_from_other_processes_are_counted() -> None:
    before = bytes_from_other_processes()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        code = f"import socket; s = socket.create_connection({address}); s.sendall(bytes(1234)); s.recv(1)"
        with (
            socket.create_connection(address) as own,
            server.accept()[0] as near,
            subprocess.Popen([sys.executable, "-c", code]),
            server.accept()[0] as far,
        ):
            own.sendall(bytes(500))
            near.recv(500, socket.MSG_WAITALL)
            far.recv(1234, socket.MSG_WAITALL)
            assert bytes_from_other_processes() - before == 1234


def test_the_picture_shows_the_stored_figures() -> None:
    arms = pretraining.arms_of(summary.stored("versus_torchft"))
    assert digest_in(pretraining.PICTURE) == pretraining.digest(arms), "run `make docs`"


def test_arms_of_different_texts_make_no_table() -> None:
    runs = summary.stored("versus_torchft")
    other = replace(runs[0], figures={"pretraining alone": {"text": "another"}})
    with pytest.raises(ValueError, match="versus_torchft"):
        pretraining.arms_of([*runs, other])
