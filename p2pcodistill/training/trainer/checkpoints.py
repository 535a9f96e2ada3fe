"""Training checkpoints: everything that a group needs to continue as if it had never stopped.

    training/step-00000250/shared.pt       model, optimizer, ...: what all ranks have in common, written by rank 0
                           optimizer-1.pt  the optimizer's state instead, split among the other ranks if there are any
                           rank-0.pt       each rank's own: random states, data position, its fragments of a global model
                           *.sha256        hash of each
    training/step-00000500/...

All ranks write a checkpoint into a folder with another name, which is flushed to disk and renamed when it is complete. The
last two are kept in case the disk has lied: a checkpoint that does not match its hash is skipped. If none can be read,
training does not start again from the beginning, because the disk might merely not be mounted yet.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import re
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import torch
import torch.distributed as dist

from p2pcodistill.core.diagnostics import note, warn
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.files.private import FOLDER_MODE, make_folder, private
from p2pcodistill.core.runfolder import ASIDE_FOLDER, is_full_disk
from p2pcodistill.errors import ChecksumError, GroupError, MachineError

MAX_KEPT_CHECKPOINTS = 2
MAX_KEPT_FOR_LONG = 10
"""Of those at the kept interval. When there are more, every other one goes."""
READ_AGAIN_S = 5.0
_MAX_LISTED_CHECKPOINTS = 16
_MAX_READ_BYTES = 1 << 26
"""A larger file of one rank is only mapped: after a change of their number, each rank opens those of all."""
_PARTIAL = "partial"
_STEP_FOLDER = re.compile(r"step-(\d{8,18})")


SavedState: TypeAlias = dict[str, Any]
"""Plain data and tensors, as accepted by `torch.load(weights_only=True)`."""


@dataclass(frozen=True)
class TrainingCheckpoint:
    """What was saved after `step` updates. If another number of ranks has saved it, `earlier_ranks` has the state of each,
    and a rank that is new has that of the last as its `own`."""

    step: int
    shared: SavedState
    own: SavedState
    earlier_ranks: Sequence[SavedState] = ()


class TrainingCheckpoints:
    """The training checkpoints in `folder`, which all ranks can reach. Every rank has to call `save` and `load` at the same
    time.

    `process_group` is a gloo group of all ranks; None for a single rank. With `maps_files`, loaded tensors are only mapped
    from their files, for those who copy all of them to a GPU: no rank then needs memory for a whole checkpoint. Besides
    the last two checkpoints, some at multiples of `kept_interval_steps` are kept: ten at most, evenly spread over the run.
    """

    def __init__(
        self,
        folder: Path,
        process_group: dist.ProcessGroup | None,
        *,
        kept_interval_steps: int | None = None,
        maps_files: bool = False,
    ) -> None:
        self._folder = folder
        self._kept_interval_steps = kept_interval_steps
        self._ranks = Ranks(process_group)
        self._maps_files = maps_files
        self._passed_over: set[int] = set()  # steps whose checkpoint `load` could not read

    def save(self, step: int, *, shared: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Write a checkpoint, which is complete when this returns on rank 0. `shared` is the same on all ranks.

        Raises GroupError, and keeps the earlier checkpoints, if `load` could not read the new one, or if the disk is full.

        Checkpoints of later steps are set aside if `load` has skipped them, as training has gone back to an earlier step.
        If there are any others, their disk was not mounted yet when this training began; this raises MachineError.
        """
        try:
            self._save(step, shared, own)
        except (OSError, RuntimeError) as error:
            # After a failed write, torch cannot finish its file, and raises an error about that instead of the cause.
            said = error if isinstance(error, OSError) else error.__context__
            if not isinstance(said, OSError):
                raise
            # Free the space taken by the incomplete checkpoint.
            shutil.rmtree(self._folder / _PARTIAL, ignore_errors=True)
            if not is_full_disk(said):
                raise
            raise GroupError(
                f"the disk that holds {self._folder} is full, so step {step} could not be saved: make room, then "
                "start the node again; it will resume from the previous checkpoint"
            ) from None

    def _save(self, step: int, shared: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        partial = self._folder / _PARTIAL
        if self._ranks.rank == 0:
            # Move these first: if they became readable again, no run must resume from them or prefer them to this branch.
            later = [other for other in self._steps() if other > step]
            if not self._passed_over.issuperset(later):
                raise MachineError(
                    f"{self._folder} has a training checkpoint of step {later[0]} that did not exist when training started "
                    f"over: was its disk mounted late? It is kept, and step {step} is not saved; the workers restart and "
                    "resume from it"
                )
            if later:
                self._move_aside(later, "unreadable")
            shutil.rmtree(partial, ignore_errors=True)
            make_folder(partial)
        self._ranks.barrier()
        moments = shared.get("optimizer", {}).get("state") if self._ranks.world_size > 1 else None
        if self._ranks.rank == 0:
            rest = {**shared, "optimizer": shared["optimizer"] | {"state": {}}} if moments else dict(shared)
            _write(
                partial / "shared.pt",
                {"num_ranks": self._ranks.world_size, "is_split": bool(moments), "state": rest},
            )
        elif moments:
            _write(
                partial / f"optimizer-{self._ranks.rank}.pt",
                _split(moments, self._ranks.world_size - 1)[self._ranks.rank - 1],
            )
        _write(partial / f"rank-{self._ranks.rank}.pt", dict(own))
        self._ranks.barrier()
        if self._ranks.rank == 0:
            sync(partial)
            target = self._folder / _folder_name(step)
            # Removes an earlier checkpoint of this step that could not be read.
            shutil.rmtree(target, ignore_errors=True)
            partial.rename(target)
            sync(self._folder)
            self._remove_old()

    def _remove_old(self) -> None:
        old = self._steps()[MAX_KEPT_CHECKPOINTS:]
        interval_steps = self._kept_interval_steps
        while interval_steps and old and old[0] // interval_steps > MAX_KEPT_FOR_LONG:
            interval_steps *= 2
        for step in old:
            if interval_steps and step % interval_steps == 0:
                continue
            try:
                shutil.rmtree(self._folder / _folder_name(step))
            except OSError as error:  # on NFS, for example, while a backup reads it
                note(f"an old training checkpoint could not be removed: {error}")

    def load(self) -> TrainingCheckpoint | None:
        """Load the newest checkpoint that every rank can read; None if there are no checkpoints.

        Raises MachineError if there are checkpoints but none can be read.
        """
        steps: list[int] = self._ranks.broadcast_object(self._steps()[:_MAX_LISTED_CHECKPOINTS])
        for step in steps:
            checkpoint = self._read(step)
            if self.all_agree(checkpoint is not None):
                return checkpoint
            self._passed_over.add(step)
        if steps:
            raise MachineError(
                f"none of the {len(steps)} training checkpoints in {self._folder} can be read: check the disk, or move the "
                "folder away to train again from the first step"
            )
        return None

    def newest_shared(self) -> SavedState | None:
        """For a single process, however many ranks have written it: what these have in common in the newest checkpoint
        that can be read; None if there is none. Its tensors are only mapped."""
        for step in self._steps():
            with contextlib.suppress(OSError, ChecksumError):
                state: SavedState = _read(self._folder / _folder_name(step) / "shared.pt", maps_file=True)[
                    "state"
                ]
                return state
        return None

    def set_aside(self, name: str) -> Path:
        """Move all checkpoints into a new folder whose name begins with `name`, and return the folder that holds it."""
        self._ranks.barrier()
        if self._ranks.rank == 0:
            self._move_aside(self._steps(), name)
        self._ranks.barrier()
        return self._folder / ASIDE_FOLDER

    def _move_aside(self, steps: Sequence[int], name: str) -> None:
        (self._folder / ASIDE_FOLDER).mkdir(FOLDER_MODE, exist_ok=True)
        aside = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self._folder / ASIDE_FOLDER))
        for step in steps:
            (self._folder / _folder_name(step)).rename(aside / _folder_name(step))
        sync(self._folder)

    def _read(self, step: int) -> TrainingCheckpoint | None:
        try:
            try:
                return self._read_now(step)
            except FileNotFoundError:
                raise
            except OSError as error:  # a network file system may have been away for a moment
                note(f"a training checkpoint is read again in {READ_AGAIN_S:g} s: {error}")
                time.sleep(READ_AGAIN_S)
                return self._read_now(step)
        except (OSError, ChecksumError) as error:
            warn(f"skipping a damaged training checkpoint: {error}")
            return None

    def _read_now(self, step: int) -> TrainingCheckpoint:
        folder = self._folder / _folder_name(step)
        shared = _read(folder / "shared.pt", maps_file=self._maps_files)
        for rank in range(1, shared["num_ranks"]) if shared.get("is_split") else ():
            shared["state"]["optimizer"]["state"] |= _read(
                folder / f"optimizer-{rank}.pt", maps_file=self._maps_files
            )
        if shared["num_ranks"] != self._ranks.world_size:
            earlier = [_read_of_rank(folder, rank) for rank in range(shared["num_ranks"])]
            return TrainingCheckpoint(
                step, shared["state"], earlier[min(self._ranks.rank, len(earlier) - 1)], earlier
            )
        return TrainingCheckpoint(step, shared["state"], _read_of_rank(folder, self._ranks.rank))

    def _steps(self) -> list[int]:
        """The steps of the checkpoints on disk, newest first."""
        if not self._folder.is_dir():
            return []
        found = (_STEP_FOLDER.fullmatch(path.name) for path in self._folder.iterdir())
        return sorted((int(match.group(1)) for match in found if match), reverse=True)

    def all_agree(self, vote: bool) -> bool:
        """Whether all ranks, which have to call this together, vote for it."""
        return bool(self._ranks.min_max(int(vote))[0])


