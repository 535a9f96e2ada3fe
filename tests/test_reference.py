"""Every function, class and method on the page `docs/reference/python.md` lists its arguments and its result."""

from __future__ import annotations

import dataclasses
import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

PAGE = Path(__file__).parents[1] / "docs/reference/python.md"


def shown() -> Iterator[Callable[..., Any]]:
    """The functions of the page's entries, without those that an entry's options leave out."""
    for path, options in re.findall(r"^::: (\S+)\n((?: .*\n)*)", PAGE.read_text(), re.MULTILINE):
        hidden = re.findall(r'"!(.*?)"', options) or ["^_"]
        entry = pkgutil.resolve_name(path)
        for each in [getattr(entry, name) for name in entry.__all__] if inspect.ismodule(entry) else [entry]:
            if inspect.isfunction(each):
                yield each
            elif inspect.isclass(each) and "members: false" not in options:
                if _takes_arguments(each) and "merge_init_into_class: false" not in options:
                    yield each
                for name in vars(each):
                    is_hidden = any(re.search(pattern, name) for pattern in hidden)
                    if not is_hidden and inspect.isroutine(method := getattr(each, name, None)):
                        yield method


def _takes_arguments(class_: type) -> bool:
    """Whether users call a constructor of its own. Fields are documented one by one instead."""
    return "__init__" in vars(class_) and not (
        dataclasses.is_dataclass(class_) or Protocol in class_.__bases__
    )


def lacking(function: Callable[..., Any]) -> list[str]:
    signature, text = inspect.signature(function), inspect.getdoc(function) or ""
    entries = re.findall(r"^    ([\w*, ]+):", text.partition("\nArgs:\n")[2], re.MULTILINE)
    listed = {"self", *re.findall(r"\w+", " ".join(entries))}
    found = [name for name in signature.parameters if name not in listed]
    has_result = signature.return_annotation not in (None, "None")
    return found + ["Returns"] * (has_result and not re.search(r"^(Returns|Yields):$", text, re.MULTILINE))


def test_each_function_lists_its_arguments_and_its_result() -> None:
    found = {function.__qualname__: lacking(function) for function in shown()}
    assert found.keys() >= {"join", "Codistiller.loss", "Comparison.load", "Ranks.add_up", "OwnModel"}
    assert {name: what for name, what in found.items() if what} == {}
