"""Keeps a model's files from naming anything outside of their folder.

A model may be a stranger's, and transformers and PEFT take many settings for paths: with `"vocab": "notes.csv"`, a site's
records become the pieces of its tokenizer. So the settings are read here first. Whether a path exists here never decides, or
the model's author could ask about a site's files.

Nothing here imports those libraries.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.errors import ConfigError

CONFIG = "config.json"
ADAPTER_CONFIG = "adapter_config.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
_TEMPLATES = "additional_chat_templates"

Find = Callable[[str], Path | None]
"""Gives the file of a model that has this name; None if there is none."""

_PATH_KEY = re.compile(r"(.*_)?(file|filename|path|dir|folder|spm)|mecab_option")
_TABLE_KEY = re.compile(r"(.*_)?(vocab|merges|rules)|emoji")
"""Keys that hold either a table, or the path of one."""
_PATH = re.compile(r"(/|~/|\.\.?/)\S+|[\w./-]+\.[a-z]\w{0,11}")
"""What looks like a path, under a key that is not known to be one."""
_TEXT_KEY = re.compile(
    r".*_tokens?|added_tokens_decoder|chat_template|response_(schema|template)|_?name_or_path|auto_map(ping)?"
)
"""Keys under which there are only texts, or names that the libraries replace or do not follow."""
_STALE_KEY = re.compile(r"[a-z]\w*_(file|path|spm)")
"""Many tokenizers on the hub still tell under such keys where their files lay on their author's machine."""
_OWN_FILE = re.compile(r"\w[\w.+=@-]*(/\w[\w.+=@-]*)*")
_CLASSES = {
    # The library calls `from_pretrained` of whatever class is named. Others than these would read other files.
    "tokenizer_class": re.compile(r"(?!Rag)\w*(Tokenizer|Backend)(Fast)?"),
    "image_processor_type": re.compile(r"\w*(ImageProcessor|FeatureExtractor)(Fast|Pil)?"),
    "feature_extractor_type": re.compile(r"\w*(ImageProcessor|FeatureExtractor)(Fast|Pil)?"),
}
# These choose a backend. The library also accepts the name of a hub repository, whose code it would download and run.
_CODE_KEYS = ("attn_implementation", "experts_implementation")


def refuse_outside_paths(model: str, files: Iterable[str], find: Find) -> None:
    """Read the settings among a model's files, and those that they lead to.

    Args:
        model: The model's name or folder, for messages.
        files: The names of the files that the library is about to read.
        find: Gives a file of the model.

    Raises:
        ConfigError: One of them names a path outside of the model's folder, code, or a pickle; or it is corrupted.
    """
    pending = [(file, _CHECKS[file]) for file in files if file in _CHECKS]
    seen = set()
    while pending:
        if (entry := pending.pop()) in seen:
            continue
        seen.add(entry)
        file, check = entry
        if (path := find(file)) is not None and check is not None:
            source = f"{file} of {model}"
            pending += check(_read(path, source), source)


def stale_paths(model: str, find: Find) -> dict[str, None]:
    """Arguments for a tokenizer's `from_pretrained` that blank the paths in its settings, so that its own files are read."""
    path = find(TOKENIZER_CONFIG)
    settings = {} if path is None else _read(path, f"{TOKENIZER_CONFIG} of {model}")
    return {key: None for key, value in settings.items() if value is not None and _is_stale(key)}


