"""The benchmark against torchft is fair to its arms, and counts real bytes."""

from __future__ import annotations

import json
import lzma
import math
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from benchmarks import summary
from benchmarks.learning import muon, pretraining_job, versus_torchft
from benchmarks.learning.pretraining_job import NUM_HELD_OUT_PIECES, PIECE_BYTES, Job
from benchmarks.learning.torchft_peer import bytes_from_other_processes
from p2pcodistill import __version__
from p2pcodistill.errors import UserError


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


def test_an_arm_reuses_the_stored_search_only_on_the_same_text(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (stored,) = (
        line for run in summary.stored("versus_torchft") if (line := run.figures.get("pretraining nesterov"))
    )
    jobs: list[Job] = []
    monkeypatch.setitem(
        versus_torchft.ARMS, "nesterov", lambda job: jobs.append(job) or {"test": 1.0, "validation": 1.0}
    )
    monkeypatch.setattr(versus_torchft, "write_pieces", lambda *_: stored["text"])
    versus_torchft.main(["novels", "nesterov", "--reuse-search"])
    best = min(stored["trials"], key=lambda trial: trial["validation"])
    assert [(job.learning_rate, [*job.outer]) for job in jobs] == [(best["learning_rate"], best["outer"])] * 3
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["trials"] == stored["trials"]

    monkeypatch.setattr(versus_torchft, "write_pieces", lambda *_: "another")
    versus_torchft.main(["novels", "nesterov", "--reuse-search"])
    assert len({job.learning_rate for job in jobs[3:]}) == 3


def test_the_stored_arms_are_of_one_text() -> None:
    lines = [line for run in summary.stored("versus_torchft") for line in run.figures.values()]
    assert len({line["text"] for line in lines if "text" in line}) == 1, "measure all arms on one folder"


def test_muon_takes_the_steps_of_torchs() -> None:
    torch.manual_seed(0)
    start = torch.randn(24, 8)
    ours = start.clone()
    theirs = start.clone()
    settings = {"lr": 0.1, "weight_decay": 0.1}
    optimizers = [
        muon.Muon([ours], **settings),
        torch.optim.Muon([theirs], momentum=muon.MOMENTUM, adjust_lr_fn="match_rms_adamw", **settings),
    ]
    for _ in range(4):
        ours.grad = theirs.grad = torch.randn_like(start)
        for optimizer in optimizers:
            optimizer.step()
    assert (ours - theirs).norm() < 0.03 * (theirs - start).norm()


def test_seeds_of_one_text_add_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(summary, "FOLDER", tmp_path)

    def loss_and_seeds_after(seed: int, loss: float, text: str = "novels") -> tuple[float, float, int]:
        versus_torchft.measure_seeds(
            "sixteen", lambda _: {"test": loss}, Job("", 1.0, 0), seeds=[seed], text=text
        )
        lines = map(json.loads, capsys.readouterr().out.splitlines())
        summary.store(
            "versus_torchft", summary.Run(f"seed {seed}", "", "", {}, version=__version__).with_lines(lines)
        )
        line = summary.stored("versus_torchft")[-1].figures["pretraining sixteen"]
        return line["value"], line["spread"], len(line["runs"])

    assert loss_and_seeds_after(0, 1.0) == (1, 0, 1)
    assert loss_and_seeds_after(2, 2.0) == (1.5, 0.5, 2)
    assert loss_and_seeds_after(0, 4.0) == (3, 1, 2)
    assert loss_and_seeds_after(1, 5.0, "code") == (5, 0, 1)
