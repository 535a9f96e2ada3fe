"""Formats counts, names and tables as plain text, and sanitises untrusted text for display."""

import re
from collections.abc import Collection, Sequence

MAX_SENTENCE_CHARACTERS = 300


def printable(text: str, *, max_characters: int = MAX_SENTENCE_CHARACTERS) -> str:
    """`text` on one line, without control characters, and cut to a length that by default fits a screen."""
    clean = "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text
    )
    return clean if len(clean) <= max_characters else clean[: max_characters - 1] + "…"


def whole(warning: str) -> str:
    """A warning ends with its advice, so it gets more room than other `printable` text."""
    return printable(warning, max_characters=2000)


def counted(count: float, noun: str) -> str:
    """Such as `1 row` or `1,200 rows`."""
    if count == 1:
        return f"1 {noun}"
    return f"{count:,.0f} {noun}s"


def duration(seconds: float) -> str:
    """`seconds` as m:ss or h:mm:ss."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def named(site: str) -> str:
    """A site's name within a sentence, where a bare number would pass for a figure."""
    return f"site {site}" if site.isdigit() else site


def some_of(names: Collection[str], limit: int = 3) -> str:
    """The first of these names in quotes, and how many more there are."""
    shown = ", ".join(map(repr, sorted(names)[:limit]))
    return shown if len(names) <= limit else f"{shown} and {len(names) - limit} more"


def run_named(run: str, *, article: str = "the ") -> str:
    """Such as `the run trial`. The default name would stutter there."""
    return "the default run" if run == "run" else f"{article}run {run}"


def next_run_name(run: str) -> str:
    """Such as `trial-2` after `trial`, and then `trial-3`. It is the same at all sites, and no longer than names may be."""
    found = re.fullmatch(r"(.+)-([1-9][0-9]{0,5})", run)
    stem, number = (found[1], int(found[2])) if found else (run, 1)
    return f"{stem[:56]}-{number + 1}"


def aligned_lines(rows: Sequence[Sequence[str]], *, numbers_from: int | None = None) -> list[str]:
    """A table, however wide it gets. The columns from the index `numbers_from` on are aligned to the right."""
    columns = []
    for index, cells in enumerate(zip(*rows, strict=True)):
        width = max(map(len, cells))
        if numbers_from is None or index < numbers_from:
            columns.append([cell.ljust(width) for cell in cells])
        else:
            columns.append([cell.rjust(width) for cell in cells])
    return ["  ".join(row).rstrip() for row in zip(*columns, strict=True)]
