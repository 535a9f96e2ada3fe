"""A trainer's checkpoints under a node, which may start the script again at any time: which one to resume from."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from transformers.trainer import TRAINER_STATE_NAME

from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.diagnostics import note, warn
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.errors import ConfigError

STATE_FILE = "codistiller.pt"
"""In each of the trainer's checkpoints: the codistiller's state, and which site and run it belongs to."""


def choose_checkpoint(folder: Path, asked: str | bool | None, site: str | None) -> str | bool | None:
    """The checkpoint in `folder` to resume from, given what `train` was `asked` for. `site` is None without a node.

    A crash may have left the newest one unfinished, which is not used. Without being asked, a site only resumes from its own
    checkpoints of this run.
    """
    if asked is False or (asked is None and site is None):
        return asked
    if isinstance(asked, str) and (Path(asked).parent != folder or _is_complete(Path(asked))):
        return asked
    steps = [path.name.removeprefix("checkpoint-") for path in folder.glob("checkpoint-*")]
    for step in sorted(map(int, filter(str.isdigit, steps)), reverse=True):
        checkpoint = folder / f"checkpoint-{step}"
        if not _is_complete(checkpoint):
            note(f"{checkpoint} is not complete, and is not used")
            continue
        owner = load_state(checkpoint)["site"] if site and (checkpoint / STATE_FILE).exists() else None
        is_stale = owner and site and owner != site and owner.split("/")[:2] == site.split("/")[:2]
        if is_stale:
            warn(f"{checkpoint} is from before training began again, and is not used: delete it")
        elif asked is not None or owner == site:
            note(f"training resumes from {checkpoint}")
            return str(checkpoint)
    return None if site else asked


def is_replaceable(checkpoint: Path, folder: Path, site: str | None) -> bool:
    """Whether `site` has written `checkpoint` into `folder` in this run, with the weights in one file. A trainer that has
    resumed may still name that of another training as its best, and a kill could leave a mix of old and new shards."""
    return (
        is_of_site(checkpoint, site)
        and checkpoint.parent.samefile(folder)
        and not any(checkpoint.glob("*.index.json"))
    )


def is_of_site(checkpoint: Path, site: str | None) -> bool:
    """Whether `site` has written `checkpoint` in this run."""
    return (checkpoint / STATE_FILE).exists() and load_state(checkpoint)["site"] == site


@contextlib.contextmanager
def keeping_dtypes(model: torch.nn.Module) -> Iterator[None]:
    """PEFT casts the adapters that it loads to float32, whatever the script has chosen, and the site has joined with."""
    dtypes = {name: weight.dtype for name, weight in model.named_parameters()}
    yield
    for name, weight in model.named_parameters():
        if weight.dtype != dtypes.get(name, weight.dtype):
            weight.data = weight.data.to(dtypes[name])


def load_codistiller(checkpoint: Path) -> dict[str, Any]:
    """The codistiller's state, with the fragments of all ranks that have saved theirs."""
    saved = load_state(checkpoint)
    state: dict[str, Any] = saved["codistiller"]
    for rank in range(1, saved.get("num_ranks", 1)):
        state["fragments"] |= load_state(checkpoint, rank)["codistiller"]["fragments"]
    return state


def _file_of(rank: int) -> str:
    return f"codistiller-{rank}.pt" if rank else STATE_FILE


def load_state(checkpoint: Path, rank: int = 0) -> dict[str, Any]:
    """What `rank` has saved. Its tensors are only mapped: they are several times as large as the model, and most are for
    rank 0 alone."""
    state: dict[str, Any] = torch.load(
        checkpoint / _file_of(rank), map_location="cpu", weights_only=True, mmap=True
    )
    return state


def save_state(checkpoint: Path, state: dict[str, Any], rank: int = 0) -> None:
    """Write a new file, because the state that training has resumed from may be mapped from the old one."""
    checkpoint.mkdir(parents=True, exist_ok=True)  # a sharded model is saved later
    path = checkpoint / _file_of(rank)
    with replacing(path, path.with_name(f"{path.name}.part"), mode=0o666) as staged:  # as the trainer's files
        torch.save(state, staged)


def _is_complete(checkpoint: Path) -> bool:
    """Whether all files of a checkpoint were written to their end. The trainer writes its own state last."""
    try:
        json.loads((checkpoint / TRAINER_STATE_NAME).read_text(encoding="utf-8"))
        for file in checkpoint.rglob("*"):
            if file.suffix == ".safetensors":
                with safe_open(file, "pt"):
                    pass
            elif file.suffix in (".pt", ".pth", ".bin") and not zipfile.is_zipfile(file):
                return False
    except OSError, ValueError, SafetensorError:
        return False
    return True


def lock(folder: Path) -> int:
    """Keep other sites from writing their checkpoints into `folder`, until the returned descriptor is closed."""
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ConfigError(
            f"another site is training in {folder}: give each its own output_dir, for example one below "
            f'os.environ["{RUN_FOLDER_VARIABLE}"]'
        ) from None
    except OSError:
        pass  # not every file system has locks
    return descriptor
