"""Stores the checkpoints of the global model on a site's disk. This needs no torch.

checkpoints/
  DIGEST/manifest.json          a `CheckpointManifest`; its hash is the digest, and it has the hashes of the weights
         weights-N.safetensors  the trained weights of one fragment in float32, written by its owning rank
         buffers.safetensors
         notes.json             the site's `LocalNotes`, which are never sent
         pinned                 a marker that the checkpoint has been chosen as a start, and is not thinned out
  DIGEST.part/                  a checkpoint that is being downloaded
  writing/                      a checkpoint that is being written
  initial                       the digest of the initial weights, if one member gives them to all
  chosen                        the digest to which a command at this site has last rolled the run back
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from blake3 import blake3
from pydantic import Field, ValidationError

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.files.atomic import sync, write_durably, write_whole
from p2pcodistill.core.files.private import FILE_MODE, FOLDER_MODE, make_folder
from p2pcodistill.errors import ConfigError, MalformedError
from p2pcodistill.federated.global_model.config import DIGEST_PATTERN, CheckpointDigest, GlobalModelConfig

MANIFEST_FILE = "manifest.json"
BUFFERS_FILE = "buffers.safetensors"
MAX_MANIFEST_BYTES = 1 << 20
_NOTES_FILE = "notes.json"
_PINNED_FILE = "pinned"
_DIGEST_CHARACTERS = 32
_MIN_PREFIX_CHARACTERS = 4

_Count = Annotated[int, Field(ge=0, lt=1 << 62)]
_FileName = Annotated[str, Field(pattern=r"^(buffers|weights-[0-9]{4})\.safetensors$")]
_Word = Annotated[str, Field(max_length=400, pattern=r"^[\x21-\x7e]*$")]


class FileDigest(NamedTuple):
    """The size and the hash of a file."""

    num_bytes: _Count
    digest: CheckpointDigest


class CheckpointPosition(NamedTuple):
    """The point in a run at which a checkpoint was taken. Unlike clocks, positions can be compared across sites."""

    rollback: _Count = 0
    num_revoked: _Count = 0
    """The members without whom training has begun again since that rollback."""
    stage: _Count = 1
    num_steps: _Count = 0
    """Those of all members together, in that stage."""

    def leads_to(self, later: CheckpointPosition) -> bool:
        """Whether training has gone from here to `later` without beginning again."""
        return self[:2] == later[:2] and self <= later


class MemberVersion(NamedTuple):
    """How much of one member's training a checkpoint contains: its steps in this stage, and its exchanges since the
    rollback."""

    step: _Count = 0
    num_exchanges: _Count = 0


class CheckpointManifest(StrictModel):
    """The description of a checkpoint. It has nothing about a site that the members have not already sent each other."""

    format: Literal[1] = 1
    position: CheckpointPosition
    ancestors: tuple[CheckpointPosition, ...] = ()
    """The checkpoints to which the run was rolled back on its way here."""
    num_tokens: _Count = 0
    """Those of all members together, in the stage."""
    members: dict[_Word, MemberVersion]
    """All to whom the weights owe something. A name has a prime for each revoked member that had it before."""
    files: dict[_FileName, FileDigest] = Field(default_factory=dict)

    @classmethod
    def decode(cls, data: bytes, digest: str) -> CheckpointManifest:
        """The manifest with this `digest`, from untrusted bytes. Raises MalformedError."""
        if len(data) > MAX_MANIFEST_BYTES or _digest_of(data) != digest:
            raise MalformedError(f"the manifest of the checkpoint {digest} does not match that digest")
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            raise MalformedError(
                f"the checkpoint {digest} has a format that this release cannot read"
            ) from None

    @property
    def num_bytes(self) -> int:
        """The size of its files."""
        return sum(file.num_bytes for file in self.files.values())

    def tokens_in(self, stage: int) -> int:
        """The tokens that are spent when `stage` starts from it. A later stage than its own has a new budget."""
        return self.num_tokens if stage == self.position.stage else 0

    def step_in(self, stage: int, alias: str) -> int:
        """Likewise, the steps that a member has made."""
        return self.members.get(alias, MemberVersion()).step if stage == self.position.stage else 0

    def owed_to(self, withdrawals: Sequence[str]) -> list[str]:
        """The revoked members whose work it holds. `withdrawals` has a name for each revocation."""
        names = {alias: alias.rstrip("'") for alias in self.members}
        return sorted({name for alias, name in names.items() if alias.count("'") < withdrawals.count(name)})


class LocalNotes(StrictModel):
    """A checkpoint's metadata that only this site has."""

    val_loss: float | None = None
    is_exact: bool = False
    """Whether that loss is the checkpoint's own. Otherwise, it is that of the site's weights at that moment."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint that has been in the site's store since `time_unix_s`."""

    digest: str
    manifest: CheckpointManifest
    notes: LocalNotes
    time_unix_s: float
    is_pinned: bool