def _folder_name(step: int) -> str:
    return f"step-{step:08d}"


def _split(moments: SavedState, num_parts: int) -> list[SavedState]:
    """An optimizer's state, by parameter, in parts of about equal size."""
    sizes = {
        key: sum(getattr(value, "nbytes", 0) for value in each.values()) for key, each in moments.items()
    }
    parts: list[SavedState] = [{} for _ in range(num_parts)]
    totals = [0] * num_parts
    for key in sorted(sizes, key=lambda key: (-sizes[key], key)):
        smallest = totals.index(min(totals))
        parts[smallest][key] = moments[key]
        totals[smallest] += sizes[key]
    return parts


def _write(path: Path, state: SavedState) -> None:
    with open(path, "w+b", opener=private) as file:
        torch.save(state, file)
        file.seek(0)
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        os.fsync(file.fileno())
    _check_readable(path, state)
    with open(path.with_suffix(".sha256"), "w", encoding="ascii", opener=private) as file:
        file.write(digest)
        file.flush()
        os.fsync(file.fileno())


def _check_readable(path: Path, state: SavedState) -> None:
    """Raise GroupError if `torch.load` refuses what `torch.save` has written, so that this does not surface only when it is
    needed."""
    try:
        # The content of tensors is not read.
        torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    except OSError:
        raise
    except Exception:  # the exception it raises for this is not public
        culprit = _find_unreadable(state)
        if culprit is None:  # the machine is at fault, such as a lack of memory
            raise
        raise GroupError(
            f"the training checkpoint could not be read back: {culprit} may only hold numbers, strings, "
            "tensors, and plain tuples, lists and dictionaries of these"
        ) from None


def _find_unreadable(part: Any, name: str = "") -> str | None:
    """The place in `part` of the first object that cannot be read back, such as `task.position`; None if there is none."""
    if type(part) is dict:
        for key, value in part.items():
            if not _is_readable(value):
                return _find_unreadable(value, f"{name}.{key}" if name else str(key))
    return name or None


def _is_readable(part: Any) -> bool:
    file = io.BytesIO()
    torch.save(part, file)
    file.seek(0)
    try:
        torch.load(file, weights_only=True)
    except Exception:
        return False
    return True


def _read_of_rank(folder: Path, rank: int) -> SavedState:
    path = folder / f"rank-{rank}.pt"
    return _read(path, maps_file=path.stat().st_size > _MAX_READ_BYTES)


def _read(path: Path, *, maps_file: bool) -> SavedState:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if digest != path.with_suffix(".sha256").read_text(encoding="utf-8", errors="replace"):
        raise ChecksumError(f"{path} does not match its hash")
    state: SavedState = torch.load(path, map_location="cpu", weights_only=True, mmap=maps_file)
    return state
