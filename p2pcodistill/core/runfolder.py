"""The run folder, which holds all files of one run at one site. Only one node at a time can have it open.

<run folder>/
  config.json        what this run is; once it has begun (run_state.py), a node with another configuration is refused
  events.jsonl       every event of the node and its ranks, one JSON object per line (telemetry/)
  group.log          output of the ranks
  group.json         the node's settings for its ranks at the last launch
  group-error.txt    why a rank ended, if only the user can fix it; group-error-machine.txt: if the machine failed
  initial-weights.frame  the initial weights, kept until training has finished
  job-finished       a marker, from the end of a job's training until its node shuts down cleanly
  lock               locked (flock) while a node is running
  link               symbolic link to the private folder with the node's socket, while a node is running
  outbox/            encoded frames on their way from rank 0 to the node
  store/             signed frames of this site and its teachers (checkpoint/store/)
  checkpoints/       checkpoints of the global model
  training/          training checkpoints, from which restarted workers resume
    set-aside/       the files of trainings that were begun again; only the user deletes this
  kept-model.safetensors  the result, for `p2pcodistill.load_weights`
  earlier-results/   results that a later one has replaced (results/writing.py); only the user deletes this
  interrupted-model.safetensors, replaced-model.safetensors  trained weights that are no result (results/unkept.py)
  exports.json       where a library's trainer has saved the result in its own format
  model.safetensors  the final model of a built-in task
  model/             the final model instead, if a pretrained one was fine-tuned: a folder for `from_pretrained`
  global-model.json  which contributions went into a global model; inside of model/ if there is that folder
  own-model          this site's personalised model, distilled from the global model, in the same format
  recommendation.json  which model to use at this site, and the evidence
  baseline/          with `trains_baseline`: the local-only baseline; for a script, a run folder
  predictions.safetensors  the final model's predictions on held-out examples
  vocabulary.json    the word pieces of a language model, if it has any
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import shutil
import sys
import tempfile
import time
import zlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from p2pcodistill.core.files.atomic import sync, write_durably
from p2pcodistill.core.files.foreign import require_room
from p2pcodistill.core.files.private import FOLDER_MODE, close_folder, make_folder, private
from p2pcodistill.core.run_state import is_new
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.errors import DataError, DeviceError, FolderInUseError, MachineError, RunFolderError
from p2pcodistill.migrations.run_folder import upgraded_description

START_FILE = "initial-weights.frame"
ASIDE_FOLDER = "set-aside"
BASELINE_FOLDER = "baseline"
CONFIG_FILE = "config.json"
EVENTS_FILE = "events.jsonl"
SCENARIO_FILE = "scenario.toml"
"""In place of CONFIG_FILE, in the folder of a simulation."""
STUDY_FILE = "study.json"
"""Likewise, in the folder of a study."""
KEPT_MODEL_FILE = "kept-model.safetensors"
INTERRUPTED_MODEL_FILE = "interrupted-model.safetensors"
REPLACED_MODEL_FILE = "replaced-model.safetensors"
EARLIER_FOLDER = "earlier-results"
CONSENSUS_FILE = "consensus.safetensors"
OWN_MODEL_FILE = "own-model.safetensors"
OWN_PROGRESS_FOLDER = "own-model"
"""Among the training checkpoints: how far the own model has come."""
GLOBAL_MODEL_FILE = "global-model.json"
RECOMMENDATION_FILE = "recommendation.json"
PREDICTIONS_FILE = "predictions.safetensors"
_TRAINING = "training"
_SAVED_MODELS = ("model", "model.safetensors", KEPT_MODEL_FILE, GLOBAL_MODEL_FILE, "own-model*")
_OF_A_BEGUN_RUN = (
    *_SAVED_MODELS,
    EARLIER_FOLDER,
    "training/step-*[1-9]*",
    "training/added-*",
    "checkpoints/*",
)
_OF_A_START = ("training/*", "vocabulary.json", "token-ids", "classes-from-label2id")
"""What the workers may derive from their settings before the first step."""
_KNOWN_BY = {
    "start-files": ("paths.json",),
    "data-frames": ("lock",),
    _TRAINING: (f"step-{'[0-9]' * 8}", "added-*", "attempts.json"),
    "store": ("manifests",),
}
"""Folders that are made before the node starts, or come from a backup, and what shows that they are a run's."""
_WRITTEN = (
    *_SAVED_MODELS,
    *(*_KNOWN_BY, BASELINE_FOLDER, "outbox", "checkpoints/*.part", "cross-site", "token-ids", "link"),
    *(EVENTS_FILE, "group.json", "group*.log", "group-*", EARLIER_FOLDER),
    *(INTERRUPTED_MODEL_FILE, REPLACED_MODEL_FILE),
    *(START_FILE, CONSENSUS_FILE, RECOMMENDATION_FILE, PREDICTIONS_FILE, f"own-{PREDICTIONS_FILE}"),
    *("vocabulary.json", "evaluation.json", "site-intercepts.json", "table1.csv", "table1.html"),
)
"""What a run replaces, moves or deletes in its folder."""
_FIRST_EVENT = re.compile(rb'{"event":"[\w-]+","time_unix_s":')
_OF_A_LONGER_RUN = ("members", "stage", "task.data", "task.held_out", "training.num_steps")
HEARTBEAT_S = 2.0
"""How often a node calls `beat`."""
_GLANCE_S = 0.05
FULL_DISK = "the disk with the run folder is full, or the quota on it"
WRITE_PATIENCE_S, RETRY_S = 60.0, 2.0
"""For how long, and how often, a write that fails at the end of a run is tried again."""
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def is_full_disk(error: OSError) -> bool:
    """Whether the disk, or the user's quota on it, is full."""
    return error.errno in _NO_ROOM


