"""Tags of words in any usual scheme, and the entities that they stand for.

A model's classes are those of IOB2: 0 is `O`; for the kind k, 2k + 1 is `B-` and 2k + 2 is `I-`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeAlias

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.token_classification import OUTSIDE, TokenClassificationConfig
from p2pcodistill.training.data.columns import listed

Tag: TypeAlias = tuple[str, int]
"""The prefix, and the index of the kind of entity; that is -1 for `O`."""
_PREFIXED = re.compile("([BIESLU])[-_](.{1,60})")


class Entity(NamedTuple):
    """The words from `start` to before `end`."""

    kind: int
    start: int
    end: int


class TagReader:
    """Reads IOB1, IOB2, IOBES, BILOU, kinds without a prefix, and numbers that `tag_names` explains."""

    def __init__(self, config: TokenClassificationConfig) -> None:
        self._entities = config.entities
        self._kinds = {simplified(kind): index for index, kind in enumerate(config.entities)}
        self._names = {str(number): name for number, name in enumerate(config.tag_names)}
        self._known: dict[str, Tag] = {OUTSIDE: (OUTSIDE, -1)}

    def find(self, text: str) -> Tag | None:
        """What a tag means; None if it is none of this task."""
        name = self._names.get(text, text)
        if name not in self._known:
            prefixed = _PREFIXED.fullmatch(name)
            if prefixed and (kind := self._kinds.get(simplified(prefixed[2]))) is not None:
                self._known[name] = (prefixed[1], kind)
            elif (kind := self._kinds.get(simplified(name))) is not None:
                self._known[name] = ("I", kind)
        return self._known.get(name)

    def read(self, text: str, place: str) -> Tag:
        """Like `find`. Raises DataError, which does not repeat what may be a word of a private text."""
        if (tag := self.find(text)) is not None:
            return tag
        name = self._names.get(text, text)
        if prefixed := _PREFIXED.fullmatch(name):
            raise DataError(
                f"{place}: the tag {name!r} is of none of task.entities ({listed(self._entities, like=prefixed[2])}): "
                "correct it, or add the kind at all sites"
            )
        if name.isdecimal():
            raise DataError(f"{place}: a tag is a number: list in task.tag_names what each number stands for")
        raise DataError(
            f"{place}: a tag is neither O nor one such as B-{self._entities[0]}: correct it, or set task.tags_column"
        )


def looks_like_tag(text: str) -> bool:
    """Whether a text is a tag of any kind of entity."""
    return text == OUTSIDE or _PREFIXED.fullmatch(text) is not None


def classes_of(tags: Iterable[Tag]) -> list[int]:
    """A sentence's tags in IOB2."""
    classes, open_kind = [], -1
    for prefix, kind in tags:
        goes_on = kind == open_kind and prefix in "IEL"
        classes.append(0 if kind < 0 else 2 * kind + 1 + goes_on)
        open_kind = kind if prefix in "BI" else -1
    return classes


def entities_in(classes: Sequence[int]) -> list[Entity]:
    """The entities of a sentence. As in the CoNLL evaluation, an `I-` after another kind or `O` begins one."""
    found: list[Entity] = []
    for word, number in enumerate(classes):
        if number:
            kind, is_inner = divmod(number - 1, 2)
            if is_inner and found and (found[-1].kind, found[-1].end) == (kind, word):
                found[-1] = found[-1]._replace(end=word + 1)
            else:
                found.append(Entity(kind, word, word + 1))
    return found
