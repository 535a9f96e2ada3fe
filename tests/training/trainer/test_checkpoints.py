"""Training checkpoints: complete or absent, whatever happens while they are written.

Run as a script, this file is one rank of the test with two (see `rank_main`).
"""

from __future__ import annotations

import errno
import json
import logging
import resource
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks

from p2pcodistill.errors import GroupError, MachineError
from p2pcodistill.training.trainer import checkpoints as checkpoints_module
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoints


def shared_of(step: int) -> dict[str, Any]:
    return {"model": {"weight": torch.full((100,), float(step))}, "duration_s": 1.5}


def own_of(step: int) -> dict[str, Any]:
    return {"state": (torch.ones(2), None), "random": {"python": (3, (step, 2), None)}}


@pytest.fixture
def checkpoints(tmp_path: Path) -> TrainingCheckpoints:
    return TrainingCheckpoints(tmp_path / "training", None)


def save(checkpoints: TrainingCheckpoints, *steps: int) -> None:
    for step in steps:
        checkpoints.save(step, shared=shared_of(step), own=own_of(step))


def loaded_step(checkpoints: TrainingCheckpoints) -> int | None:
    checkpoint = checkpoints.load()
    if checkpoint is None:
        return None
    assert torch.equal(checkpoint.shared["model"]["weight"], shared_of(checkpoint.step)["model"]["weight"])
    assert checkpoint.own["random"] == own_of(checkpoint.step)["random"]
    return checkpoint.step


def test_a_stored_checkpoint_of_three_ranks_has_the_whole_optimizer(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("stored-split-optimizer.zip"), tmp_path)
    assert len([*tmp_path.glob("*/optimizer-?.pt")]) == 2
    moments = TrainingCheckpoints(tmp_path, None).load().shared["optimizer"]["state"]
    torch.testing.assert_close(moments, {index: {"exp_avg": torch.ones(index + 1)} for index in range(5)})


def test_checkpoints_at_the_kept_interval_stay(tmp_path: Path) -> None:
    checkpoints = TrainingCheckpoints(tmp_path, None, kept_interval_steps=20)
    save(checkpoints, *range(10, 80, 10))
    assert sorted(int(folder.name.removeprefix("step-")) for folder in tmp_path.glob("step-*")) == [
        20,
        40,
        60,
        70,
    ]
    for later in (60, 70):
        shutil.rmtree(tmp_path / f"step-{later:08}")
    again = TrainingCheckpoints(tmp_path, None, kept_interval_steps=20)
    assert loaded_step(again) == 40
    save(again, 50)


def steps_in(folder: Path) -> list[int]:
    return sorted(int(found.name.removeprefix("step-")) for found in folder.glob("step-*"))


def test_however_long_a_run_is_it_keeps_at_most_ten_at_the_interval(tmp_path: Path) -> None:
    checkpoints = TrainingCheckpoints(tmp_path, None, kept_interval_steps=10)
    save(checkpoints, *range(10, 130, 10))
    assert steps_in(tmp_path) == [*range(10, 110, 10), 110, 120]
    save(checkpoints, 130)
    assert steps_in(tmp_path) == [20, 40, 60, 80, 100, 120, 130]
    save(checkpoints, *range(140, 610, 10))
    assert steps_in(tmp_path) == [80, 160, 240, 320, 400, 480, 560, 590, 600]


def test_an_old_checkpoint_that_cannot_be_removed_does_not_end_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoints = TrainingCheckpoints(tmp_path, None)
    save(checkpoints, 1, 2)
    remove = shutil.rmtree

    def refuse(path: Path, ignore_errors: bool = False) -> None:
        if path.name == "step-00000001":
            raise PermissionError(13, "Permission denied")
        remove(path, ignore_errors=ignore_errors)

    monkeypatch.setattr(shutil, "rmtree", refuse)
    save(checkpoints, 3)
    assert loaded_step(checkpoints) == 3 and steps_in(tmp_path) == [1, 2, 3]
    assert "could not be removed" in caplog.text