def awaiting_disk(what: str, error: OSError) -> str:
    """The warning while the site tries again to write `what`."""
    why = FULL_DISK if is_full_disk(error) else error.strerror or error
    return (
        f"the site waits to write {what}: {why}. Make room there, or mend the disk: the write is tried again"
    )


def lock_folder(path: Path, user: str) -> IO[bytes]:
    """Lock the folder `path` until the returned file is closed or this process ends.

    `user` says in messages who uses it. Raises FolderInUseError if the folder is locked already, RunFolderError if its
    file system has no locks, OSError if it cannot be written to.
    """
    lock = open(path / "lock", "ab", opener=private)  # noqa: SIM115
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:  # perhaps somebody has only looked whether it is locked (`is_locked`)
            time.sleep(_GLANCE_S)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        lock.close()
        if error.errno in (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK):
            raise RunFolderError(
                f"cannot lock {path}, because its file system has no locks: choose a folder on another one, or mount this "
                "one with locks (on Lustre: -o flock)"
            ) from None
        if not isinstance(error, BlockingIOError):
            raise
        raise FolderInUseError(
            f"another {user} is running in {path}: stop it first, or choose another run folder"
        ) from None
    beat(path)
    return lock


def require_own(path: Path, written: Collection[str] = _WRITTEN) -> None:
    """Raise RunFolderError if no run has used the folder `path` yet, and it has files with names that will be `written`.
    Whether a description in it is a run's shows in `require_same_run`."""
    with contextlib.suppress(OSError), (path / EVENTS_FILE).open("rb") as log:
        if _FIRST_EVENT.match(log.readline(100)):
            return
    if not ((path / CONFIG_FILE).exists() or ((path / "lock").is_file() and (path / _TRAINING).is_dir())):
        known = {
            name for name, marks in _KNOWN_BY.items() for mark in marks if any(path.glob(f"{name}/{mark}"))
        }
        require_room(path, {*written} - known)


def open_job_folder(path: Path) -> None:
    """Create the folder in which a job saves, or close it to others. Any rank may call this. Raises RunFolderError."""
    try:
        make_folder(path)
        close_folder(path)
    except OSError as error:
        raise RunFolderError(f"cannot use the folder {path}: {error.strerror}") from None


