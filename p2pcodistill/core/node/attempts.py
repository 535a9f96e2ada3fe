"""How often a site's training has begun again in its run folder: in a new stage, or without a revoked member."""

from __future__ import annotations

import json
import shutil

from p2pcodistill.core.files.atomic import sync, write_durably
from p2pcodistill.core.runfolder import BASELINE_FOLDER, OWN_PROGRESS_FOLDER, RunPaths
from p2pcodistill.errors import RunFolderError

_FILE = "attempt.json"


class Attempts:
    """The attempts in the open run folder `folder`. Raises RunFolderError if its record is damaged."""

    def __init__(self, folder: RunPaths) -> None:
        self._folder, self._path = folder, folder.training / _FILE
        try:
            recorded = json.loads(self._path.read_bytes())
            self._stage, self.number = int(recorded["stage"]), int(recorded["number"])
        except FileNotFoundError:
            self._stage, self.number = 1, 0
        except (ValueError, KeyError, TypeError):
            raise RunFolderError(
                f"{self._path} is damaged: delete the folder {folder.training}. What the site has published is kept"
            ) from None

    def enter(self, stage: int) -> None:
        """Begin again if `stage` is a later one than the folder has seen. Raises OSError."""
        if stage > self._stage:
            for folder in (self._folder.path, self._folder.training):  # the model, and its checkpoints
                shutil.rmtree(folder / BASELINE_FOLDER, ignore_errors=True)
            self._stage = stage
            self.begin_again()

    def begin_again(self) -> None:
        """Delete the training checkpoints. Saved models stay until new ones replace them. Raises OSError."""
        for checkpoint in self._folder.training.glob("step-*"):
            shutil.rmtree(checkpoint)
        shutil.rmtree(self._folder.training / OWN_PROGRESS_FOLDER, ignore_errors=True)
        sync(self._folder.training)
        self.number += 1
        write_durably(self._path, json.dumps({"stage": self._stage, "number": self.number}).encode() + b"\n")
