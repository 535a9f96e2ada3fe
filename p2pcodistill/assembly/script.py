"""What a site's file says of its own training code: which code that is, and which keys it never reads."""

from __future__ import annotations

import codecs
import hashlib
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import StrictModel

_SEEDS = ("training.seed", "training.order_seed")
"""A script gets them as `site().seed`."""
_OF_PRIVACY = ("training.num_steps", "training.batch_size", "training.gradient_accumulation_steps")
"""They decide the noise, and the batches that a private script is given."""


def digest_script(script: Path | None, module: str | None) -> str | None:
    """The first digits of the SHA-256 of the file that the node launches, whatever line ends an editor has given it; None
    if there is no such file. What that file imports is not covered."""
    paths = [script] if script else []
    if module is not None:  # importing its package would import PyTorch
        stems = [Path(folder, *module.split(".")) for folder in ("", *sys.path)]
        paths = [path for stem in stems for path in (stem / "__main__.py", stem.with_suffix(".py"))]
    for path in paths:
        try:
            code = path.read_bytes()
        except OSError:
            continue
        return hashlib.sha256(code.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")).hexdigest()[:12]
    return None


def unread_by_scripts(keys: Iterable[str], *, is_private: bool) -> list[str]:
    """Those of these dotted `keys` that only the built-in tasks read."""
    read = (*_SEEDS, *(_OF_PRIVACY if is_private else ()))
    return [key for key in keys if key.startswith(("task.", "training.")) and key not in read]


def keys_set_in(task: StrictModel, training: StrictModel) -> list[str]:
    """The dotted keys that a file or a flag has given in these tables."""
    tables = {"task": task, "training": training}
    return [f"{name}.{key}" for name, table in tables.items() for key in sorted(table.model_fields_set)]


def ignored_keys(config: NodeConfig) -> list[str]:
    """The keys that are set for this site, although its own code trains."""
    given = keys_set_in(config.task, config.training) if config.has_own_training else []
    return unread_by_scripts(given, is_private=config.privacy is not None)


def ignored_in_words(keys: Sequence[str]) -> str | None:
    """The warning of such `keys`; None if there are none."""
    if not keys:
        return None
    return (
        f"a script ignores {', '.join(keys)}, which only built-in tasks read: set such values in the script, or pass "
        "them as its arguments"
    )
