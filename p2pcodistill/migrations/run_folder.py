"""The small documents of a run folder, and of the folder of a model."""

from collections.abc import Mapping
from typing import Any

MOVED_FOLDERS = {"baseline/training": "training/baseline"}
"""Where 0.1.0 kept the checkpoints of the baseline in a run folder, and where they belong."""


def upgraded_description(stored: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """`config.json` by dotted keys. Up to 0.2.0, it has the default of `task.max_tokens`, which files `now` leave open."""
    is_default = stored.get("task.max_tokens") == 256 and now.get("task.max_tokens") is None
    return {**stored, "task.max_tokens": None} if is_default else {**stored}


def upgraded_site_record(stored: Mapping[str, Any]) -> dict[str, Any]:
    """A store's `site.json`. The first 0.1.0 saved no keys, and releases up to 0.6.0 no end of the run."""
    return {"public_identities": {}, "former_public_identities": {}, "finished_with": None, **stored}


def upgraded_model_task(stored: Any) -> Any:
    """The keys of a model's task. Up to 0.2.0, classifiers of texts named no pooling, and had no other."""
    is_classifier = isinstance(stored, dict) and stored.get("name") == "text-classification"
    return (
        stored | {"pooling": "model"} if is_classifier and stored.get("pooling", "auto") == "auto" else stored
    )


def name_of_earlier_fit(coefficients_csv: bytes) -> str:
    """What the results of a regression from before 0.5.0 are set aside as. 0.4.0 has added the column `change`."""
    return "release-0.4.0" if b"change" in coefficients_csv.partition(b"\n")[0] else "earlier-release"