def refuse_links(folder: Path, names: Iterable[str] | None = None) -> None:
    """Raise ConfigError if a file of the model in `folder`, or one of those with these `names`, is a link that leaves it.

    A snapshot in the hub's cache consists of links to the cache's blobs, which count as its own.
    """
    real = folder.resolve()
    homes = [real]
    if real.parent.name == "snapshots" and real.parents[1].name.startswith("models--"):
        homes += [real.parents[1] / "blobs", real.parents[2] / "blobs"]
    if names is None:
        try:
            paths = [path for path in real.iterdir() if not path.is_dir()]
        except OSError as error:
            raise ConfigError(f"cannot read {folder}: {error.strerror}") from None
        paths += [real / _TEMPLATES, *(real / _TEMPLATES).glob("*")]
    else:
        paths = [real / name for name in names]
    for path in paths:
        if not any(map(Path(os.path.realpath(path)).is_relative_to, homes)):
            raise ConfigError(
                f"{folder / path.relative_to(real)} is a link that leaves the model's folder: remove it, or if it is your "
                "own, put a copy of the file in its place"
            )


def refuse_foreign_parts(options: Mapping[str, Any], source: str) -> None:
    """Raise ConfigError if a model's configuration, at any depth, chooses code on the hub, another model or a file.

    Most of its keys are only stored, and many models have their authors' paths there. So only those count that are followed.
    """
    for key, value in _items_in(options):
        if key.lstrip("_").removesuffix("_internal") in _CODE_KEYS and "/" in str(value):
            raise ConfigError(f"{source} has {key!r}, which could download and run code: remove it")
        if key in ("architecture", "backbone") and isinstance(value, str) and re.search("[/:]", value):
            raise _outside(source, key)  # timm knows "local-dir:" and "hf-hub:"
        if key in ("model_args", "backbone_kwargs") and isinstance(value, dict):
            _refuse_paths(value, source)
        if key == "model_type" and value == "rag":  # its tokenizers have folders of their own
            raise ConfigError(
                f"{source} is a model for retrieval, which no task trains: choose another model"
            )


# Each check returns the files that its own names, with the check for each.
_Named = list[tuple[str, Any]]


def _check_config(settings: dict[str, Any], source: str) -> _Named:
    refuse_foreign_parts(settings, source)
    _require_classes(settings, source)
    named = _own_files(settings, "configuration_files", ".json", _check_config, source)
    is_index = str(settings.get("transformers_weights")).endswith(".safetensors.index.json")
    ending, check = (".json", _check_index) if is_index else (".safetensors", None)
    return named + _own_files(settings, "transformers_weights", ending, check, source)


def _check_index(settings: dict[str, Any], source: str) -> _Named:
    return _own_files(settings, "weight_map", ".safetensors", None, source)


def _check_tokenizer_config(settings: dict[str, Any], source: str) -> _Named:
    _check_arguments({key: value for key, value in settings.items() if not _is_stale(key)}, source)
    return _own_files(settings, "fast_tokenizer_files", ".json", _check_tokenizer, source)


def _check_arguments(settings: dict[str, Any], source: str) -> _Named:
    """Of a file whose keys become the arguments of a tokenizer or a processor."""
    _refuse_paths(settings, source)
    _require_classes(settings, source)
    if settings.get("init_inputs"):  # the first arguments are the vocabulary's files
        raise _outside(source, "init_inputs")
    templates = settings.get("chat_template")
    if isinstance(templates, list):
        templates = {str(each.get("name")): each for each in templates if isinstance(each, dict)}
    if isinstance(templates, dict) and any("/" in name for name in templates):
        raise _outside(source, "chat_template")  # each is saved in a file of its name
    return []


def _check_special_tokens(settings: dict[str, Any], source: str) -> _Named:
    """Any of its keys replaces the tokenizer's argument of that name, even one that the library has set."""
    if "name_or_path" in settings:
        raise _outside(source, "name_or_path")
    return _check_arguments(settings, source)


def _check_tokenizer(settings: dict[str, Any], source: str) -> _Named:
    for key in ("vocab", "merges"):
        if isinstance(model := settings.get("model"), dict) and isinstance(model.get(key), str):
            raise _outside(source, key)
    return []