def is_locked(path: Path) -> bool:
    """Whether a process has locked the folder `path`, which need not exist. Changes nothing."""
    try:
        with (path / "lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:  # there is none, or its file system has no locks, which the start will say
        return False
    return False


def beat(path: Path) -> None:
    """Record that the process which has locked the folder `path` is alive. A frozen one would keep its lock."""
    with contextlib.suppress(OSError):
        os.utime(path / "lock")


def last_beat_s(path: Path) -> float:
    """The Unix time of the last `beat` in the locked folder `path`."""
    return (path / "lock").stat().st_mtime


def has_learnt(path: Path) -> bool:
    """Whether the run folder `path` has a model, or a checkpoint of one."""
    return any(any(path.glob(pattern)) for pattern in (*_SAVED_MODELS, "training/step-*", "checkpoints/*"))


def is_bound(path: Path) -> bool:
    """Whether the folder `path` belongs to the configuration that it has recorded, because its run is no longer new. Only
    the log can show that it still is."""
    events = path / EVENTS_FILE
    if not (path / CONFIG_FILE).exists():
        return False
    if not events.exists() or any(any(path.glob(pattern)) for pattern in _OF_A_BEGUN_RUN):
        return True
    try:
        return not is_new(read_events(events))
    except OSError, EOFError, zlib.error:
        return True


@contextlib.contextmanager
def blame_machine_if_trained(path: Path) -> Iterator[None]:
    """Turn errors about missing data or GPUs into a MachineError if the run in the folder `path` has trained before.

    What it trained with may come back by itself, so another start may help.
    """
    try:
        yield
    except (DataError, DeviceError) as error:
        if not any((path / _TRAINING).glob("step-*")):
            raise
        cause = "has a GPU failed?" if isinstance(error, DeviceError) else "is its disk mounted?"
        raise MachineError(f"{error}; this run has trained here before: {cause}") from None


class RunPaths:
    """The paths within the run folder `path`, which may not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.events = path / EVENTS_FILE
        self.group_log = path / "group.log"
        self.group_spec = path / "group.json"
        self.group_error = path / "group-error.txt"
        self.job_finished = path / "job-finished"
        self.link_pointer = path / "link"
        self.outbox = path / "outbox"
        self.checkpoints = path / "checkpoints"
        self.store = path / "store"
        self.training = path / _TRAINING
        self.aside = self.training / ASIDE_FOLDER
        self.model = path / "model.safetensors"

    def new_aside_folder(self) -> Path:
        """An empty folder in `aside`. Raises OSError."""
        make_folder(self.aside)
        return Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=self.aside))

    def set_aside(self, *also: Path) -> Path | None:
        """Move the training checkpoints, and `also` these paths, into a new folder of `aside`. Returns that folder, if one
        was needed. Raises OSError."""
        moved = {*self.training.glob("step-*"), self.training / OWN_PROGRESS_FOLDER, *also} - {self.aside}
        if not (found := sorted(filter(Path.exists, moved))):
            return None
        folder = self.new_aside_folder()
        (folder / _TRAINING).mkdir(FOLDER_MODE)
        for path in found:
            shutil.move(path, folder / path.relative_to(self.path))
        for changed in (folder / _TRAINING, folder, self.aside, self.training):
            sync(changed)
        return folder


class RunFolder(RunPaths):
    """An open run folder: its paths, and the lock that this process holds until `close`."""

    def __init__(
        self,
        path: Path,
        description: Mapping[str, Any],
        *,
        defaults: Mapping[str, Any] | None = None,
        may_change: Collection[str] = (),
        may_be_corrected: bool = False,
    ) -> None:
        """Create or reopen the folder `path`.

        `description` must be the same at every start in one folder, except for the tables and keys in `may_change`. Keys
        that an older release did not write are taken to have had their value in `defaults`. If the run `may_be_corrected`
        and is still new, all else may change, too, and what the earlier start has left is set aside.

        Raises RunFolderError if another node uses the folder, if this user cannot change it, if it has the user's files
        under the run's names, if others can read it and must not be locked out, or if it belongs to another configuration
        (naming the first key that differs), and MachineError if its disk is missing.
        """
        super().__init__(path)
        try:
            path.mkdir(parents=True, exist_ok=True, mode=0o700)  # it holds the weights of all peers
            require_own(path)
            close_folder(path)
            self._lock = lock_folder(path, "node")
            try:
                require_access(path)
                try:
                    is_news = require_same_run(
                        path, description, defaults=defaults or {}, may_change=may_change
                    )
                except RunFolderError:
                    if not (is_news := may_be_corrected and takes_correction(path, description)):
                        raise
                    self._clear_start(description)
                if is_news:
                    write_durably(path / CONFIG_FILE, (json.dumps(description, indent=2) + "\n").encode())
                for folder in (self.outbox, self.training):
                    folder.mkdir(FOLDER_MODE, exist_ok=True)
            except BaseException:
                self._lock.close()
                raise
        except OSError as error:
            if error.errno == errno.EROFS and (path / CONFIG_FILE).exists():
                raise MachineError(f"the run folder {path} has become read-only: check its disk") from None
            links = (path, *path.parents) if isinstance(error, FileExistsError) else ()
            for link in links:
                if link.is_symlink() and not link.exists():
                    raise MachineError(
                        f"the run folder {path} is on {link.readlink()}, which does not exist: is its disk mounted?"
                    ) from None
            raise RunFolderError(f"cannot use the run folder {path}: {error.strerror}") from None

    def _clear_start(self, description: Mapping[str, Any]) -> None:
        """Set aside the files of the earlier start. The store is kept if the site and the run are the same: it only has
        what other sites have sent, which is still of use."""
        left = [path for pattern in _OF_A_START for path in self.path.glob(pattern) if path != self.aside]
        store = [] if _is_same_site(_recorded(self.path), description) else [self.store]
        if (folder := self.set_aside(*left, *store)) and left:  # at once, since this start may fail, too
            sys.stderr.write(
                f"p2pcodistill: the settings have changed, so the files of the earlier start are now in {folder}\n"
            )

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()


def takes_correction(path: Path, description: Mapping[str, Any]) -> bool:
    """Whether this `description` may replace the one in the folder `path`. A private run stays private, and keeps the names
    by which its ledger is found."""
    before = _recorded(path)
    keeps_privacy = not before.get("privacy") or (
        description.get("privacy") and _is_same_site(before, description)
    )
    return bool(before and keeps_privacy) and not is_bound(path)


def guards_privacy(path: Path) -> bool:
    """Whether the run in the folder `path` may have sent something that a new privacy ledger would hide."""
    return (path / CONFIG_FILE).exists() and not takes_correction(path, {})


def _recorded(path: Path) -> dict[str, Any]:
    """The description in the folder `path`; empty if there is none that can be read."""
    try:
        return {**json.loads((path / CONFIG_FILE).read_bytes())}
    except OSError, ValueError, TypeError:
        return {}


def _is_same_site(before: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
    return all(before.get(key) == now.get(key) for key in ("run", "name"))


def require_same_run(
    path: Path, description: Mapping[str, Any], *, defaults: Mapping[str, Any], may_change: Collection[str]
) -> bool:
    """Raise RunFolderError if the folder `path` belongs to another configuration (see `RunFolder`). Returns whether
    `description` is news to it."""
    file = path / CONFIG_FILE
    if not file.exists():
        return True
    ours = flatten(json.loads(json.dumps(description)))
    try:
        theirs = flatten(json.loads(file.read_text(encoding="utf-8")))
    except (ValueError, AttributeError) as error:
        raise RunFolderError(
            f"{file} is damaged ({error}), and this run folder is left as it is: correct the file, or choose another folder"
        ) from None
    if not {"run", "name"} & theirs.keys() and {"run", "name"} <= ours.keys():
        require_room(path, [CONFIG_FILE])
    before = upgraded_description(flatten(defaults) | theirs, ours)
    for key in [*theirs, *ours]:
        key_and_tables = {key, key.partition(".")[0], ".".join(key.split(".")[:2])}
        if before.get(key) != ours.get(key) and key_and_tables.isdisjoint(may_change):
            # Deeper tables have any keys that the user likes.
            is_unknown = key not in ours and key.count(".") < 2
            if is_unknown and ours.keys() < theirs.keys():
                raise RunFolderError(
                    f"{path} was last used by another release, which knows {key}: go back to that, or remove the key from "
                    f"{CONFIG_FILE} there"
                )
            advice = f"If you are sure that the run can go on with the new value, change it in {CONFIG_FILE} there, too"
            if ours.get("global_model") and key in _OF_A_LONGER_RUN:
                advice = "To go on from its model with other rows, steps or members, see `p2pcodistill continue --help`"
            raise RunFolderError(
                f"{path} belongs to another configuration: {key} was {before.get(key)!r} and is now {ours.get(key)!r}; "
                f"restore it, or begin a new run with another --run or run folder. {advice}"
            )
    return theirs != ours


def fixed_weight_of(path: Path) -> float | None:
    """The number that `codistillation.weight` was when the run in `path` last trained, as it always was up to 0.3.0."""
    try:
        weight = float(_recorded(path)["codistillation"]["weight"])
    except ValueError, TypeError, KeyError:
        return None
    return weight if is_bound(path) else None


def stage_of(path: Path) -> int:
    """The stage of the global model in which the folder `path` was last used; 0 if it does not say."""
    try:
        return int(json.loads((path / CONFIG_FILE).read_bytes()).get("stage", 1))
    except OSError, ValueError, TypeError, AttributeError:
        return 0


def require_access(path: Path) -> None:
    """Raise RunFolderError if this user cannot read and change what nodes write in the folder `path`."""
    written = [path / name for name in (CONFIG_FILE, EVENTS_FILE, "group.log", "group.json")]
    for name in (_TRAINING, "store", "outbox"):
        written += [
            Path(folder, inner) for folder, _, files in os.walk(path / name) for inner in ("", *files)
        ]
    for found in written:
        if found.exists() and not os.access(found, os.R_OK | os.W_OK):
            raise RunFolderError(
                f"this user cannot read and change {found}: if the node was once started as another user, such as root, "
                f"give {path} back with chown -R"
            )


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """The values of a nested table, by their dotted keys."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        flat |= flatten(value, f"{prefix}{key}.") if isinstance(value, dict) else {f"{prefix}{key}": value}
    return flat
