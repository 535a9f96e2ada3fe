"""`--help` lists every command once, and its texts fit a terminal of 80 columns."""

import argparse
import re
import shlex
from collections.abc import Iterator

import pytest

from p2pcodistill.cli.commands import _parser
from p2pcodistill.cli.overview import COMMAND_GROUPS, EPILOG


def commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    found = (each.choices for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    return next(found, {})


def with_all_below(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for command in commands_of(parser).values():
        yield from with_all_below(command)


def test_the_overview_lists_each_command_once_and_five_of_them_first() -> None:
    groups = [*COMMAND_GROUPS.values()]
    assert sorted(name for group in groups for name in group) == sorted(commands_of(_parser()))
    assert [*groups[0]] == ["examples", "simulate", "keygen", "node", "status"]


def test_the_commands_that_the_overview_shows_are_understood() -> None:
    shown = re.findall(r"(?m)^  p2pcodistill (.*)", EPILOG.replace("\\\n", ""))
    assert shown
    for line in shown:
        _parser().parse_args(shlex.split(line, comments=True))


def test_each_help_fits_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("PYTHON_COLORS", "0")
    too_wide = [
        (parser.prog, line)
        for parser in with_all_below(_parser())
        for line in parser.format_help().partition("\n\n")[2].splitlines()  # argparse lays out the usage
        if len(line) > 80
    ]
    assert too_wide == []
