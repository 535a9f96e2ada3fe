"""Opens the archives of what earlier releases have stored."""

import tarfile
from pathlib import Path


def unpack(path: Path, folder: Path) -> None:
    with tarfile.open(path) as archive:
        archive.extractall(folder)
