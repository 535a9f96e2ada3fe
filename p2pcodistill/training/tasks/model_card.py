"""What the folder of a trained model tells about itself: its base, and the lines that load it.

The card is made to be passed on, so it names no path of the site.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from p2pcodistill.core.runfolder import OWN_MODEL_FILE


@dataclass(frozen=True, slots=True)
class _Usage:
    """How a kind of model is used: its pipeline, PEFT's class for it, and the code of a call."""

    pipeline: str
    peft_class: str
    verb: str
    call: str
    has_classes: bool = True


_USAGES = {
    "text-classification": _Usage(
        "text-classification", "AutoPeftModelForSequenceClassification", "classify", '"A text."'
    ),
    "token-classification": _Usage(
        "token-classification",
        "AutoPeftModelForTokenClassification",
        "find",
        '"A text.", aggregation_strategy="first"',
    ),
    "images": _Usage("image-classification", "AutoPeftModel", "classify", '"picture.png"'),
    "language-model": _Usage(
        "text-generation", "AutoPeftModelForCausalLM", "write", '"Once upon a time", max_new_tokens=20', False
    ),
    "chat": _Usage(
        "text-generation",
        "AutoPeftModelForCausalLM",
        "answer",
        '[{"role": "user", "content": "A question."}], max_new_tokens=20',
        False,
    ),
}


def name_in_card(folder: Path) -> str:
    """What a card calls the `folder` that is being written: beside an own model, `model` would be the global one."""
    own = Path(OWN_MODEL_FILE).stem
    return own if folder.stem == own else "model"


def model_card(
    task: str, base: str | None, commit: str | None, folder: Path, *, has_adapters: bool, is_new: bool = False
) -> str:
    """The text of the `README.md` in the `folder` of a model of the task named `task`. `base` is the name of the
    pretrained model on the hub; None if it came from a folder, or if the model `is_new`."""
    usage = _USAGES[task]
    library = "peft" if has_adapters else "transformers"
    code = [*_loading(usage, name_in_card(folder), has_adapters), f"print({usage.verb}({usage.call}))"]
    return _card(library, usage.pipeline, base, commit, code, has_adapters, is_new=is_new)


def own_loader_card(
    base: str | None, commit: str | None, folder: Path, *, column: str, has_adapters: bool
) -> str:
    """The same for a classifier of texts that transformers cannot load."""
    code = [
        "import pandas",
        "import p2pcodistill",
        "",
        f'model = p2pcodistill.load_model("{name_in_card(folder)}")  # the path of this folder',
        f"print(model.predict(pandas.DataFrame({ {column: ['A text.']} })))",
    ]
    return _card("p2pcodistill", "text-classification", base, commit, code, has_adapters)


def pooling_note(pooling: str, encoder_folder: str, head_file: str, *, has_adapters: bool) -> str:
    """The end of the card of a classifier whose head reads what `pooling` says in words."""
    loader = "`peft.AutoPeftModelForFeatureExtraction`" if has_adapters else "`transformers.AutoModel`"
    return (
        f"\nThe bare encoder is in the subfolder `{encoder_folder}`, which {loader} loads. To classify with it, take "
        f"{pooling} of its `last_hidden_state` without padding, subtract from that vector the mean of its entries, scale it "
        f"to the length 1, and apply `weight` and `bias` of `{head_file}`. The classes are `id2label` of `config.json`.\n"
    )


def _card(
    library: str,
    pipeline: str,
    base: str | None,
    commit: str | None,
    code: list[str],
    has_adapters: bool,
    *,
    is_new: bool = False,
) -> str:
    facts = {"library_name": library, "pipeline_tag": pipeline}
    title, origin = "A fine-tuned model", "a model in a local folder"
    if is_new:
        title, origin = "A pre-trained model", "random weights"
    if base is not None:
        facts["base_model"] = base
        origin = f"`{base}`" + (f", commit `{commit}`" if commit else "")
    elif has_adapters:
        origin += ", which `base_model_name_or_path` in `adapter_config.json` has to name"
    header = "\n".join(f"{key}: {json.dumps(value)}" for key, value in facts.items())
    lines = "\n".join(code)
    return (
        f"---\n{header}\n---\n\n# {title}\n\nTrained by p2pcodistill, from {origin}. "
        f"To use it:\n\n```python\n{lines}\n```\n"
    )


def _loading(usage: _Usage, name: str, has_adapters: bool) -> list[str]:
    """The lines that make the pipeline."""
    folder = f'folder = "{name}"  # the path of this folder'
    if not has_adapters:
        return [
            "from transformers import pipeline",
            "",
            folder,
            f'{usage.verb} = pipeline("{usage.pipeline}", folder)',
        ]
    is_visual = usage.pipeline == "image-classification"
    keyword, reader = (
        ("image_processor", "AutoImageProcessor") if is_visual else ("tokenizer", "AutoTokenizer")
    )
    imported, head, options = reader, [], ""
    if usage.has_classes:
        imported, options = f"AutoConfig, {reader}", ", **head"
        head = [
            "config = AutoConfig.from_pretrained(folder)",
            "head = dict(id2label=config.id2label, problem_type=config.problem_type, ignore_mismatched_sizes=True)",
            "# The library first reports the classifier's weights as missing: they come with the adapters.",
        ]
    return [
        f"from peft import {usage.peft_class}",
        f"from transformers import {imported}, pipeline",
        "",
        folder,
        *head,
        f"model = {usage.peft_class}.from_pretrained(folder{options}).merge_and_unload()",
        f'{usage.verb} = pipeline("{usage.pipeline}", model, {keyword}={reader}.from_pretrained(folder))',
    ]
