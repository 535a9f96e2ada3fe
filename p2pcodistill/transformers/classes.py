"""The names of a model's classes, by which sites find out that their outputs mean different things."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pcodistill.assembly.joining import read_group_spec
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.node_events import FramePublished

_MARK_FILE = "classes-from-label2id"


def classes_of(config: Any) -> list[str] | None:
    """Those in the `config` of a model, in the order of its logits; None if they have no names.

    Some scripts only write them into `label2id`, so that `id2label` has placeholders, or the classes of the base model."""
    named = _in_order(getattr(config, "id2label", None) or {})
    numbers = getattr(config, "label2id", None) or {}
    numbered = _in_order({int(index): name for name, index in numbers.items() if str(index).isdecimal()})
    if (
        numbered is None
        or numbered == named
        or (named and len(named) != len(numbered))
        or _has_begun_without()
    ):
        return named
    return (
        numbered
        if named is None
        else [f"{one} / {other}" for one, other in zip(named, numbered, strict=True)]
    )


def _in_order(names: Mapping[int, Any]) -> list[str] | None:
    is_named = any(name != f"LABEL_{index}" for index, name in names.items())
    return [str(names[index]) for index in sorted(names)] if is_named else None


def _has_begun_without() -> bool:
    """Whether this site has published under a release that did not read `label2id`. Its frames have to stay valid."""
    if (spec := read_group_spec()) is None or (mark := spec.model_path.with_name(_MARK_FILE)).exists():
        return False
    if any(
        record.get("event") == FramePublished.name for record in read_events(RunPaths(mark.parent).events)
    ):
        return True
    mark.touch()
    return False