def test_a_checkpoint_whose_disk_was_away_for_a_moment_is_read_again(
    checkpoints: TrainingCheckpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(checkpoints, 1, 2)
    errors = [OSError(errno.ESTALE, "Stale file handle")]
    open_file = Path.open

    def open_later(path: Path, *mode: str, **options: Any) -> Any:
        if path.name == "shared.pt" and errors:
            raise errors.pop()
        return open_file(path, *mode, **options)

    monkeypatch.setattr(Path, "open", open_later)
    monkeypatch.setattr(checkpoints_module, "READ_AGAIN_S", 0.0)
    assert loaded_step(checkpoints) == 2


def test_there_is_no_checkpoint_at_first(checkpoints: TrainingCheckpoints) -> None:
    assert checkpoints.load() is None


def test_the_newest_is_loaded_as_it_was_saved_and_two_are_kept(
    checkpoints: TrainingCheckpoints, tmp_path: Path
) -> None:
    save(checkpoints, 5, 250, 123_456_789)
    assert loaded_step(checkpoints) == 123_456_789
    kept = sorted(path.name for path in (tmp_path / "training").iterdir())
    assert kept == ["step-00000250", "step-123456789"]
    assert {path.name for path in (tmp_path / "training" / kept[0]).iterdir()} == {
        "shared.pt",
        "shared.sha256",
        "rank-0.pt",
        "rank-0.sha256",
    }


def test_a_full_disk_is_told_and_gets_its_room_back(checkpoints: TrainingCheckpoints, tmp_path: Path) -> None:
    save(checkpoints, 5)
    # A limit on file sizes stands in for a full disk; Python ignores the signal that comes with it.
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, before[1]))
    try:
        with pytest.raises(GroupError, match=r"full.* step 10 "):
            checkpoints.save(10, shared={"weight": torch.ones(100_000)}, own={})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert [path.name for path in (tmp_path / "training").iterdir()] == ["step-00000005"]
    assert loaded_step(checkpoints) == 5


