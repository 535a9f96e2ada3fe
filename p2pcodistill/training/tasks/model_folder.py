"""Finds a trained model, and the keys of the task that it was trained with.

The folder of a model has these keys in a file of its own, so it can be copied anywhere. Otherwise, they are those of the run
folder around it, or the task recognises a folder that an earlier release wrote.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.core.config.strict import StrictModel, override, parse_model
from p2pcodistill.core.runfolder import CONFIG_FILE, KEPT_MODEL_FILE, RunPaths
from p2pcodistill.errors import ConfigError
from p2pcodistill.migrations.run_folder import upgraded_model_task, without_site_paths
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.tasks.confinement import refuse_links
from p2pcodistill.training.tasks.folder import saved_module

TASK_FILE = "p2pcodistill.json"
_VERSION = 1
_MAX_JSON_BYTES = 64 << 20
_MAY_MOVE = ("pretrained", "revision")


class _Described(StrictModel):
    task: TaskConfig


def describe_model(folder: Path, config: TaskConfig) -> None:
    """Write the task's keys into the `folder` of a model, without the site's paths, except for the base of adapters."""
    paths = {key for key, value in config if _has_path(value)}
    task = config.model_dump(mode="json", exclude={*DataSource.model_fields, *paths})
    if Path(task.get("pretrained") or "").is_absolute() and not any(folder.rglob("adapter_config.json")):
        task["pretrained"] = Path(task["pretrained"]).name
    text = json.dumps({"version": _VERSION, "task": task}, indent=2)
    (folder / TASK_FILE).write_text(text + "\n", encoding="utf-8")


def find_model(path: Path, assignments: Sequence[str] = ()) -> tuple[TaskConfig, Path]:
    """The task, and the folder or file of the model, for a `path` that is one of these or a site's run folder.

    `assignments` are those of `--set`. Raises ConfigError if there is no model, or if they would make it another one.
    """
    model = _model_in(path)
    if model.is_dir():
        refuse_links(model)
    task = upgraded_model_task(_task_of(model))
    trained = parse_model(_Described, {"task": task}, source=str(model)).task
    paths = [key for key, value in trained if _has_path(value)]
    if paths and (model / TASK_FILE).is_file():
        raise ConfigError(
            f"{model / TASK_FILE} names a path in task.{paths[0]}, and a model may only use the files in its own folder: "
            "remove that key"
        )
    changed = parse_model(_Described, override({"task": task}, assignments), source="--set").task
    for key, value in trained:
        is_free = key in trained.not_of_the_model or key in _MAY_MOVE or value in ((), None)
        if not is_free and getattr(changed, key, None) != value:
            raise ConfigError(
                f"--set task.{key}: the model was trained with another value, which cannot change"
            )
    return changed.located_in(Path()), model


def as_trained(config: TaskConfig, model: Path) -> TaskConfig:
    """`config`, with what the training of this `model` has chosen for the keys that it leaves open. Raises ConfigError."""
    if not (model / TASK_FILE).is_file():
        return config
    trained = parse_model(_Described, {"task": upgraded_model_task(_task_of(model))}, source=str(model)).task
    left_open = {key for key, value in config if value in (None, "auto")} & trained.model_fields_set
    return config.model_copy(update={key: getattr(trained, key) for key in left_open})


def _has_path(value: object) -> bool:
    if isinstance(value, StrictModel):
        return any(_has_path(inner) for _, inner in value)
    return isinstance(value, Path) or (isinstance(value, tuple) and any(map(_has_path, value)))


def read_json(path: Path) -> dict[str, Any]:
    """The object in a JSON file that belongs to a model. Raises ConfigError."""
    try:
        found = json.loads(path.read_bytes()) if path.stat().st_size <= _MAX_JSON_BYTES else None
    except FileNotFoundError, ValueError, RecursionError:
        found = None
    if not isinstance(found, dict):
        raise ConfigError(f"{path} is missing or corrupted: copy the whole folder again")
    return found


def _model_in(path: Path) -> Path:
    if not path.exists():
        raise ConfigError(f"no such file or folder: {path}")
    if path.is_file():
        if path.suffix != ".safetensors":
            raise ConfigError(f"{path} is no model: name a run folder or a model first, and then the data")
        return path if _is_run_folder(path.parent) or not _is_model_folder(path.parent) else path.parent
    file = RunPaths(path).model
    found = next((model for model in (file.with_suffix(""), file) if model.exists()), None)
    if found is None:
        refuse_script(path)
    if _is_run_folder(path):
        if found:
            return found
        raise ConfigError(
            f"{path} has no model: a built-in task writes it after its last step, so let the run finish"
        )
    if _is_model_folder(path):
        return path
    if _is_model_folder(file.with_suffix("")):  # a simulated site has no description of its run
        return file.with_suffix("")
    inner = sorted(
        file.parent
        for depth in range(1, 5)
        for file in path.glob("*/" * depth + RunPaths(path).training.name)
    )
    hint = f"name that of one site, such as {inner[0]}" if inner else "name one of these"
    raise ConfigError(f"{path} is neither a site's run folder nor a model's folder: {hint}")


def refuse_script(folder: Path, which: str = "kept") -> None:
    """Raise ConfigError if a script has trained in this run `folder`, with the call of `load_weights` for `which` model."""
    group = read_json(folder / CONFIG_FILE).get("group") if _is_run_folder(folder) else None
    if (isinstance(group, dict) and group.get("script")) or (folder / KEPT_MODEL_FILE).is_file():
        more = "" if which == "kept" else f", {which!r}"
        raise ConfigError(
            f"a script has trained in {folder}, and only its code can build the model: do that, and call "
            f"p2pcodistill.load_weights(model, {str(folder)!r}{more})"
        )


def _is_run_folder(path: Path) -> bool:
    described = read_json(path / CONFIG_FILE) if (path / CONFIG_FILE).is_file() else {}
    # transformers writes a file of that name, too.
    return isinstance(described.get("task"), dict) and "model_type" not in described


def _is_model_folder(path: Path) -> bool:
    return (path / TASK_FILE).is_file() or (path / "config.json").is_file()


def _task_of(model: Path) -> Any:
    if (model / TASK_FILE).is_file():
        described = read_json(model / TASK_FILE)
        if described.get("version") != _VERSION:
            raise ConfigError(f"{model} was written by a newer release of p2pcodistill: update this one")
        return without_site_paths(described.get("task"))
    run = RunPaths(model.absolute().parent)
    if _is_run_folder(run.path):
        # What the workers were told has absolute paths.
        return read_json(run.group_spec if run.group_spec.is_file() else run.path / CONFIG_FILE).get("task")
    for name in TASKS if model.is_dir() else ():
        if (recognise := saved_module(name).recognise) is not None and (task := recognise(model)):
            return task
    raise ConfigError(f"{model} does not say which task trained it: name the run folder that it comes from")
