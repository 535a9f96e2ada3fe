"""What a site's file says of its own training code: which code that is, and which keys it never reads."""

from __future__ import annotations

import codecs
import hashlib
import sys
from collections.abc import Iterable
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig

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


def ignored_keys(config: NodeConfig) -> list[str]:
    """The keys that are set for this site, although its own code trains."""
    if not config.has_own_training:
        return []
    given = [
        f"{name}.{key}"
        for name in ("task", "training")
        for key in sorted(getattr(config, name).model_fields_set)
    ]
    return unread_by_scripts(given, is_private=config.privacy is not None)


def ignored_in_words(config: NodeConfig) -> str | None:
    """The warning of `ignored_keys`."""
    if not (keys := ignored_keys(config)):
        return None
    return (
        f"a script ignores {', '.join(keys)}, which only built-in tasks read: set such values in the script, or pass "
        "them as its arguments"
    )