def damage(path: Path, how: str) -> None:
    content = path.read_bytes()
    if how == "missing":
        path.unlink()
    elif how == "empty":
        path.write_bytes(b"")
    elif how == "truncated":
        path.write_bytes(content[: len(content) // 2])
    else:
        position = len(content) // 2
        path.write_bytes(content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :])


@pytest.mark.parametrize("how", ["missing", "empty", "truncated", "one bit flipped"])
@pytest.mark.parametrize("name", ["shared.pt", "rank-0.pt", "shared.sha256", "rank-0.sha256"])
def test_a_damaged_checkpoint_falls_back_to_the_one_before(
    checkpoints: TrainingCheckpoints, tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, how: str
) -> None:
    save(checkpoints, 1, 2)
    damage(tmp_path / "training" / "step-00000002" / name, how)
    with caplog.at_level(logging.WARNING):
        assert loaded_step(checkpoints) == 1
    [record] = caplog.records
    assert "damaged training checkpoint" in record.getMessage()
    assert "step-00000002" in record.getMessage()
    save(checkpoints, 2)
    assert loaded_step(checkpoints) == 2, "the damaged one is replaced when training gets there again"


def test_checkpoints_of_later_steps_are_abandoned_when_training_has_gone_back(
    checkpoints: TrainingCheckpoints, tmp_path: Path
) -> None:
    save(checkpoints, 10, 20)
    shared = tmp_path / "training" / "step-00000020" / "shared.pt"
    intact = shared.read_bytes()
    damage(shared, "one bit flipped")
    assert loaded_step(checkpoints) == 10
    shared.write_bytes(intact)  # only one attempt to read it failed
    save(checkpoints, 15)
    assert loaded_step(checkpoints) == 15, "another branch is not gone on with"
    kept = sorted(path.name for path in (tmp_path / "training").iterdir())
    assert kept == ["set-aside", "step-00000010", "step-00000015"]
    assert [file.read_bytes() for file in tmp_path.glob("training/set-aside/*/*/shared.pt")] == [intact]


def test_checkpoints_that_appear_after_the_start_are_not_deleted(
    checkpoints: TrainingCheckpoints, tmp_path: Path
) -> None:
    """A disk that is mounted late: at first, its folder was empty."""
    save(checkpoints, 750, 1000)
    disk, folder = tmp_path / "disk", tmp_path / "training"
    folder.rename(disk)
    too_early = TrainingCheckpoints(folder, None)
    assert too_early.load() is None
    disk.rename(folder)
    with pytest.raises(MachineError, match=r"step 1000 .* restart"):
        save(too_early, 250)
    assert loaded_step(TrainingCheckpoints(folder, None)) == 1000


def test_if_no_checkpoint_can_be_read_training_does_not_start_again(
    checkpoints: TrainingCheckpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints_module, "READ_AGAIN_S", 0.0)
    save(checkpoints, 10, 20)

    def fail(_path: Path, **_options: bool) -> None:
        raise OSError(errno.ESTALE, "Stale file handle")

    with monkeypatch.context() as patch:
        patch.setattr(checkpoints_module, "_read", fail)
        with pytest.raises(MachineError, match="2 training checkpoints"):
            checkpoints.load()
    assert loaded_step(checkpoints) == 20, "the disk is back"


class Position(NamedTuple):
    """The position of a user's task in its data."""

    line: int


@pytest.mark.parametrize("position", [np.int64(3), Position(3), range(3)])
def test_state_that_cannot_be_read_back_is_refused_when_it_is_saved(
    checkpoints: TrainingCheckpoints, position: object
) -> None:
    save(checkpoints, 10)
    with pytest.raises(GroupError, match=r"task\.position may only hold numbers"):
        checkpoints.save(
            20, shared=shared_of(20), own={"step": 20, "task": {"line": 3, "position": position}}
        )
    assert loaded_step(checkpoints) == 10


class Killed(BaseException):
    """The process ends here."""


@pytest.mark.parametrize("when", ["shared.pt", "rank-0.pt", "rename"])
def test_being_killed_while_saving_leaves_the_previous_checkpoint(
    checkpoints: TrainingCheckpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    save(checkpoints, 1)
    num_kills = 0

    def kill(*_arguments: object) -> None:
        nonlocal num_kills
        num_kills += 1
        raise Killed

    write = checkpoints_module._write

    def write_or_die(path: Path, state: dict[str, Any]) -> None:
        write(path, state)
        if path.name == when:
            damage(path, "truncated")
            kill()

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(checkpoints_module, "_write", write_or_die)
        if when == "rename":
            patch.setattr(Path, "rename", kill)
        save(checkpoints, 2)
    assert num_kills == 1
    assert loaded_step(checkpoints) == 1
    save(checkpoints, 2)
    assert loaded_step(checkpoints) == 2
    assert len(list((tmp_path / "training").iterdir())) == 2, "what was left half written is gone"


def test_code_in_a_checkpoint_is_not_run(
    checkpoints: TrainingCheckpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(checkpoints, 1)
    marker = tmp_path / "marker"
    path = tmp_path / "training" / "step-00000001" / "rank-0.pt"

    class Payload:
        def __reduce__(self) -> Any:
            return Path.touch, (marker,)

    monkeypatch.setattr(checkpoints_module, "_check_readable", lambda *_: None)
    checkpoints_module._write(path, {"state": Payload()})
    with pytest.raises(Exception, match="weights_only"):
        checkpoints.load()
    assert not marker.exists()


# --- two ranks -----------------------------------------------------------------------------------------------


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=2)
    checkpoints = TrainingCheckpoints(folder / "training", dist.group.WORLD)
    results: list[Any] = [checkpoints.load()]
    for step in (1, 2):
        checkpoints.save(step, shared=shared_of(step), own={"rank": rank, "step": step})
    dist.barrier()
    newest = checkpoints.load()
    assert newest is not None
    results.append([newest.step, newest.own])
    dist.barrier()
    if rank == 1:  # damaged for one rank, so no rank uses it
        damage(folder / "training" / "step-00000002" / "rank-1.pt", "truncated")
    dist.barrier()
    fallback = checkpoints.load()
    assert fallback is not None
    results.append([fallback.step, fallback.own])
    (folder / f"rank-{rank}.json").write_text(json.dumps(results))
    dist.destroy_process_group()


def test_ranks_save_and_load_the_same_step(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)
    for rank in range(2):
        results = json.loads((tmp_path / f"rank-{rank}.json").read_text())
        assert results == [None, [2, {"rank": rank, "step": 2}], [1, {"rank": rank, "step": 1}]]
    alone = TrainingCheckpoints(tmp_path / "training", None).load()  # needs the files of both ranks
    assert alone is not None and alone.earlier_ranks == [{"rank": rank, "step": 1} for rank in range(2)]


if __name__ == "__main__":
    fork_ranks(rank_main)
