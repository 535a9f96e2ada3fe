"""What a node tells its ranks about the file of the kept model, and what they report of it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.telemetry.event import Event

DIGEST_CHARS = 16
EARLIER_MODEL_FILE = "earlier-model.safetensors"
"""In a run folder: the kept model of an earlier ending, until a later one has been written."""


class ResultSpec(StrictModel):
    """Where the file goes, and what it says of itself."""

    run_folder: Path
    run: str
    site: str
    is_alone: bool = False


@dataclass(frozen=True, slots=True)
class ModelSaved(Event):
    """The file at `path` holds the model that the site has kept after `step` updates."""

    name: ClassVar[str] = "model-saved"
    step: int
    path: str
    has_changed: bool = False
    """Whether `finish` has changed the weights of a script that saves them by itself."""


@dataclass(frozen=True, slots=True)
class ModelNotSaved(Event):
    """The model that the site has kept after `step` updates is not at `path`. The ranks have also warned of `why`."""

    name: ClassVar[str] = "model-not-saved"
    step: int
    path: str
    why: str
    has_changed: bool = False
    has_diverged: bool = False
    is_unwritable: bool = False
    """Whether no such site writes that file, whatever its weights and its disk."""
    may_follow: bool = False
    """Whether rank 0 tries again as it exits, when it may no longer reach the node. Any file at `path` is then that one."""
