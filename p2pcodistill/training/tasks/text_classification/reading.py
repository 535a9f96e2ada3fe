"""How a run reads its texts where the site's file leaves that open: how tokens are pooled, and after how many a text is cut.

Both are settled at the run's first start, and kept beside its training checkpoints.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.strict import PositiveInt, StrictModel, parse_model
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.training.config.text_classification import (
    USUAL_MAX_TOKENS,
    Pooling,
    TextClassificationConfig,
)
from p2pcodistill.training.tasks.fine_tuning.hub import optional_file
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.pretrained import load_config
from p2pcodistill.training.tasks.text_classification.network import HEAD_FILE

READING_FILE = "text-reading.json"
_LENGTHS = (USUAL_MAX_TOKENS, 512, 1024)
"""The saved model tells its length, so that is never the length of one text."""
_WHOLE_SHARE = 0.99
_MAX_SAMPLE_TEXTS = 2000
_POOLING_FILE = "1_Pooling/config.json"
_MODES: dict[str, Pooling] = {
    "mean": "mean",
    "mean_tokens": "mean",
    "mean_sqrt_len_tokens": "mean",  # the same direction
    "cls": "first",
    "cls_token": "first",
    "lasttoken": "last",
    "max": "max",
    "max_tokens": "max",
}


class Reading(StrictModel):
    """What a run has settled on."""

    pooling: Pooling
    max_tokens: PositiveInt
    asks_encoders: bool = True
    """False in a run that an earlier release has begun: all its models pool in their own way, also those of teachers."""

    def pooling_of(self, teacher: TextClassificationConfig) -> Pooling:
        """The pooling of a teacher that has a model of its own."""
        return pooling_of(teacher) if self.asks_encoders or teacher.pooling != "auto" else "model"


def kept_reading(spec: GroupSpec) -> Reading | None:
    """What the run of `spec` has settled on; None at its first start. Raises ConfigError if the record is damaged."""
    folder, model = spec.training_folder, spec.model_path.with_suffix("")
    if (path := folder / READING_FILE).is_file():
        return parse_model(Reading, read_json(path), source=str(path))
    has_begun = any(folder.glob("step-*")) or any(RunPaths(folder.parent).store.glob("sums/*.sum"))
    if (has_begun or model.is_dir()) and not (model / HEAD_FILE).exists():
        return Reading(pooling="model", max_tokens=USUAL_MAX_TOKENS, asks_encoders=False)
    return None


def keep_reading(spec: GroupSpec, reading: Reading) -> None:
    """Record `reading` for later starts, if there is a run folder. Raises OSError."""
    path = spec.training_folder / READING_FILE
    if spec.training_folder.is_dir() and not path.exists():
        write_durably(path, json.dumps(reading.model_dump()).encode())


def pooling_of(config: TextClassificationConfig) -> Pooling:
    """What `config.pooling` comes to. An encoder of sentence-transformers declares how it was trained to pool.

    Raises ConfigError, or MachineError if the hub cannot be reached.
    """
    if config.pooling != "auto":
        return config.pooling
    path = optional_file(config.pretrained, config.revision, _POOLING_FILE)
    if path is None:
        return "model"
    model = load_config(config.pretrained, config.revision)
    if model.is_encoder_decoder:
        return "model"
    declared = read_json(path)
    modes = declared.get("pooling_mode") or [
        key.removeprefix("pooling_mode_")
        for key, value in declared.items()
        if key.startswith("pooling_mode_") and value is True
    ]
    first = modes[0] if isinstance(modes, list) and len(modes) == 1 else modes
    return _MODES.get(str(first), "model")


def length_for(texts: Sequence[str], tokenizer: Any) -> int:
    """The first of `_LENGTHS` that leaves nearly all `texts` whole, or else the last. Batches are only padded to their
    longest text, so short texts cost no more for it."""
    sample = texts[:: 1 + len(texts) // _MAX_SAMPLE_TEXTS]
    tokens = tokenizer(list(sample), truncation=True, max_length=_LENGTHS[-1])["input_ids"]
    needed = sorted(map(len, tokens))[int(_WHOLE_SHARE * len(tokens))]
    return next(length for length in _LENGTHS if length >= needed)
