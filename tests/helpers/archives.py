"""Opens the archives of what earlier releases have stored."""

import tarfile
from pathlib import Path


def unpack(path: Path, folder: Path) -> None:
    """Python has no filters before 3.11.4, and from 3.12 on it warns unless one is chosen."""
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
