"""Reads CoNLL files: a word and its tags on each line, and an empty line after each sentence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.data.formats.text import opened_text
from p2pcodistill.training.tasks.token_classification.tags import TagReader, classes_of, looks_like_tag

MAX_LINE_CHARS = 1 << 16
MAX_SENTENCE_WORDS = 100_000
_MAX_COLUMNS = 12
_Lines: TypeAlias = list[tuple[int, list[str]]]
"""The number and the fields of each line of a sentence."""


def read_conll(
    path: Path, config: TokenClassificationConfig, tags: TagReader
) -> Iterator[tuple[list[str], list[int]]]:
    """Yield the words and classes of each sentence. Raises DataError, which names the line and the fix."""
    words_at = _words_column(path, config)
    tags_at = _tags_column(path, config, tags, words_at)
    for lines in _sentences(path, config):
        for number, fields in lines:
            if len(fields) <= tags_at:
                raise DataError(
                    f"{path}, line {number} has no tag in column {tags_at + 1}: add it, or set task.tags_column"
                )
        found = (tags.read(fields[tags_at], f"{path}, line {number}") for number, fields in lines)
        yield [fields[words_at] for _, fields in lines], classes_of(found)


def read_conll_words(path: Path, config: TokenClassificationConfig) -> Iterator[list[str]]:
    """Yield the words of each sentence, which need no tags. Raises DataError."""
    words_at = _words_column(path, config)
    for lines in _sentences(path, config):
        if len(lines[0][1]) > _MAX_COLUMNS or len({len(fields) for _, fields in lines}) > 1:
            raise DataError(
                f"{path}, line {lines[0][0]} begins no CoNLL sentence, with a word on each line: put plain text into the "
                f"column {config.text_column!r} of a table"
            )
        yield [fields[words_at] for _, fields in lines]


def count_numbered(path: Path, config: TokenClassificationConfig) -> tuple[int, int]:
    """How many sentences number their words in the first column, and how many there are. Raises DataError."""
    counts = Counter(map(_is_numbered, _sentences(path, config)))
    return counts[True], counts.total()


def _sentences(path: Path, config: TokenClassificationConfig) -> Iterator[_Lines]:
    lines: _Lines = []
    with opened_text(path, config.format.encoding) as text:
        for number, line in enumerate(iter(lambda: text.readline(MAX_LINE_CHARS), ""), 1):
            if len(line) == MAX_LINE_CHARS or len(lines) > MAX_SENTENCE_WORDS:
                raise DataError(
                    f"{path}, line {number}: CoNLL lines have fewer than {MAX_LINE_CHARS:,} characters, and sentences "
                    f"at most {MAX_SENTENCE_WORDS:,} words: put a word on each line, an empty line after each sentence"
                )
            parts = line.rstrip().split("\t") if "\t" in line.strip() else line.rstrip().split(" ")
            fields = [part.strip() for part in parts if part]
            if not fields or fields[0] == "-DOCSTART-":
                if lines:
                    yield lines
                lines = []
            # Comments come before a sentence, which may also begin with the word "#".
            elif lines or not fields[0].startswith("#") or _is_tag(fields[-1], line, config):
                lines.append((number, fields))
    if lines:
        yield lines


def _is_tag(field: str, line: str, config: TokenClassificationConfig) -> bool:
    """Whether the last field of a line that begins with `#` shows that it is no comment."""
    is_number = bool(config.tag_names) and field.isdecimal()
    return " = " not in line and (looks_like_tag(field) or field in config.entities or is_number)


def _words_column(path: Path, config: TokenClassificationConfig) -> int:
    """The first, unless that numbers the words of each sentence."""
    return int(all(map(_is_numbered, _sentences(path, config))))


def _is_numbered(lines: _Lines) -> bool:
    first = int(lines[0][1][0] != "0")
    return all(len(fields) > 1 and fields[0] == str(count) for count, (_, fields) in enumerate(lines, first))


def _tags_column(path: Path, config: TokenClassificationConfig, tags: TagReader, words_at: int) -> int:
    """The one that the user has chosen, or the only one with this task's entities, or else the last with any tags."""
    if isinstance(config.tags_column, int):
        return config.tags_column - 1
    tagged: set[int] | None = None
    with_entities: set[int] = set()
    for lines in _sentences(path, config):
        for _, fields in lines:
            found = {
                column: tags.find(fields[column])
                for column in range(words_at + 1, min(len(fields), _MAX_COLUMNS))
            }
            with_entities.update(column for column, tag in found.items() if tag is not None and tag[1] >= 0)
            if tagged is None:
                tagged = {
                    column
                    for column, tag in found.items()
                    if tag is not None or looks_like_tag(fields[column])
                }
    if len(chosen := sorted(with_entities)) > 1:
        raise DataError(
            f"{path} has tags in the columns {chosen[0] + 1} and {chosen[1] + 1}: set task.tags_column to one"
        )
    return max(chosen or tagged or {words_at + 1})
