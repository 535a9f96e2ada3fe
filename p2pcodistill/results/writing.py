"""The one way in which a result reaches the disk: kept, global, own and consensus models, and the folders of tasks.

A result is written once. If its place holds the same model, that stays. If it holds another, that moves into a numbered
folder of `earlier-results/` beside it, with all that was made from it. Only the user deletes these.
"""

from __future__ import annotations

import contextlib
import filecmp
import itertools
import json
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.files.private import FOLDER_MODE, make_folder
from p2pcodistill.core.runfolder import (
    BASELINE_FOLDER,
    CONFIG_FILE,
    CONSENSUS_FILE,
    EARLIER_FOLDER,
    GLOBAL_MODEL_FILE,
    INTERRUPTED_MODEL_FILE,
    KEPT_MODEL_FILE,
    OWN_MODEL_FILE,
    PREDICTIONS_FILE,
    RECOMMENDATION_FILE,
    REPLACED_MODEL_FILE,
    RunPaths,
)
from p2pcodistill.errors import RunFolderError
from p2pcodistill.results.events import EARLIER_MODEL_FILE

_OWN = ("own-model", OWN_MODEL_FILE, f"own-{PREDICTIONS_FILE}", RECOMMENDATION_FILE)
_KEPT = (KEPT_MODEL_FILE, CONSENSUS_FILE)
_OF_A_TASK = ("model", "model.safetensors", GLOBAL_MODEL_FILE, PREDICTIONS_FILE, "site-intercepts.json")
_GOES_WITH = {"kept-model": _KEPT, "own-model": _OWN, "model": (*_OF_A_TASK, *_KEPT, *_OWN)}
"""By the stem of a result's name: its other forms, and what has been made from it."""
_MODELS = ("model", "model.safetensors", *_KEPT, *_OWN[:2])
_SHARED = (CONFIG_FILE, "vocabulary.json", "own-model.DO-NOT-SHARE.txt")
"""A task's file of weights does not say what it is. These do, and its successor needs them, too."""
_NOTES = ("*.md", "*.svg", "*.png", "*.html", "training_args.bin", GLOBAL_MODEL_FILE)
"""They may differ between two saves of one model."""
_CHUNK_BYTES = 1 << 20


def write_result(path: Path, write: Callable[[Path], None], *, replaces_draft: bool = False) -> bool:
    """Let `write` make the file or folder `path` under the name that it is given, and put that in place. Another form of
    the model, which it writes beside that, goes with it.

    Returns whether the result is new. Only then may the same launch call it a draft, and pass `replaces_draft` for a better
    one. Raises OSError, and what `write` raises."""
    staged = staged_as(path)
    shutil.rmtree(staged.parent, ignore_errors=True)  # whatever a kill has left
    try:
        staged.parent.mkdir(FOLDER_MODE, exist_ok=True)
        write(staged)
        forms = {each: path.with_name(each.name) for each in sorted(staged.parent.iterdir())}
        for file in _files_in(staged.parent):
            sync(file)
        if replaces_draft:
            _drop_draft(path, forms)
        if is_new := not all(itertools.starmap(_is_same, forms.items())):
            if not replaces_draft:
                retire(path)
            for new, place in forms.items():
                new.rename(place)
        else:
            for file in filter(_is_note, _files_in(staged.parent)):
                file.replace(path.parent / file.relative_to(staged.parent))
        sync(path.parent)
        return is_new
    finally:
        shutil.rmtree(staged.parent, ignore_errors=True)


def staged_as(path: Path) -> Path:
    """The name that `write_result` passes on, for other ranks that take part in the writing."""
    return path.with_name(f"{_hidden(path) or '.'}{path.stem}.part") / path.name


def retire(path: Path, *also: Path) -> Path | None:
    """Move the result `path` among the earlier ones, with what goes with it, and `also` these neighbours. Returns their new
    folder, or None if there was no model. Raises OSError."""
    names = dict.fromkeys((path.name, *_GOES_WITH.get(path.stem, ()), *(each.name for each in also)))
    found = [each for each in map(path.with_name, names) if _is_taken(each)]
    if not any(each == path or each in also or each.name in _MODELS for each in found):
        return None
    home = path.with_name(f"{_hidden(path)}{EARLIER_FOLDER}")
    make_folder(home)
    folder = home / str(1 + max((int(each.name) for each in _numbered(home)), default=0))
    folder.mkdir(FOLDER_MODE)
    if any(each.name in ("model.safetensors", OWN_MODEL_FILE) for each in found):
        for shared in filter(Path.is_file, map(path.with_name, _SHARED)):
            shutil.copy(shared, folder)
    for each in reversed(
        found
    ):  # a kill must not leave anything in place that belongs to a model which has gone
        shutil.move(each, folder / each.name)
    for changed in (folder, home, path.parent):
        sync(changed)
    return folder


