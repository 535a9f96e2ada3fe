"""What the processes of a mirrored script are told of their run, and whose a file is."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from .files import CACHES, birth_s
from .journal import Journal


class Run:
    """A run in `mirror`, since the Unix time `since_s`. The user's project lies below `roots`, of which the first is the
    working folder. All runs have the same `journal` and `shared` folders. `launches` are the times of earlier ones.
    The folder `temporary` holds those of simulated sites and of programs."""

    def __init__(
        self,
        *,
        mirror: str,
        roots: Sequence[str],
        shared: Sequence[str],
        journal: str,
        since_s: float,
        launches: Sequence[Sequence[float]],
        temporary: str,
    ) -> None:
        self.mirror = Path(mirror).resolve()
        self.folder, self.project = self.mirror.parent, Path(roots[0])
        self.journal = Journal(Path(journal))
        self.name = self.journal.name_of(self.folder)
        self.launches, self.temporary = launches, temporary
        self.copied: dict[Path, Path] = {}
        """The originals of the links that this process has turned into copies."""
        self._roots, self._shared, self._since_s = roots, shared, since_s

    def holds(self, path: Path) -> bool:
        """Whether `path` leads into the run's folder. The journal and a study's privacy ledger count, too."""
        is_common = ".ledgers" in (path.suffix, path.parent.suffix) or path == self.journal.file
        return is_common or real(path).is_relative_to(self.folder)

    def is_private(self, path: Path) -> bool:
        """Whether no other run names a file by this absolute `path`."""
        return path.is_relative_to(self.folder) or path.is_relative_to(self.temporary)

    def writer_of(self, path: Path) -> str | None:
        """The run that has made `path`; None if the user or native code has."""
        return self.journal.writers().get(str(real(path)))

    def is_new(self, path: Path) -> bool:
        """Whether `path` was made since the run, or its simulation, began. Raises OSError."""
        return birth_s(path) > self._since_s

    def is_in_earlier_run(self, path: Path) -> bool:
        """Whether `path` leads into the folder of another run, which was there before this one began."""
        return any(
            os.path.isfile(events := folder / "events.jsonl")  # noqa: PTH113
            and all((folder / name).is_file() for name in ("config.json", "lock"))
            and not (self.folder.is_relative_to(folder) or self.is_new(events))
            for folder in real(path).parents
        )

    def is_shared(self, path: Path) -> bool:
        """Whether `path` leads into `group.shared_folders`."""
        return any(map(real(path).is_relative_to, self._shared))

    def is_of_project(self, path: Path) -> bool:
        """Whether `path` lies below the roots, or behind a link of the mirror."""
        roots = (str(self.mirror), *self._roots)
        return any(each.is_relative_to(root) for each in (path, real(path)) for root in roots)

    def originals(self) -> set[Path]:
        """The roots, and where the links in their mirrors lead."""
        roots = {Path(root) for root in self._roots}
        mirrors = [each for root in roots if self.holds(each := self.mirror.joinpath(*root.parts[1:]))]
        targets = {real(path) for each in mirrors for path in each.rglob("*") if path.is_symlink()}
        return roots | {path for path in targets if roots.isdisjoint(path.parents)}

    def caches(self) -> list[Path]:
        """What programs may write to: the caches among the roots and directly in them, the shared folders, and the
        journal. The working folder is no cache."""
        self.journal.file.open("a").close()
        paths = filter(os.path.isdir, (Path(root, name) for root in self._roots for name in ("", *CACHES)))
        found = (path for path in paths if CACHES & {*Path(os.path.relpath(path, self.project)).parts})
        return [*found, *map(Path, self._shared), self.journal.file]


def real(path: Path) -> Path:
    """Where `path` leads. Unlike `Path.resolve`, this leaves a loop of links for the script to find."""
    return Path(os.path.realpath(path))
