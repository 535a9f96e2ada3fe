"""Reads sentences whose words have tags, from tables and from CoNLL files. Nothing here imports torch or numpy."""

from __future__ import annotations

import builtins
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.data.folders import distinct_files, files_in
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.formats.text import opened_text
from p2pcodistill.training.data.left_out import LeftOutRows, warn_of_left_out
from p2pcodistill.training.data.tables import is_export, is_table, open_table
from p2pcodistill.training.data.unpacking import content_name, unpacked_name
from p2pcodistill.training.data.validation import group_key, key_of
from p2pcodistill.training.tasks.fine_tuning.documented import documented_functions
from p2pcodistill.training.tasks.token_classification.conll import MAX_LINE_CHARS, read_conll
from p2pcodistill.training.tasks.token_classification.tags import TagReader, classes_of

WORD = re.compile(r"\w+|[^\w\s]")
"""How plain text is cut into words."""
EXAMPLE_ENTITIES = ("parameter", "exception", "constant")
WORDS_COLUMNS, TAGS_COLUMNS = ("tokens", "words"), ("ner_tags", "tags", "labels")
_CONLL = (
    ".conll",
    ".conllu",
    ".iob",
    ".iob2",
    ".bio",
    ".txt",
    ".tsv",
    ".train",
    ".dev",
    ".test",
    ".testa",
    ".testb",
)
_QUOTED = re.compile(r"""'((?:[^'\\]|\\.)*+)'|"((?:[^"\\]|\\.)*+)"|([^\s,'"]+)""")
_ESCAPED_QUOTE = re.compile(r"""\\(['"\\])""")


@dataclass(frozen=True, slots=True)
class Sentence:
    """Words, and the index of each one's tag in `TokenClassificationConfig.tags`."""

    words: Sequence[str]
    classes: Sequence[int]
    group: str = ""

    @property
    def key(self) -> int:
        """See `tasks.fine_tuning.split.Keyed`."""
        return group_key(self.group) if self.group else key_of(" ".join(self.words))


def read_sentences(paths: Sequence[Path], config: TokenClassificationConfig) -> Iterator[Sentence]:
    """Yield the sentences in `paths`, or without any, those that come with the task. Raises DataError, which names the file,
    the row and the fix."""
    if not paths:
        yield from _example_sentences(config)
        return
    tags, left_out, num_kept = TagReader(config), LeftOutRows(config.format), 0
    for path in sentence_files(paths):
        sentences: Iterator[Sentence]
        if is_conll(path, config):
            if config.group_column:
                raise DataError(
                    f"{path} is a CoNLL file, which has no named columns: put the sentences into a table, or remove "
                    "task.group_column"
                )
            sentences = (Sentence(*found) for found in read_conll(path, config, tags))
        else:
            sentences = _table_sentences(open_sentences(path, config), config, tags, left_out)
        for sentence in sentences:
            num_kept += 1
            yield sentence
    left_out.finish(num_kept)
    if not num_kept:
        raise DataError(
            f"{', '.join(map(str, paths))}: there are no sentences: add some, or name other files"
        )


def sentence_files(paths: Sequence[Path]) -> list[Path]:
    """The tables and CoNLL files in `paths`, without duplicates. Raises DataError for a path that is missing."""
    return distinct_files(paths, _files_of, takes_hub=True)


