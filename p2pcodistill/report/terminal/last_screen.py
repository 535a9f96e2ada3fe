"""How a command ends: with its result and its open warnings, on one screen."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TextIO

from rich.console import Console, RenderableType
from rich.text import Text

from p2pcodistill.core.words import counted
from p2pcodistill.errors import escaped

_MIN_PIPED_WIDTH = 100


@dataclass(frozen=True, slots=True)
class LastScreen:
    """What a command prints last, in this order. Of a result that is too long, only the top of the `tables` scrolls away.

    A table may be a text that is laid out already. Of the `result`, indented lines are code. These and the `paths` are
    never broken, so that they can be copied. The `warnings` are in the order of their importance.
    """

    tables: Sequence[RenderableType] = ()
    result: Sequence[str] = ()
    warnings: Sequence[str] = ()
    paths: Sequence[str] = ()
    headline: Sequence[str] = ()
    """What is so bad that it comes before all else."""

    def show(self, stream: TextIO, warning_stream: TextIO | None = None) -> None:
        """In pipes and files, each sentence has one line. On a terminal, the warnings that lack room come first."""
        console = Console(file=stream)
        width = console.width if console.is_terminal else None
        console.width = width or max(console.width, _MIN_PIPED_WIDTH)
        body = [*_wrapped(self.headline, width), *_drawn(self.tables, console), *_wrapped(self.result, width)]
        above, below, paths = list[str](), [*self.warnings], [*map(escaped, self.paths)]
        if width is not None:
            room = console.height - 1 - _num_rows([*body, *paths], width)  # the prompt takes a row
            while len(below) > 1 and _num_rows(_wrapped(below, width), width) + bool(above) > room:
                above.insert(0, below.pop())
        below += [f"Scroll up for {counted(len(above), 'more warning')}."] if above else []
        for lines, target in (
            (_wrapped(above, width), warning_stream or stream),
            (["", *body] if body else [], stream),
            (_wrapped(below, width), warning_stream or stream),
            (paths, stream),
        ):
            target.writelines(f"{line}\n" for line in lines)
            target.flush()


def _drawn(tables: Iterable[RenderableType], console: Console) -> Iterator[str]:
    """Each table with one empty line below it."""
    for table in tables:
        if isinstance(table, str):
            yield from map(escaped, table.splitlines())
        else:
            with console.capture() as captured:
                console.print(table)
            yield from (line.rstrip() for line in captured.get().splitlines() if _width_of(line.strip()))
        yield ""


def _wrapped(sentences: Iterable[str], width: int | None) -> Iterator[str]:
    for sentence in map(escaped, sentences):
        if width is None or sentence.startswith(" "):
            yield sentence
        else:
            yield from textwrap.wrap(sentence, width, break_long_words=False, break_on_hyphens=False)


def _num_rows(lines: Iterable[str], width: int) -> int:
    return sum(max(1, math.ceil(_width_of(line) / width)) for line in lines)


def _width_of(line: str) -> int:
    return Text.from_ansi(line).cell_len
