"""Pretrained models and their tokenizers, by a name on the Hugging Face hub or from a folder, and adapters for them.

No code of a model's author is run, weights are only read from safetensors, and no file outside of the model is read
(`confinement.py`). The libraries are optional and only imported when they are needed.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import re
import warnings
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pcodistill.errors import ConfigError, UserError
from p2pcodistill.training.data.hub import first_line
from p2pcodistill.training.tasks.confinement import CONFIG, stale_paths
from p2pcodistill.training.tasks.fine_tuning.hub import (
    WEIGHTS,
    MissingFileError,
    file_of,
    has_file,
    import_library,
    import_transformers,
    load_from_hub,
)
from p2pcodistill.training.tasks.language_model.hugging_face import is_causal
from p2pcodistill.training.tasks.model_card import model_card

_TOKENIZER_FILES = (
    *("tokenizer_config.json", "tokenizer.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", "vocab.txt", "vocab.json", "merges.txt", "tokenizer.model", "spiece.model"),
)
_PROBE = "Él  said: “It's 3.14 km²\n\tto ÅRHUS”, didn’t he? 東京 😀"
"""Tokenizers with the same pieces may still differ in how they treat case, accents, spaces and digits."""
_MODEL_CARD = "README.md"
_ADAPTERS = "adapter_model.safetensors"
_MARK = re.compile(r"(.*\.)?(tokenizer|classes)_[0-9a-f]{16}")


def load_tokenizer(name: str, revision: str, **options: Any) -> Any:
    """The tokenizer of the model `name`, with a token for padding. Raises ConfigError, or MachineError if the hub cannot be
    reached."""
    tokenizer = read_tokenizer(name, revision, **options)
    if tokenizer.pad_token_id is None:
        if tokenizer.eos_token_id is None:
            raise ConfigError(
                f"the tokenizer of {name} has neither a padding token nor one for the end: choose another model"
            )
        tokenizer.pad_token = tokenizer.eos_token
    return tokenizer


def read_tokenizer(name: str, revision: str, *, needed: str = CONFIG, **options: Any) -> Any:
    """The tokenizer `name` as it was saved. On the hub, it must have the file `needed`. Raises like `load_tokenizer`."""
    auto = import_transformers().AutoTokenizer

    def load(commit: str | None) -> Any:
        blanked = stale_paths(name, functools.partial(file_of, name, commit))
        tokenizer = auto.from_pretrained(name, revision=commit, trust_remote_code=False, **blanked, **options)
        # The library makes an empty one without files.
        if len(tokenizer) <= len(tokenizer.all_special_tokens):
            raise MissingFileError(f"{name} has no tokenizer: copy all its files, or choose another model")
        return tokenizer

    return load_from_hub("tokenizer", name, revision, _TOKENIZER_FILES, load, needed=needed)


def tokenizer_digest(tokenizer: Any) -> str:
    """Identifies what the tokens of a model mean, whatever releases of the libraries the sites have."""
    described = [sorted(tokenizer.get_vocab().items()), tokenizer(_PROBE)["input_ids"]]
    return hashlib.sha256(json.dumps(described).encode()).hexdigest()


_PADDED_POSITIONS = ("roberta", "camembert", "mpnet", "data2vec-text")
"""Kinds of models whose positions begin after that of the padding token."""


def load_config(name: str, revision: str) -> Any:
    """The configuration of the model `name`. Raises ConfigError, or MachineError if the hub cannot be reached."""
    transformers = import_transformers()

    def load(commit: str | None) -> Any:
        described, _ = transformers.PreTrainedConfig.get_config_dict(name, revision=commit)
        if not described.get("model_type"):
            raise ConfigError(
                f"{name} does not say what model it is: name a whole model, not adapters or a part"
            )
        return transformers.AutoConfig.from_pretrained(name, revision=commit, trust_remote_code=False)

    return load_from_hub("model", name, revision, (), load)


def max_tokens_of(name: str, revision: str, tokenizer: Any) -> int:
    """The longest text that the model `name` can read, in tokens."""
    config = load_config(name, revision)
    num_positions = getattr(config, "max_position_embeddings", None) or math.inf
    if any(kind in config.model_type for kind in _PADDED_POSITIONS):
        num_positions -= config.pad_token_id + 1
    return int(min(tokenizer.model_max_length, num_positions))


def load_network(name: str, revision: str, kind: str, **options: Any) -> tuple[Any, tuple[str, ...]]:
    """Load the model `name` as `kind`, such as `AutoModelForCausalLM`, in float32. Its `base_commit` says where it is from.

    Also returns the paths of modules that the pretrained model lacks: torch's random state has initialised them. Raises
    ConfigError, or MachineError if the hub cannot be reached.
    """
    load_config(name, revision)

    def load(commit: str | None) -> Any:
        if not any(has_file(name, commit, file) for file in WEIGHTS):
            raise MissingFileError(
                f"{name} has no weights as safetensors, and others can run code: choose another model or a task.revision "
                "that has them, or if you trust it, load it, write it with save_pretrained, and name that folder"
            )
        # The library would load whatever the adapters name as their base, which may be any folder of this machine.
        if commit and import_transformers().utils.find_adapter_config_file(name, revision=commit):
            raise ConfigError(
                f"{name} has adapters (adapter_config.json), which load another model in its place: choose a whole model, "
                "or if you trust it, download it, and name that folder"
            )
        if has_file(name, commit, "adapter_config.json") and not has_file(name, commit, _ADAPTERS):
            raise ConfigError(
                f"{name} has adapters that are not safetensors, and others can run code: remove them"
            )
        # With a commit instead of a branch, the library never asks a service of the hub to convert weights.
        network, report = getattr(import_transformers(), kind).from_pretrained(
            name,
            revision=commit,
            dtype=torch.float32,
            use_safetensors=True,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
            trust_remote_code=False,
            use_kernels=False,  # code from the hub, too, which transformers 5.25 to 5.27 fetch by default
            **options,
        )
        network.base_commit = commit
        return network, report

    network, report = load_from_hub("weights", name, revision, WEIGHTS, load)
    missing = [*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])]
    return network, tuple(sorted({key.rpartition(".")[0] for key in missing}))


def load_classifier(
    name: str, revision: str, kind: str, classes: Sequence[str], **options: Any
) -> tuple[Any, tuple[str, ...]]:
    """Like `load_network`, with a head for these `classes`. That counts as new even if the pretrained one has its size."""
    labels = {
        "id2label": dict(enumerate(classes)),
        "label2id": {label: index for index, label in enumerate(classes)},
    }
    network, new = load_network(name, revision, kind, **labels, **options)
    heads = [
        path
        for path, part in network.named_children()
        if part is not network.base_model and any(True for _ in part.parameters())
    ]
    return network, (*heads, *(path for path in new if path.partition(".")[0] not in heads))


def load_causal_network(name: str, revision: str, adapter_rank: int) -> Any:
    """The language model `name`, with adapters unless their rank is 0. Raises like `load_network`."""
    network, new = load_network(name, revision, "AutoModelForCausalLM")
    if new or not is_causal(network):
        raise ConfigError(
            f"{name} is no causal language model: choose one that continues text, such as distilbert/distilgpt2"
        )
    return add_adapters(network, adapter_rank, (), "CAUSAL_LM") if adapter_rank else network


def add_adapters(
    network: Any, rank: int, new: Sequence[str], task_type: str | None, layers: str | list[str] = "all-linear"
) -> Any:
    """Freeze `network` except for its `new` modules, and add adapters of this rank (LoRA) to its `layers`.

    Raises ConfigError if the model has none, or if the library is missing.
    """
    peft = import_library("peft")
    settings = peft.LoraConfig(
        r=rank,
        lora_alpha=2 * rank,
        lora_dropout=0.05,
        target_modules=layers,
        modules_to_save=list(new) or None,
        task_type=task_type,
    )
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # it sets what suits GPT-2's layers by itself
        try:
            return peft.get_peft_model(network, settings, revision=getattr(network, "base_commit", None))
        except ValueError as error:
            raise ConfigError(
                f"this model cannot have adapters ({first_line(error)}): set task.adapter_rank = 0 to train all its weights"
            ) from None


def mark(model: nn.Module, kind: str, digest: str) -> None:
    """Put a digest in the name of a buffer, which is part of the model's schema. So sites with another one are refused.

    The buffer is beside a trained weight, because what is frozen does not travel.
    """
    trained = (
        part for part in model.modules() if any(p.requires_grad for p in part.parameters(recurse=False))
    )
    add_mark(next(trained), kind, digest)


def add_mark(part: nn.Module, kind: str, digest: str) -> None:
    """Like `mark`, with the buffer in this very module."""
    part.register_buffer(
        f"{kind}_{digest[:16]}", torch.tensor(list(bytes.fromhex(digest)), dtype=torch.uint8)
    )


def mark_classes(model: nn.Module, classes: Collection[str]) -> None:
    """Like `mark`, so that sites with other classes, or with another order of them, are refused."""
    mark(model, "classes", hashlib.sha256(json.dumps(classes).encode()).hexdigest())


def save_network(network: Any, tokenizer: Any, folder: Path, task: str, *, is_new: bool = False) -> None:
    """Write a model that `from_pretrained` loads: with its tokenizer or image processor, as PEFT's adapters if it has any.

    The digests that `mark` has added are left out. `task` names the task. A model that `is_new` was trained from scratch.
    """
    state = {name: tensor for name, tensor in network.state_dict().items() if not _MARK.fullmatch(name)}
    has_adapters = hasattr(network, "peft_config")
    base = network.get_base_model() if has_adapters else network
    if has_adapters:
        # It would ask the hub whether the vocabulary has grown.
        network.save_pretrained(folder, state_dict=state, save_embedding_layers=False)
        base.config.save_pretrained(folder)
    else:
        network.save_pretrained(folder, state_dict=state)
    tokenizer.save_pretrained(folder)
    commit = getattr(base, "base_commit", None)
    card = model_card(
        task, commit and base.name_or_path, commit, folder, has_adapters=has_adapters, is_new=is_new
    )
    (folder / _MODEL_CARD).write_text(card, encoding="utf-8")


def load_saved_network(folder: Path, kind: str, name: str, revision: str) -> Any:
    """The model that `save_network` has written, in eval mode. Adapters are merged into the pretrained model `name`, at the
    commit that they record, or else at `revision`. Raises ConfigError, or MachineError if the hub cannot be reached."""
    if not (folder / "adapter_config.json").is_file():
        return load_network(str(folder), revision, kind)[0].eval()
    if not (folder / _ADAPTERS).is_file():  # PEFT would look for a pickle, and on the hub
        raise ConfigError(f"{folder} lacks adapter_model.safetensors: copy all its files")
    peft, saved = import_library("peft"), load_config(str(folder), revision)
    head = {
        key: getattr(saved, key, None) for key in ("id2label", "label2id", "problem_type", "pad_token_id")
    }
    try:
        settings = peft.PeftConfig.from_pretrained(str(folder))
        network, _ = load_network(
            name, settings.revision or revision, kind, **{k: v for k, v in head.items() if v is not None}
        )
        return (
            peft.PeftModel.from_pretrained(network, str(folder), torch_device="cpu").merge_and_unload().eval()
        )
    except UserError:
        raise
    except Exception as error:  # the libraries pass on errors of everything that they use
        raise ConfigError(
            f"the adapters in {folder} are corrupted or do not fit {name} ({first_line(error)}): copy all their files "
            "again, or correct task.pretrained"
        ) from None


def describe_base(name: str, revision: str) -> str:
    """The model `name` and its licence, as far as its card declares one."""
    import_transformers()
    import huggingface_hub

    try:
        card = Path(name, _MODEL_CARD)
        if not Path(name).is_dir():
            card = Path(huggingface_hub.hf_hub_download(name, _MODEL_CARD, revision=revision))
        licence = huggingface_hub.ModelCard.load(card).data.get("license")
    except Exception:  # no card, no network, or a card that cannot be read: none of this matters to training
        licence = None
    return f"pretrained model: {name}, licence: {licence or 'not declared in its card'}"
