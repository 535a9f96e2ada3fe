"""In words: how the names, shapes and dtypes of a model's tensors differ from those at `join`, and what to do about it."""

from __future__ import annotations

from p2pcodistill.core.checkpoint.snapshot import Schema, Snapshot
from p2pcodistill.core.words import some_of


def describe_change(before: Schema, model: Snapshot) -> str:
    """One sentence on a `model` that no longer has the schema from `before`."""
    old, schema = before.tensors, model.schema
    new, both = schema.tensors, schema.tensors.keys() & old.keys()
    resized = {name for name in both if old[name][1] != new[name][1]}
    kinds = {
        "gone": old.keys() - new.keys(),
        "new": new.keys() - old.keys(),
        "another shape": resized,
        "another dtype": {name for name in both if old[name][0] != new[name][0]},
        "tied otherwise": {name for name, _ in before.aliases.items() ^ schema.aliases.items()},
    }
    changed = set[str]().union(*kinds.values())
    advice = "make such changes before join, or after finish()"
    if changed and changed <= model.buffers and not kinds["another dtype"]:
        advice = (
            "if buffers get their shape from the first batch, as in quantisation-aware training, run one batch before "
            "join; if they keep changing it, register them with persistent=False"
        )
    listed = "; ".join(f"{kind}: {some_of(names)}" for kind, names in kinds.items() if names)
    return (
        f"the model's tensors have changed since p2pcodistill.join ({listed or 'their settings'}): {advice}"
    )
