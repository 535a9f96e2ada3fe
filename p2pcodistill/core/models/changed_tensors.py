"""Error messages that describe how the names, shapes and dtypes of a model's tensors have changed since `join`, and what
to do."""

from __future__ import annotations

import contextlib

from p2pcodistill.core.checkpoint.snapshot import Schema, Snapshot
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.trial_runs import is_transient_error
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError

TENSOR_ERRORS = (RuntimeError, ValueError, LookupError)
"""What PyTorch and the library raise about tensors that are missing, or do not fit."""


class TensorChangeExplainer:
    """A context manager that explains the errors which the library hits once the tensors of `part` have changed. As long
    as it hits none, such a site keeps training, and only stops publishing."""

    def __init__(self, part: ModelPart | None) -> None:
        self._joined = None if part is None else (part, part.schema())

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Raise ConfigError if such a change explains the `error`, so that the node restarts nothing."""
        if self._joined is None or not isinstance(error, TENSOR_ERRORS) or is_transient_error(error):
            return
        part, before = self._joined
        with contextlib.suppress(*TENSOR_ERRORS), in_training_mode(part.module):
            if (state := part.read()).schema != before:
                raise ConfigError(describe_change(before, state)) from error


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
