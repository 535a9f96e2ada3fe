"""The small documents of a run folder, and of the folder of a model."""

from collections.abc import Mapping
from typing import Any

MOVED_FOLDERS = {"baseline/training": "training/baseline"}
"""Where 0.1.0 kept the checkpoints of the baseline in a run folder, and where they belong."""


def upgraded_description(stored: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """`config.json` by dotted keys. Up to 0.2.0, it has the default of `task.max_tokens`, which files `now` leave open.
    Up to 0.12.0, it has `frames.format_version`."""
    kept = {key: value for key, value in stored.items() if key != "frames.format_version"}
    is_default = stored.get("task.max_tokens") == 256 and now.get("task.max_tokens") is None
    return kept | {"task.max_tokens": None} if is_default else kept


def upgraded_site_record(stored: Mapping[str, Any]) -> dict[str, Any]:
    """A store's `site.json`. The first 0.1.0 saved no keys, and releases up to 0.6.0 no end of the run."""
    return {"public_identities": {}, "former_public_identities": {}, "finished_with": None, **stored}


def upgraded_model_task(stored: Any) -> Any:
    """The keys of a model's task. Up to 0.2.0, classifiers of texts named no pooling, and had no other."""
    is_classifier = isinstance(stored, dict) and stored.get("name") == "text-classification"
    return (
        stored | {"pooling": "model"} if is_classifier and stored.get("pooling", "auto") == "auto" else stored
    )


def without_site_paths(stored: Any) -> Any:
    """The keys in a model's `p2pcodistill.json`. In 0.1.0, a language model kept the site's paths in `unlabelled`."""
    return {key: stored[key] for key in stored if key != "unlabelled"} if isinstance(stored, dict) else stored


def task_of_classifier(
    config: Mapping[str, Any], adapters: Mapping[str, Any] | None, folder: str
) -> dict[str, Any] | None:
    """The keys for a classifier of texts that 0.1.0 with protocol 7 has saved without them, from the `config.json` and any
    `adapter_config.json` in its `folder`. None for another model."""
    if adapters is None:
        is_classifier = "ForSequenceClassification" in str(config.get("architectures"))
    else:
        is_classifier = adapters.get("task_type") == "SEQ_CLS"
    if not is_classifier or not isinstance(labels := config.get("id2label"), dict):
        return None
    return {
        "name": "text-classification",
        "pretrained": folder if adapters is None else adapters.get("base_model_name_or_path", ""),
        "classes": [labels.get(str(index)) for index in range(len(labels))],
        "multi_label": config.get("problem_type") == "multi_label_classification",
    }


def name_of_earlier_fit(coefficients_csv: bytes) -> str:
    """What the results of a regression from before 0.5.0 are set aside as. 0.4.0 has added the column `change`."""
    return "release-0.4.0" if b"change" in coefficients_csv.partition(b"\n")[0] else "earlier-release"