def earlier_results(folder: Path) -> list[Path]:
    """The models that have had a place in `folder`, and weights that have not become a result; the latest come last."""
    homes = (folder / f"{hidden}{EARLIER_FOLDER}" for hidden in ("", "_"))
    moved = [
        each
        for home in homes
        for numbered in _numbered(home)
        for each in sorted(numbered.iterdir())
        if each.is_dir() or (each.suffix in (".safetensors", ".ckpt") and PREDICTIONS_FILE not in each.name)
    ]
    of_stages = sorted(RunPaths(folder).aside.glob(f"*/{BASELINE_FOLDER}"))
    names = (EARLIER_MODEL_FILE, INTERRUPTED_MODEL_FILE, REPLACED_MODEL_FILE)
    left = filter(Path.is_file, map(folder.joinpath, names))
    return [*left, *of_stages, *moved]


def require_room_for_another(folder: Path, min_bytes: int) -> None:
    """Before a training: raise RunFolderError if the run `folder` has results, and no room for new ones like them, which
    take at least `min_bytes`."""
    with contextlib.suppress(OSError):
        present = {each: _size(each) for each in map(folder.joinpath, _MODELS) if each.exists()}
        sizes = {each: _size(each) for each in earlier_results(folder)} | present
        needed, free = max(min_bytes, sum(present.values())), shutil.disk_usage(folder).free
        if sizes and free < needed:
            named = ", ".join(f"{each} ({_in_words(size)})" for each, size in sizes.items())
            raise RunFolderError(
                f"this training would end with a result of {_in_words(needed)}, which replaces no earlier one, and the disk "
                f"has {_in_words(free)} free: make room, or move or delete one of these results: {named}"
            )


def _drop_draft(path: Path, forms: dict[Path, Path]) -> None:
    """If the draft has only pushed this very result aside, that comes back."""
    for place in forms.values():
        if place.is_dir():
            shutil.rmtree(place)
        else:
            place.unlink(missing_ok=True)
    for last in _numbered(path.with_name(EARLIER_FOLDER))[-1:]:
        if all(_is_same(new, last / new.name) for new in forms):
            for each in sorted(last.iterdir()):
                if each.name in _SHARED:
                    each.unlink()
                elif not (each.name in _MODELS and path.with_name(each.name).exists()):
                    each.replace(path.with_name(each.name))
            with contextlib.suppress(OSError):
                last.rmdir()


def _is_same(new: Path, old: Path) -> bool:
    """A folder may have further files, such as the user's."""
    try:
        if new.is_dir():
            return old.is_dir() and all(
                _is_note(each) or _is_same(each, old / each.name) for each in new.iterdir()
            )
        if new.suffix == ".safetensors":
            return _has_same_tensors(new, old)
        filecmp.clear_cache()
        return filecmp.cmp(new, old, shallow=False)
    except OSError, ValueError:
        return False


def _has_same_tensors(new: Path, old: Path) -> bool:
    """The library writes its metadata in a random order."""
    if new.stat().st_size != old.stat().st_size:
        return False
    with new.open("rb") as ours, old.open("rb") as theirs:
        if (length := ours.read(8)) != theirs.read(8):
            return False
        num_bytes = min(int.from_bytes(length, "little"), new.stat().st_size)
        if json.loads(ours.read(num_bytes)) != json.loads(theirs.read(num_bytes)):
            return False
        while chunk := ours.read(_CHUNK_BYTES):
            if chunk != theirs.read(_CHUNK_BYTES):
                return False
    return True


def _is_taken(path: Path) -> bool:
    return path.is_symlink() or (any(path.iterdir()) if path.is_dir() else path.exists())


def _is_note(path: Path) -> bool:
    return any(map(path.match, _NOTES))


def _hidden(path: Path) -> str:
    """A `Trainer` uploads all in its folder but for names that begin with an underscore."""
    return "_" if path.name.startswith("_") else ""


def _numbered(home: Path) -> list[Path]:
    found = (each for each in home.glob("*") if each.name.isdecimal() and each.is_dir())
    return sorted(found, key=lambda each: int(each.name))


def _files_in(path: Path) -> Iterable[Path]:
    return [each for each in path.rglob("*") if each.is_file()] if path.is_dir() else [path]


def _size(path: Path) -> int:
    return sum(each.stat().st_size for each in _files_in(path))


def _in_words(num_bytes: int) -> str:
    return f"{num_bytes / 1e6:,.{0 if num_bytes > 1e7 else 3}f} MB"
