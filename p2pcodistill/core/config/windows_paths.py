r"""Finds paths that were written with Windows' backslashes. TOML reads some of these as escapes, as in "data\train.csv"."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from pydantic import BaseModel

ADVICE = r"write paths with forward slashes, and C:\ as /mnt/c/"
_ESCAPES = str.maketrans({"\b": r"\b", "\t": r"\t", "\n": r"\n", "\f": r"\f", "\r": r"\r", "\x1b": r"\e"})
_UP_TO_ODD_NAME = re.compile(r".*[\\\b\t\n\f\r\x1b][^/]*", re.DOTALL)
_FILE_NAME = re.compile(r"(?:--?[\w-]+=)?(?:[A-Za-z]:)?[\w./\b\t\n\f\r\x1b-]+\.[a-z]\w+")
"""Any text, such as an argument of a script, is taken for a path if it has this form."""
_NAME_OR_PATH = frozenset(("pretrained", "tokenizer", "topology"))


def windows_paths(
    value: object, folder: Path, keys: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], str]]:
    """The keys of such paths within `value`, each with the path as it was typed. Paths start from `folder`, and a file that
    does have such a name is left alone."""
    if isinstance(value, BaseModel):
        value = {key: each for key, each in value if key in value.model_fields_set}
    if isinstance(value, Mapping | list | tuple):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from windows_paths(each, folder, (*keys, str(key)))
    elif isinstance(value, Path) or (
        isinstance(value, str) and (keys[-1] in _NAME_OR_PATH or _FILE_NAME.fullmatch(value))
    ):
        odd = _UP_TO_ODD_NAME.match(str(value))
        if odd and not os.path.lexists(folder / odd[0]):
            yield keys, str(value).translate(_ESCAPES)