def digest_of_file(path: Path) -> str:
    """The hash by which a manifest names a file. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, blake3).hexdigest()[:_DIGEST_CHARACTERS]  # type: ignore[type-var]


def _digest_of(data: bytes) -> str:
    return blake3(data).hexdigest()[:_DIGEST_CHARACTERS]


class CheckpointStore:
    """The checkpoints in `folder`, which need not exist. Ranks, node and commands may use it at the same time, since a
    checkpoint is added and removed by an atomic rename. Methods that write raise OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def path(self, digest: str) -> Path:
        """The folder of a checkpoint."""
        return self.folder / digest

    def has(self, digest: str) -> bool:
        """Whether that checkpoint is here. It may be `damaged`."""
        return (self.path(digest) / MANIFEST_FILE).is_file()

    def manifest(self, digest: str) -> CheckpointManifest:
        """Raises OSError or MalformedError."""
        return CheckpointManifest.decode(_read(self.path(digest) / MANIFEST_FILE), digest)

    def damaged(self, digest: str) -> list[str]:
        """The files of a checkpoint that are missing or do not match their hashes. This reads all of it."""
        try:
            files = self.manifest(digest).files
        except OSError, MalformedError:
            return [MANIFEST_FILE]
        paths = map(self.path(digest).joinpath, files)
        return [
            path.name
            for path in paths
            if not path.is_file() or digest_of_file(path) != files[path.name].digest
        ]

    def listed(self) -> list[Checkpoint]:
        """All whose manifests can be read, oldest first."""
        found = []
        for path in self.folder.glob("?" * _DIGEST_CHARACTERS):
            notes = LocalNotes()
            with contextlib.suppress(OSError, ValidationError):
                notes = LocalNotes.model_validate_json(_read(path / _NOTES_FILE))
            with contextlib.suppress(OSError, MalformedError):
                time_s = (path / MANIFEST_FILE).stat().st_mtime
                is_pinned = (path / _PINNED_FILE).exists()
                found.append(Checkpoint(path.name, self.manifest(path.name), notes, time_s, is_pinned))
        return sorted(found, key=lambda each: (each.manifest.position, each.time_unix_s))

    def find(self, prefix: str) -> Checkpoint:
        """The undamaged checkpoint whose digest begins so. Raises ConfigError."""
        found = [each for each in self.listed() if each.digest.startswith(prefix)]
        if len(found) != 1 or len(prefix) < _MIN_PREFIX_CHARACTERS:
            raise ConfigError(
                f"{prefix[:80]!r} does not name one checkpoint in {self.folder}: give a digest that "
                "`p2pcodistill checkpoints` lists"
            )
        if damaged := self.damaged(found[0].digest):
            raise ConfigError(
                f"{self.path(found[0].digest) / damaged[0]} is damaged: choose another checkpoint"
            )
        return found[0]

    @property
    def initial(self) -> str | None:
        """The digest of the initial weights that one member gives to all, once it is known."""
        return self._digest_in("initial")

    @property
    def chosen(self) -> str | None:
        """The checkpoint that this site's user has last gone back to, and so lets the other members fetch."""
        return self._digest_in("chosen")

    def _digest_in(self, file_name: str) -> str | None:
        with contextlib.suppress(FileNotFoundError):
            digest = _read(self.folder / file_name).decode("ascii", "replace").strip()
            return digest if re.fullmatch(DIGEST_PATTERN, digest) else None
        return None

    def set_initial(self, digest: str) -> None:
        """See `initial`."""
        make_folder(self.folder)
        write_durably(self.folder / "initial", digest.encode() + b"\n")

    def choose(self, digest: str) -> None:
        """See `chosen`. If the checkpoint is here, running workers no longer thin it out."""
        self.folder.mkdir(FOLDER_MODE, exist_ok=True)
        write_durably(self.folder / "chosen", digest.encode() + b"\n")
        if self.has(digest):
            self.pin(digest)

    def start_of(self, config: GlobalModelConfig) -> str | None:
        """The checkpoint from which a site with this table starts. It is empty if the site starts from the weights of its
        own model, and None while the digest of another member's initial weights is not known."""
        if config.checkpoint or config.initial_weights_from is None:
            return config.checkpoint or ""
        return self.initial or ("" if config.shares_initial_weights else None)

    def incoming(self, digest: str) -> Path:
        """The folder into which a checkpoint is fetched. It outlasts a restart."""
        folder = self.folder / f"{digest}.part"
        make_folder(folder)
        return folder

    def add(self, manifest: CheckpointManifest, write: Callable[[Path], dict[str, FileDigest]]) -> str:
        """Add a checkpoint with the files that `write` flushes into a folder, and return its digest."""
        folder = self.folder / "writing"
        _make_empty(folder)
        try:
            files = dict(sorted(write(folder).items()))
            data = manifest.model_copy(update={"files": files}).model_dump_json().encode()
            write_durably(folder / MANIFEST_FILE, data)
            digest = _digest_of(data)
            if self.damaged(digest):
                self.commit(folder, digest)
        finally:
            _make_empty(folder)  # it stays, so as not to vanish under a backup that walks the run folder
        return digest

    def commit(self, folder: Path, digest: str) -> None:
        """Make a complete `folder` the checkpoint with this digest, in place of a damaged one."""
        self.remove(digest)
        folder.rename(self.path(digest))
        sync(self.folder)

    def note(self, digest: str, notes: LocalNotes) -> None:
        """Replace the notes of a checkpoint."""
        write_whole(self.path(digest) / _NOTES_FILE, notes.model_dump_json().encode())

    def pin(self, digest: str) -> None:
        """Keep a checkpoint from being thinned out."""
        (self.path(digest) / _PINNED_FILE).touch(FILE_MODE)

    def remove(self, digest: str) -> None:
        """Delete a checkpoint if it is here, and what a crash has left of others that were being deleted."""
        with contextlib.suppress(FileNotFoundError):
            self.path(digest).rename(self.folder / f"{secrets.token_hex(4)}.removed")
        for folder in self.folder.glob("*.removed"):
            shutil.rmtree(folder, ignore_errors=True)


def _make_empty(folder: Path) -> None:
    make_folder(folder)
    for path in folder.iterdir():
        path.unlink()


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(MAX_MANIFEST_BYTES + 1)
