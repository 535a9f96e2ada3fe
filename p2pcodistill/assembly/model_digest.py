"""A digest of the settings that decide a site's model, by which sites can tell whether theirs fit together.

It is computed without building the model, so it says less than the schema of a checkpoint: sites whose digests differ may
still have the same tensors, and the data can decide about some of them, such as the classes of images.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.core.gossip.messages import MODEL_DIGEST_BYTES

_SAMPLE_BYTES = 1 << 20


def digest_model(task: TaskConfig) -> bytes:
    """The digest of the model that `task`, whose paths are absolute, describes. Files count by their content."""
    unused = task.not_of_the_model | task.unused_keys
    # Without defaults, so that keys that only a newer release knows make no difference.
    given = task.model_dump(mode="json", exclude_defaults=True)
    settings = {key: value for key, value in given.items() if key not in unused}
    if task.exchanges_predictions:  # on these examples; the models may differ
        shared = given["shared"]
        settings = {"shared": [*map(_content_of, shared.get("data", [])), shared.get("max_examples")]}
        settings |= {"classes": given["classes"]} if "classes" in given else {}
    settings |= {"name": task.name}
    text = json.dumps({key: _content_of(value) for key, value in settings.items()}, sort_keys=True)
    return hashlib.sha256(text.encode()).digest()[:MODEL_DIGEST_BYTES]


def _content_of(value: Any) -> Any:
    """What stands for `value`: if it is the absolute path of a file or of a model's folder, a hash of what is in it."""
    if not (isinstance(value, str) and Path(value).is_absolute()):
        return value
    path = Path(value)
    if path.is_file():
        return hashlib.sha256(path.read_bytes()).hexdigest()
    files = sorted([*path.glob("config.json"), *path.glob("*.safetensors")]) or [*path.glob("tokenizer.json")]
    return [*map(_ends_of, files)] or path.name


def _ends_of(path: Path) -> str:
    """A hash of how a file begins and ends. To read all weights would delay each start of a node by minutes."""
    with path.open("rb") as file:
        head = file.read(_SAMPLE_BYTES)
        file.seek(max(0, path.stat().st_size - _SAMPLE_BYTES))
        return hashlib.sha256(head + file.read()).hexdigest()
