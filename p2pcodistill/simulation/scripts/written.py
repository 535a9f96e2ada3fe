"""The user's files that were written while a script's simulation ran, and the copies from which they can be restored."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.sources import copy_of
from p2pcodistill.simulation.files import REPLACED_FOLDER, SNAPSHOT_FOLDER
from p2pcodistill.simulation.run_record import read_shared_files


def written_files(folder: Path) -> dict[str, Path | None]:
    """Those of the simulation in `folder`, each with its copy in the first snapshot, if that has one."""
    first = folder / REPLACED_FOLDER / f"{SNAPSHOT_FOLDER}-1"
    snapshot = first if first.exists() else folder / SNAPSHOT_FOLDER
    copies = {name: copy_of(snapshot, Path(name)) for name in read_shared_files(folder)}
    return {name: copy if copy.is_file() else None for name, copy in copies.items()}
