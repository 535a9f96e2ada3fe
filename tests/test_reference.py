"""Every function, class and method on the page `docs/reference/python.md` lists its arguments, result and errors."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import pkgutil
import re
import textwrap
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
    assert found.keys() >= {
        "join",
        "CoreCodistiller.loss",
        "Codistiller.sum",
        "Comparison.load",
        "Ranks.all_reduce",
        "OwnModel",
    }
    assert {name: what for name, what in found.items() if what} == {}


def unlisted_errors(function: Callable[..., Any]) -> set[str]:
    """Of those that its own body raises by name. What the functions that it calls raise is not found."""
    body = inspect.getsource(function.__init__ if inspect.isclass(function) else function)
    raised = {
        node.exc.func.id
        for node in ast.walk(ast.parse(textwrap.dedent(body)))
        if isinstance(node, ast.Raise)
        and isinstance(node.exc, ast.Call)
        and isinstance(node.exc.func, ast.Name)
    }
    section = (inspect.getdoc(function) or "").partition("\nRaises:\n")[2]
    return {name for name in raised if name[0].isupper()} - set(
        re.findall(r"^    (\w+):", section, re.MULTILINE)
    )


def test_an_unlisted_error_is_found() -> None:
    def refuse(is_key: bool) -> None:
        """Refuse.

        Raises:
            KeyError: It is a key.
        """
        if is_key:
            raise KeyError("a key")
        raise ValueError("no key")

    assert unlisted_errors(refuse) == {"ValueError"}


def test_each_function_lists_the_errors_that_it_raises() -> None:
    found = {function.__qualname__: unlisted_errors(function) for function in shown()}
    assert {name: errors for name, errors in found.items() if errors} == {}
