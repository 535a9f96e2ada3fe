"""Gets the files of a pretrained model from the Hugging Face hub, all of one commit, and says why if that fails.

transformers takes a file that it cannot get for one that does not exist. So files are fetched here first, where an outage is
still known as one. The libraries are optional and only imported when they are needed.
"""

from __future__ import annotations

import importlib.util
import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import ConfigError, MachineError, RunFolderError, UserError, install_command
from p2pcodistill.training.data.hub import causes_of, first_line, is_outage
from p2pcodistill.training.tasks.confinement import ADAPTER_CONFIG, CONFIG, refuse_links, refuse_outside_paths

COMMIT_FILE = "pretrained-commit.json"
"""Beside a run's training checkpoints: the commit of the model that they belong to."""
WEIGHTS = ("model.safetensors", "model.safetensors.index.json")
_COMMIT = re.compile("[0-9a-f]{40}")


class MissingFileError(ConfigError):
    """A model lacks a file, unless the file could not be fetched."""


def require_library(name: str) -> None:
    """Raise ConfigError if this library of the extra `fine-tuning` is missing, without taking the time to import it."""
    if importlib.util.find_spec(name) is None:
        raise _missing_library(name)


def import_library(name: str) -> Any:
    """A library of that extra. Raises ConfigError if it is missing."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise _missing_library(name) from None


def _missing_library(name: str) -> ConfigError:
    return ConfigError(f"this pretrained model needs the library {name}: {install_command('fine-tuning')}")


def import_transformers() -> Any:
    """The `transformers` library, told to keep its progress and reports to itself. Raises ConfigError if it is missing."""
    transformers = import_library("transformers")
    transformers.utils.logging.set_verbosity_error()
    transformers.utils.logging.disable_progress_bar()
    return transformers


def commit_of(name: str, revision: str, file: str = CONFIG) -> str | None:
    """The commit that `revision` of the model `name` is now; None for a folder. If the hub cannot be asked, it is the one in
    the cache. `file` is one that the model must have. Raises ConfigError, or MachineError if the hub is down."""
    if Path(name).is_dir():
        return None
    if Path(name).is_file():  # which the library would read in place of the hub's model
        raise ConfigError(
            f"{name} is a file: name a model's folder in task.pretrained, or move the file away"
        )
    if ".." in revision or revision.startswith("/"):  # the hub's library makes a path of it
        raise ConfigError(f"the revision {revision!r} of {name} is a path: name a branch, a tag or a commit")
    require_library("huggingface_hub")
    try:
        commit = _download(name, file, revision).parent.name
    except Exception as error:  # the library passes on errors of everything that it uses
        raise _explained(error, "model", name, revision) from None
    if _COMMIT.fullmatch(revision) and commit != revision:
        raise ConfigError(
            f"the hub gives the commit {commit} of {name} in place of {revision}: check HF_ENDPOINT"
        )
    return commit


def kept_commit(name: str, revision: str, folder: Path, *, may_write: bool) -> str | None:
    """Like `commit_of`, but the same for all starts of the run whose training checkpoints are in `folder`.

    Checkpoints and adapters lack the frozen weights, so they only fit the commit that they began with.
    """
    if Path(name).is_dir():
        return None
    import_transformers()
    path, asked = folder / COMMIT_FILE, {"pretrained": name, "revision": revision}
    if path.exists():
        try:
            kept = json.loads(path.read_bytes())
            if not _COMMIT.fullmatch(kept["commit"]):
                raise ValueError(kept["commit"])
        except ValueError, KeyError, TypeError:
            raise RunFolderError(f"{path} is damaged: remove it to go on with {name} as it is now") from None
        if kept.items() >= asked.items():
            return str(kept["commit"])
    # Earlier releases kept no commit. The cache knows the one that their last start has used.
    cached = _cached(name, CONFIG, revision) if any(folder.glob("step-*")) else None
    commit = cached.parent.name if cached else commit_of(name, revision)
    if may_write and folder.is_dir():
        write_durably(path, json.dumps(asked | {"commit": commit}).encode())
    return commit


def load_from_hub[Loaded](
    what: str,
    name: str,
    revision: str,
    files: Sequence[str],
    load: Callable[[str | None], Loaded],
    *,
    needed: str = CONFIG,
) -> Loaded:
    """Call `load` with the commit of `revision`, once those of `files` that exist are in the cache, and name nothing
    outside of the model.

    `what` names the result in messages, and `needed` a file that must exist. Raises ConfigError, or MachineError if the
    hub is down.
    """
    commit = commit_of(name, revision, needed)
    # Weights are fetched last. A cache with them and some of the files has been loaded from before, and needs no network.
    is_fetched = commit is None or not all(
        any(_cached(name, file, commit) for file in part) for part in (WEIGHTS, files)
    )
    if is_fetched:
        _fetch(what, name, commit, files)
    absent: list[str] = []
    is_down = False

    def find(file: str) -> Path | None:
        nonlocal is_down
        if commit is None:
            refuse_links(Path(name), [file])
        elif not is_down and not _is_known(name, file, commit):
            try:
                _fetch(what, name, commit, [file])
            except MachineError:  # the cache may be whole, without a record of the files that do not exist
                is_down = True
        if (path := file_of(name, commit, file)) is None:
            absent.append(file)
        return path

    if commit is None:
        refuse_links(Path(name))
    refuse_outside_paths(name, [CONFIG, *files, *([] if commit else [ADAPTER_CONFIG])], find)
    try:
        loaded = load(commit)
    except Exception as error:
        if not is_fetched:
            _fetch(what, name, commit, files)
        raise _explained(error, what, name, revision) from None
    if any(has_file(name, commit, file) for file in absent):  # the library has got what was not checked
        raise MachineError(
            f"the files of {name} were arriving while its {what} was loaded: is the network up?"
        )
    return loaded


def optional_file(name: str, revision: str, file: str) -> Path | None:
    """A file that not every model has. If the hub is down, a model whose weights are in the cache does without it.

    Raises ConfigError, or MachineError if the hub is down.
    """
    if (commit := commit_of(name, revision)) is None:
        refuse_links(Path(name), [file])
    elif not _is_known(name, file, commit):
        try:
            _fetch("model", name, commit, [file])
        except MachineError:
            if not any(_cached(name, weights, commit) for weights in WEIGHTS):
                raise
    return file_of(name, commit, file)


def file_of(name: str, commit: str | None, file: str) -> Path | None:
    """A file of the model, which `load_from_hub` has been asked for; None if it has none."""
    if commit is not None:
        return _cached(name, file, commit)
    return path if (path := Path(name, file)).is_file() else None


def has_file(name: str, commit: str | None, file: str) -> bool:
    """Whether the model has a file, which `load_from_hub` has been asked for."""
    return file_of(name, commit, file) is not None


def _fetch(what: str, name: str, commit: str | None, files: Sequence[str]) -> None:
    if commit is None or _is_offline():
        return
    for file in files:
        try:
            _download(name, file, commit)
        except Exception as error:
            if _status_of(error) != 404:
                raise _explained(error, what, name, commit) from None


def _download(name: str, file: str, revision: str) -> Path:
    import huggingface_hub

    return Path(huggingface_hub.hf_hub_download(name, file, revision=revision))


def _cached(name: str, file: str, revision: str) -> Path | None:
    import huggingface_hub

    found = huggingface_hub.try_to_load_from_cache(name, file, revision=revision)
    return Path(found) if isinstance(found, str) else None


def _is_known(name: str, file: str, commit: str) -> bool:
    """Whether the cache has the file, or knows that it does not exist."""
    import huggingface_hub

    return huggingface_hub.try_to_load_from_cache(name, file, revision=commit) is not None


def _is_offline() -> bool:
    import huggingface_hub.constants

    return bool(huggingface_hub.constants.HF_HUB_OFFLINE)


def _status_of(error: Exception) -> int | None:
    """What the hub has answered, if an answer is the cause of `error`."""
    statuses = (getattr(getattr(cause, "response", None), "status_code", None) for cause in causes_of(error))
    return next(filter(None, statuses), None)


def _explained(error: Exception, what: str, name: str, revision: str) -> UserError:
    """One line with the cause of `error` and its fix. An outage is a MachineError, after which a node tries again."""
    from huggingface_hub import errors

    def is_caused_by(kind: type[Exception]) -> bool:
        return any(isinstance(cause, kind) for cause in causes_of(error))

    is_folder, status = Path(name).is_dir(), _status_of(error)
    if is_caused_by(errors.HFValidationError):
        return ConfigError(
            f"{name} is neither a folder nor a name on the Hugging Face hub: correct task.pretrained"
        )
    if not is_folder and _is_offline() and isinstance(error, OSError | MissingFileError):
        return ConfigError(
            f"HF_HUB_OFFLINE is set, and the cache lacks the {what} of {name}, revision {revision}: unset it for one start, "
            "or copy the model into a folder and name that in task.pretrained"
        )
    if isinstance(error, UserError):
        return error
    if is_caused_by(errors.GatedRepoError):
        return ConfigError(
            f"{name} is a gated model: accept its terms at https://huggingface.co/{name}, and log in with `hf auth login` "
            "or set HF_TOKEN"
        )
    if status == 429:
        return MachineError(
            f"cannot get the {what} of {name}: the Hugging Face hub limits requests from here (429). Try again in some "
            "minutes; with `hf auth login` or HF_TOKEN, the limit is higher"
        )
    if is_outage(error):
        why = f"status {status}" if status else first_line(error)
        return MachineError(
            f"cannot get the {what} of {name} from the Hugging Face hub ({why}): is the network up?"
        )
    if is_caused_by(errors.RevisionNotFoundError):
        return ConfigError(f"{name} has no revision {revision}: correct task.revision")
    if is_caused_by(errors.RepositoryNotFoundError):
        return ConfigError(
            f"{name} is neither a folder nor a public model on the Hugging Face hub: correct task.pretrained, or for a "
            "private model, log in with `hf auth login` or set HF_TOKEN"
        )
    if status in (401, 403):
        return ConfigError(
            f"the Hugging Face hub, or a proxy on the way, refuses the {what} of {name} ({status}): check HF_TOKEN and the "
            "proxy, or copy the model into a folder and name that in task.pretrained"
        )
    at, why = "" if is_folder else f", revision {revision}", first_line(error)
    return ConfigError(
        f"cannot load the {what} of {name}{at} ({'not found' if status == 404 else why}): correct task.pretrained or "
        "task.revision"
    )