def _check_adapters(settings: dict[str, Any], source: str) -> _Named:
    """Their base is never taken from here. Names of modules look like those of files."""
    _refuse_paths(
        {key: value for key, value in settings.items() if key != "base_model_name_or_path"},
        source,
        only_by_key=True,
    )
    for key in ("adapters", "megatron_config"):  # folders of further adapters; a module to import
        if settings.get(key):
            raise _outside(source, key)
    return []


_CHECKS: dict[str, Callable[[dict[str, Any], str], _Named] | None] = {
    CONFIG: _check_config,
    "model.safetensors.index.json": _check_index,
    TOKENIZER_CONFIG: _check_tokenizer_config,
    "special_tokens_map.json": _check_special_tokens,
    "tokenizer.json": _check_tokenizer,
    "preprocessor_config.json": _check_arguments,
    "processor_config.json": _check_arguments,
    ADAPTER_CONFIG: _check_adapters,
}


def _is_stale(key: str) -> bool:
    return _STALE_KEY.fullmatch(key) is not None and key not in (
        "name_or_path",
        "pretrained_model_name_or_path",
    )


def _refuse_paths(settings: Mapping[str, Any], source: str, *, only_by_key: bool = False) -> None:
    for key, value in _items_in(settings, closed=(_TEXT_KEY, _TABLE_KEY)):
        if value is None or value == "" or isinstance(value, bool) or _TEXT_KEY.fullmatch(key):
            continue
        if _TABLE_KEY.fullmatch(key):
            # A table with a text as its content is made a token, which prints as that text.
            is_token = isinstance(value, dict) and isinstance(value.get("content"), str)
            is_path = is_token or not isinstance(value, dict | list)
        else:  # a number would be opened as a file descriptor
            looks_like_one = not only_by_key and isinstance(value, str) and _PATH.fullmatch(value)
            is_path = bool(looks_like_one or _PATH_KEY.fullmatch(key))
        if is_path:
            raise _outside(source, key)


def _require_classes(settings: Mapping[str, Any], source: str) -> None:
    for key, value in _items_in(settings, closed=(_TABLE_KEY, re.compile("label2id"))):
        if key in _CLASSES and value is not None and not _CLASSES[key].fullmatch(str(value)):
            raise ConfigError(
                f"{source} has a {key!r} of another kind, which would read other files: choose another model"
            )


def _own_files(settings: Mapping[str, Any], key: str, ending: str, check: Any, source: str) -> _Named:
    """The files that `key` names. Raises ConfigError unless all are in the model's folder, and have this `ending`."""
    value = settings.get(key)
    if value is None:
        return []
    names = value if isinstance(value, list) else [value]
    if isinstance(value, dict) and key == "weight_map":
        names = [*value.values()]
    for name in names:
        if not isinstance(name, str) or not _OWN_FILE.fullmatch(name):
            raise _outside(source, key)
        if not name.endswith(ending):  # weights with any other ending would be unpickled
            raise ConfigError(f"{source} names a file in {key!r} that is no {ending}: choose another model")
    return [(name, check) for name in dict.fromkeys(names)]


def _outside(source: str, key: str) -> ConfigError:
    return ConfigError(
        f"{source} names a path in {key!r}, and a model may only use the files in its own folder: choose another model, or "
        "name a copy of it without that key"
    )


def _read(path: Path, source: str) -> dict[str, Any]:
    try:
        settings = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise ConfigError(f"cannot read {source}: {error.strerror}") from None
    except ValueError, RecursionError:
        settings = None
    if not isinstance(settings, dict):
        raise ConfigError(f"{source} is corrupted: copy all its files again, or choose another model")
    return settings


def _items_in(value: Any, closed: Sequence[re.Pattern[str]] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the keys of a table and of all tables nested in it, with their values; but none inside of `closed` keys."""
    values = [value]
    while values:
        value = values.pop()
        if isinstance(value, Mapping):
            yield from value.items()
            values += (
                inner for key, inner in value.items() if not any(each.fullmatch(key) for each in closed)
            )
        elif isinstance(value, list):
            values += value