def _files_of(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    every = files_in(path)
    warn_of_left_out(
        path, {file: "neither a table nor CoNLL" for file in every if not has_known_ending(file)}
    )
    return [*filter(has_known_ending, every)]


def has_known_ending(file: Path) -> bool:
    """Whether a file in a folder is read."""
    return is_export(file) or unpacked_name(file.name.lower()).endswith(_CONLL)


def is_conll(path: Path, config: TokenClassificationConfig) -> bool:
    """Whether a file has a word on each line, instead of a sentence in each row. Raises DataError if it cannot be read."""
    if is_hub_source(path) or config.format.columns or config.format.header_row:
        return False
    name = content_name(path)
    if not name.endswith((".tsv", ".txt")):
        return not is_table(Path(name))
    with opened_text(path, config.format.encoding) as text:
        first = text.readline(MAX_LINE_CHARS)
    header = {simplified(cell.strip().strip('"')) for cell in first.split("\t")}
    names = {simplified(name) for name in (config.tokens_column or "tokens", "words", config.text_column)}
    return header.isdisjoint(names) or "o" in header


def open_sentences(path: Path, config: TokenClassificationConfig) -> Table:
    """Open a table of sentences. Raises DataError."""
    wanted = {"task.tokens_column": config.tokens_column} if config.tokens_column else {}
    return open_table(path, config.format, wanted)


def words_column(table: Table, config: TokenClassificationConfig) -> str | None:
    """The column with lists of words, if the table has one."""
    return config.tokens_column or next(filter(table.has, WORDS_COLUMNS), None)


def sentence_columns(table: Table, config: TokenClassificationConfig) -> list[str]:
    """The columns with the words and with their tags. Raises DataError."""
    tags_name = str(config.tags_column or next(filter(table.has, TAGS_COLUMNS), "tags"))
    return [
        table.find(words_column(table, config) or "tokens", "task.tokens_column"),
        table.find(tags_name, "task.tags_column"),
    ]


def _table_sentences(
    table: Table, config: TokenClassificationConfig, tags: TagReader, left_out: LeftOutRows
) -> Iterator[Sentence]:
    columns = sentence_columns(table, config)
    if config.group_column:
        columns.append(table.find(config.group_column, "task.group_column"))
    num_rows = num_words = 0
    with closing(table.rows(columns)) as rows:
        for row, cells in rows:
            words, names = (list_in(table, cells[index], row, columns[index]) for index in (0, 1))
            if not words or not names:
                left_out.add(table, row, columns[bool(words)], is_example=bool(words or names))
                continue
            place = table.place(row)
            if len(words) != len(names):
                raise DataError(
                    f"{place} has {len(words)} words, but {len(names)} tags: give each word one tag"
                )
            group = table.as_text(cells[2], row, columns[2]) if config.group_column else ""
            num_rows, num_words = num_rows + 1, num_words + len(words)
            yield Sentence(words, classes_of(tags.read(name, place) for name in names), group)
    if num_words == num_rows > 1:
        raise DataError(
            f"{table.source} has one word in each row: put a sentence in each, or save it as CoNLL, without a header and "
            "with an empty line after each sentence"
        )


def list_in(table: Table, value: Any, row: int, column: str) -> list[str]:
    """The entries of a cell: a list, one that JSON, Python or NumPy has printed, or words with spaces between them."""
    if not isinstance(value, list | tuple):
        text = table.as_text(value, row, column).strip()
        if not (re.match(r"""\[\s*['"\]]|\[[\d\s,]*\]\Z""", text) and text.endswith("]")):
            return text.split()
        with suppress(ValueError, RecursionError):
            value = json.loads(text)
        if not isinstance(value, list):
            return [_ESCAPED_QUOTE.sub(r"\1", "".join(found)) for found in _QUOTED.findall(text[1:-1])]
    return [table.as_written(entry, row, column) for entry in value]


def _example_sentences(config: TokenClassificationConfig) -> Iterator[Sentence]:
    """Paragraphs of docstrings, in which rules tag the function's parameters, built-in exceptions and constants."""
    if unknown := [kind for kind in config.entities if kind not in EXAMPLE_ENTITIES]:
        raise DataError(
            f"the example data have no entity {unknown[0]!r}, only {', '.join(EXAMPLE_ENTITIES)}: list your own in task.data"
        )
    exceptions = {name for name in vars(builtins) if name.endswith("Error")}
    for function in documented_functions():
        kinds = dict.fromkeys(function.parameters, "parameter") | dict.fromkeys(exceptions, "exception")
        kinds |= dict.fromkeys(("None", "True", "False"), "constant")
        numbers = {
            word: config.tags.index(f"B-{kind}") for word, kind in kinds.items() if kind in config.entities
        }
        for paragraph in function.docstring.split("\n\n"):
            words = WORD.findall(paragraph)
            if not numbers.keys().isdisjoint(words):
                yield Sentence(words, [numbers.get(word, 0) for word in words])
