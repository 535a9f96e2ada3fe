"""The files through which rank 0 and its node hand each other the kept weights. Each gets its name once it is whole.

<run folder>/
  consensus.safetensors
  cross-site/
    kept.safetensors               this site's model, with its local tensors; it never leaves the site
    members/NAME.HASH.safetensors  what travels of each member's model
    members/NAME.HASH.change       the same as a change of its start, under a hash of its own
    members/NAME.HASH.guess        what rank 0 has rebuilt from that, unless all of it is right; .json lists the right pieces
    offer.json                     from rank 0: the file to send. It goes when the workers end in order, or train otherwise.
    arrivals.json                  from the node: the members' files that are here, and who is awaited
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import Field

from p2pcodistill.core.config.strict import NonNegativeInt, PositiveInt, StrictModel
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import CONSENSUS_FILE

FileHash = Annotated[str, Field(pattern="^[0-9a-f]{32}$")]


class CrossSiteSpec(StrictModel):
    """What a node with `cross_site` tells its ranks."""

    run_folder: Path
    members: tuple[str, ...]
    """Those that train."""
    has_testing_members: bool = False


class KeptFile(StrictModel):
    """The file with the weights that a member has kept after `step` updates."""

    hash: FileHash
    num_bytes: PositiveInt
    step: NonNegativeInt


class Offer(KeptFile):
    """That file, and the `change` from which members can rebuild it, if any."""

    change: KeptFile | None = None


class Guess(StrictModel):
    """The pieces of a member's file that rank 0 has rebuilt."""

    pieces: tuple[NonNegativeInt, ...] = ()


class Arrivals(StrictModel):
    """The hash of each member's file that is here, this site's included, and the members whose files may still come."""

    hashes: dict[str, FileHash]
    awaited: tuple[str, ...]
    changes: dict[str, tuple[FileHash, FileHash]] = Field(default_factory=dict)
    """The files that rank 0 is to rebuild: the hash of each, and that of its change."""


class CrossSiteFolder:
    """The paths within `run_folder`."""

    def __init__(self, run_folder: Path) -> None:
        self.consensus = run_folder / CONSENSUS_FILE
        self.path = run_folder / "cross-site"
        self.kept = self.path / "kept.safetensors"
        self.members = self.path / "members"
        self.offer = self.path / "offer.json"
        self.arrivals = self.path / "arrivals.json"

    def file_of(self, member: str, file_hash: str, kind: str = "safetensors") -> Path:
        """Where these weights of `member` are, once they have been verified."""
        return self.members / f"{member}.{file_hash}.{kind}"

    def remove_others(self, member: str, *files: KeptFile | None) -> None:
        """Remove the files and downloads of `member` but for these."""
        for path in self.members.glob("*.*.*"):
            name, found, _ = path.name.rsplit(".", 2)
            if name == member and found not in [each.hash for each in files if each]:
                path.unlink(missing_ok=True)


def read_note[Model: StrictModel](path: Path, kind: type[Model]) -> Model | None:
    """The offer or the arrivals; None if the file is missing or damaged."""
    try:
        return kind.model_validate_json(path.read_bytes())
    except OSError, ValueError:
        return None


def write_note(path: Path, note: StrictModel) -> None:
    """Raises OSError."""
    write_durably(path, note.model_dump_json(exclude_defaults=True).encode())
