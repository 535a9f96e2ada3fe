"""Sets a site's training checkpoints aside when training has to begin again in the same run folder, and counts how often
that has happened. It happens for a new stage of a global model, or to train without a revoked member.

This count is separate from the attempts of `gossip.attempts`, which are numbered by their first launch.
"""

from __future__ import annotations

import json
from pathlib import Path

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import BASELINE_FOLDER, RunPaths
from p2pcodistill.errors import RunFolderError

_FILE = "attempt.json"


class AttemptCounter:
    """Counts how often training has begun again in the open run folder `folder`. Raises RunFolderError if the file with
    that count is damaged."""

    def __init__(self, folder: RunPaths) -> None:
        self._folder, self._path = folder, folder.training / _FILE
        try:
            recorded = json.loads(self._path.read_bytes())
            self._stage, self.number = int(recorded["stage"]), int(recorded["number"])
        except FileNotFoundError:
            self._stage, self.number = 1, 0
        except ValueError, KeyError, TypeError:
            raise RunFolderError(
                f"{self._path} is damaged: move the folder {folder.training} away. What the site has published is kept"
            ) from None

    def enter(self, stage: int) -> None:
        """Begin again if `stage` is a later one than the folder has seen. Raises OSError."""
        if stage > self._stage:
            self._stage = stage
            self.begin_again(self._folder.path / BASELINE_FOLDER, self._folder.training / BASELINE_FOLDER)

    def begin_again(self, *also: Path) -> None:
        """Set aside what training has left, and `also` these paths. Raises OSError."""
        self._folder.set_aside(*also)
        self.number += 1
        write_durably(self._path, json.dumps({"stage": self._stage, "number": self.number}).encode() + b"\n")
