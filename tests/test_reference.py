"""The page `docs/reference/python.md` lists what users may call, each with its arguments, result and errors. What the
manual of 0.14.0 shows keeps working."""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import pkgutil
import re
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest

import p2pcodistill
from tools.tables import reference_entries

ROOT = Path(__file__).parents[1]


def shown() -> Iterator[Callable[..., Any]]:
    """The functions, constructors and methods of the page's entries."""
    for path, entry in reference_entries().items():
        each = pkgutil.resolve_name(path)
        if inspect.isfunction(each) or (entry.has_constructor and _takes_arguments(each)):
            yield each
        for name in entry.members or ():
            if inspect.isroutine(method := getattr(each, name, None)):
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


def has_member(owner: Any, name: str) -> bool:
    """Also if it is a field, or an attribute that instances get."""
    if hasattr(owner, name):
        return True
    ours = [base for base in getattr(owner, "__mro__", ()) if base.__module__.startswith("p2pcodistill")]
    return any(name in inspect.get_annotations(base) or name in _assigned_in(base) for base in ours)


@functools.cache
def _assigned_in(class_: type) -> set[str]:
    return {
        node.attr
        for node in ast.walk(ast.parse(inspect.getsource(class_)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }


def test_each_class_lists_its_members_so_that_a_new_one_is_no_promise() -> None:
    entries = reference_entries()
    assert {f"p2pcodistill.{name}" for name in p2pcodistill._HOMES} <= entries.keys()
    for path, entry in entries.items():
        each = pkgutil.resolve_name(path)
        assert inspect.isfunction(each) or entry.members is not None, path
        assert [name for name in entry.members or () if not has_member(each, name)] == [], path


def test_guides_and_examples_only_use_listed_members_of_the_codistiller() -> None:
    files = [ROOT / "README.md", *ROOT.glob("examples/*.py"), *ROOT.glob("docs/**/*.md")]
    used = {name for file in files for name in re.findall(r"(?<!/)\bcodistiller\.(\w+)", file.read_text())}
    suffixes = {"new", "pt", "py"}  # of files
    assert used - suffixes <= {*reference_entries()["p2pcodistill.Codistiller"].members}


def takes(function: Callable[..., Any], arguments: str) -> bool:
    """Whether every call that was right for such `arguments` as `a, b=, *, c=` still is."""
    signature = inspect.signature(function)
    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    listed = arguments.split(", ") if arguments else []
    by_position = [each.rstrip("=") for each in itertools.takewhile(lambda each: each[0] != "*", listed)]
    positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
    required = {
        each.name
        for each in parameters
        if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }
    return (
        positional[: len(by_position)] == by_position
        and {each.strip("*=") for each in listed} - {""} <= signature.parameters.keys()
        and required <= {*listed}
    )


@pytest.mark.parametrize(
    ("arguments", "is_taken"),
    [
        ("a, b=, *, c=", True),
        ("a, b", True),
        ("a=", False),
        ("b, a", False),
        ("a, b=, c=", False),
        ("a, *, d=", False),
        ("", False),
    ],
)
def test_a_change_of_arguments_that_breaks_a_call_is_found(arguments: str, is_taken: bool) -> None:
    assert takes(lambda a, b=1, *, c=2: None, arguments) == is_taken


def test_what_the_reference_has_shown_still_exists_and_takes_the_same_arguments() -> None:
    broken = []
    for line in (ROOT / "tests/shown_in_0_14_0.txt").read_text().splitlines()[1:]:
        path, is_called, arguments = f"p2pcodistill.{line.removesuffix(')')}".partition("(")
        home, _, name = path.rpartition(".")
        owner = pkgutil.resolve_name(home)
        if not has_member(owner, name) or (is_called and not takes(getattr(owner, name), arguments)):
            broken.append(line)
    assert broken == []
