"""A run as read from its folder, whether of a simulation or of a site: what comparisons of runs are made from."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypeAlias

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.runfolder import flatten
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.main_metric import LOG_LOSS, SQUARED_ERROR

Clock: TypeAlias = Literal["wall clock", "virtual"]
"""The kind of seconds that a run is measured in."""


@dataclass(frozen=True, slots=True)
class HeldOut:
    """What the models of a run were evaluated on."""

    text: str | None
    """Digest of the text and its vocabulary, if the run folder has them."""
    labels: str | None
    """Digest of the labels that final models have predicted, if any has left predictions."""
    inputs: str
    """What the task says of the inputs (see `Predictions.inputs_digest`)."""
    source: str | None
    """What the configuration says about it; None if only a training script knows."""

    @property
    def _format(self) -> str:
        """Of the inputs: only the digests of those with the same one can be compared."""
        return self.inputs.partition(":")[0]

    def has_same_kind(self, other: HeldOut) -> bool:
        """Whether both have a digest of the same kind."""
        has_labels = None not in (self.labels, other.labels) and self._format == other._format
        return None not in (self.text, other.text) or has_labels

    def is_same(self, other: HeldOut) -> bool:
        """Whether both are the same: by a digest that both have, or else by their configurations."""
        if self.text is not None and other.text is not None:
            return self.text == other.text
        if self.labels is not None and other.labels is not None:
            return self.labels == other.labels and (
                self.inputs == other.inputs or self._format != other._format
            )
        return self.source == other.source


@dataclass(frozen=True, slots=True)
class RecordedRun:
    """One run. Each of `results` has been evaluated."""

    name: str
    folder: Path
    results: Sequence[ArmResult]
    unfinished: Sequence[str]
    """A line about each arm and seed that has not finished."""
    num_steps: int
    loss_unit: str
    task: str
    clock: Clock
    held_out: HeldOut
    settings: Mapping[str, str]
    """The whole configuration, by dotted key."""
    configuration_text: str
    examples: str = "examples"
    """What the task calls its examples."""

    @property
    def arms(self) -> dict[str, str]:
        """The kind of each arm, by its name."""
        return {result.name: result.kind for result in self.results}

    @property
    def seeds(self) -> list[int]:
        """The seeds that have results."""
        return sorted({result.seed for result in self.results})

    @property
    def num_parameters(self) -> list[int]:
        """Of its models; several numbers if arms differ in size."""
        sizes = {history.num_parameters for result in self.results for history in result.sites.values()} - {
            None
        }
        return sorted(size for size in sizes if size is not None)


def settings_of(table: Mapping[str, Any]) -> dict[str, str]:
    """The values of a nested table as text, by dotted key."""
    return {
        key: value if isinstance(value, str) else json.dumps(value) for key, value in flatten(table).items()
    }


def loss_unit_of_task(task: TaskConfig, *, has_pieces: bool = False) -> str:
    """The unit of held-out losses, or their name. `has_pieces`: text is in word pieces, whatever `task` says."""
    if not isinstance(task, LanguageModelConfig):
        return "as logged" if not task.is_built_in else SQUARED_ERROR if task.has_squared_error else LOG_LOSS
    return "nats/token" if has_pieces or task.vocabulary or task.tokenizer else "nats/byte"


def digest_of(*contents: bytes) -> str:
    """A digest of the contents of some files, to tell them apart."""
    digest = hashlib.sha256()
    for content in contents:
        digest.update(len(content).to_bytes(8, "big") + content)
    return digest.hexdigest()


def read_examples(paths: Sequence[Path]) -> tuple[str | None, str]:
    """A digest of the labels in the first prediction file of `paths` that exists, and what it says of the inputs; (None, "")
    if there is none, or if it is damaged."""
    from safetensors import SafetensorError, safe_open

    path = next((path for path in paths if path.exists()), None)
    if path is None:
        return None, ""
    try:
        with safe_open(path, framework="numpy") as file:
            inputs = (file.metadata() or {}).get("inputs_digest", "")
            return digest_of(file.get_tensor("labels_N").tobytes()), inputs
    except SafetensorError, OSError, ValueError:
        return None, ""
