"""The sizes of a model's tensors, from its `config.json`. The model is built without memory, and no foreign code runs."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.core.files.encoding import decode
from p2pcodistill.core.words import printable
from p2pcodistill.errors import ConfigError, install_command

MAX_FILE_BYTES = 4 << 20
MAX_REPEATS = 65_536
"""Of layers, experts or labels: a configuration has a list with an entry for each."""
_REPEATED = ("layer", "depth", "expert", "block", "num_labels")
_NOT_REPEATS = ("size", "dim", "width", "length", "per_")
_OTHERWISE = "give --parameters instead"


def read_tensor_sizes(path: Path) -> dict[str, int]:
    """The number of weights of each parameter, given the file or its folder. Tied ones count once. Raises ConfigError."""
    path = path / "config.json" if path.is_dir() else path
    values = _read_values(path)
    try:
        import torch
        import transformers
    except ImportError:
        raise ConfigError(
            f"--model needs the library transformers: {install_command('transformers')}, or {_OTHERWISE}"
        ) from None
    from p2pcodistill.core.checkpoint.codec.frames import MAX_TENSORS

    model_type = values.pop("model_type", None)
    if not isinstance(model_type, str) or model_type not in transformers.CONFIG_MAPPING:
        named = printable(repr(model_type), max_characters=60)
        raise ConfigError(
            f"{path} has the model_type {named}, which transformers does not know: {_OTHERWISE}"
        )
    num_tensors = 0

    def count(*_: object) -> None:
        nonlocal num_tensors
        if (num_tensors := num_tensors + 1) > MAX_TENSORS:
            raise ValueError(f"it has more than {MAX_TENSORS} tensors, which no frame holds")

    try:
        with (
            warnings.catch_warnings(action="ignore"),
            torch.nn.modules.module.register_module_parameter_registration_hook(count),
            torch.device("meta"),
        ):
            model = _build(transformers, model_type, values)
    except Exception as error:  # whatever the file's values make of a constructor
        reason = printable(" ".join(str(error).split()), max_characters=200)
        raise ConfigError(
            f"{path} describes no model that can be built ({type(error).__name__}: {reason}): correct it, or {_OTHERWISE}"
        ) from None
    return {name: parameter.numel() for name, parameter in model.named_parameters()}


def _read_values(path: Path) -> dict[str, Any]:
    if not path.is_file():
        raise ConfigError(f"--model: there is no file {path}: give the config.json of a model, or its folder")
    if path.stat().st_size > MAX_FILE_BYTES:
        raise ConfigError(f"{path} has more than {MAX_FILE_BYTES:,} bytes: give the model's config.json")
    try:
        values = json.loads(decode(path.read_bytes(), path, error=ConfigError))
        too_many = next(_excessive_keys(values), None)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not JSON ({error}): give the model's config.json") from None
    if not isinstance(values, dict) or "model_type" not in values:
        raise ConfigError(
            f"{path} has no model_type: give the config.json of a model of transformers, or {_OTHERWISE}"
        )
    if too_many is not None:
        raise ConfigError(f"{path}: {printable(too_many)} is over {MAX_REPEATS}: correct it, or {_OTHERWISE}")
    return values


def _excessive_keys(value: Any, key: str = "") -> Iterator[str]:
    if isinstance(value, dict | list):
        for inner_key, inner in value.items() if isinstance(value, dict) else ((key, each) for each in value):
            yield from _excessive_keys(inner, inner_key)
    elif isinstance(value, int) and value > MAX_REPEATS and _counts_repeats(key):
        yield key


def _counts_repeats(key: str) -> bool:
    return any(word in key for word in _REPEATED) and not any(word in key for word in _NOT_REPEATS)


def _build(transformers: Any, model_type: str, values: dict[str, Any]) -> Any:
    """As the class that the file names; or else as a language model, or without a head."""
    # These would load kernels or code from elsewhere, and change no size.
    kept = {key: value for key, value in values.items() if not key.endswith(("_implementation", "auto_map"))}
    config = transformers.CONFIG_MAPPING[model_type](**kept)
    kind: Any = getattr(transformers, (config.architectures or [""])[0], None)
    if transformers.PreTrainedModel in getattr(kind, "__mro__", ()):
        return kind._from_config(config, attn_implementation="eager")
    is_causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    auto = transformers.AutoModelForCausalLM if is_causal else transformers.AutoModel
    return auto.from_config(config, attn_implementation="eager", trust_remote_code=False)
