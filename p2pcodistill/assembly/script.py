"""What a site's file says of its own training code: which keys it never reads."""

from __future__ import annotations

from collections.abc import Iterable

from p2pcodistill.assembly.config import NodeConfig

_SEEDS = ("training.seed", "training.order_seed")
"""A script gets them as `site().seed`."""
_OF_PRIVACY = ("training.num_steps", "training.batch_size", "training.gradient_accumulation_steps")
"""They decide the noise, and the batches that a private script is given."""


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
