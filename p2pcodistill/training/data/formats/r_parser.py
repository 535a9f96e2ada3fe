"""Parses the bytes of R's files into the tree of rdata's objects, and adds the kinds of objects that rdata 1.1 lacks.

A workspace may hold anything beside its data frame, and one object that cannot be parsed hides all that follows it.
"""

from __future__ import annotations

import io
import math
import struct
from collections.abc import Callable
from typing import Any

from rdata import parser
from rdata.parser._xdr import ParserXDR

_XDR_STARTS = (b"X\n", b"RDX2\nX\n", b"RDX3\nX\n")
_WEAK_REFERENCE, _RAW, _PERSISTENT, _PACKAGE, _BASE_NAMESPACE, _UNBOUND = 23, 24, 247, 248, 250, 252
"""The numbers of these kinds in R's format."""
_LACKING = frozenset((_WEAK_REFERENCE, _RAW, _PERSISTENT, _PACKAGE, _BASE_NAMESPACE, _UNBOUND))
_OF_BYTE_CODE = frozenset((2, 6, 21, 239, 240, 243, 244))
"""Within byte code, objects of these kinds have no flags."""
_HAS_ATTRIBUTES = 1 << 9


class ForeignVectorError(Exception):
    """A vector is stored in the manner of the package that the message names, and only that package can expand it."""


def parse(content: bytes, require_length: Callable[[int], None]) -> Any:
    """The `RData` in `content`, which is not packed. `require_length` may refuse to expand a sequence such as `1:n`.

    Raises ForeignVectorError, and any error for corrupted content: the library has none of its own.
    """

    def sequence(expand: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def within_limit(state: Any) -> Any:
            require_length(int(state.value[0]))
            return expand(state)

        return within_limit

    known = parser.DEFAULT_ALTREP_MAP
    expansions = _Expansions(known)
    expansions |= {name: sequence(known[name]) for name in known if name.startswith(b"compact_")}
    expansions |= {b"wrap_list": known[b"wrap_real"], b"deferred_string": _texts_of_numbers}
    start = next((len(start) for start in _XDR_STARTS if content.startswith(start)), None)
    if start is None:
        return parser.parse_data(content, altrep_constructor_dict=expansions)
    whole = _Parser(memoryview(content)[start:], expand_altrep=True, altrep_constructor_dict=expansions)
    parsed = whole.parse_all()
    whole.check_complete()
    return parsed


class _Expansions(dict[bytes, Any]):
    def __missing__(self, name: bytes) -> Any:
        raise ForeignVectorError(name.decode(errors="replace"))


class _Parser(ParserXDR):  # type: ignore[misc]
    def parse_R_object(
        self, reference_list: Any = None, bytecode_rep_list: Any = None, info_int: int | None = None
    ) -> Any:
        if info_int in _OF_BYTE_CODE:
            return super().parse_R_object(reference_list, bytecode_rep_list, info_int)
        [flags] = struct.unpack(">I", self.file.read(4))
        if flags & 0xFF in _LACKING:
            return self._skip(flags, [] if reference_list is None else reference_list)
        self.file.seek(-4, io.SEEK_CUR)
        # Within byte code, the library would read the parts of a function as if they were byte code, too.
        return super().parse_R_object(reference_list)

    def _skip(self, flags: int, references: list[Any]) -> Any:
        """Read over an object of a kind that holds no cells, and return R's NULL in its place."""
        kind, null = flags & 0xFF, _made(parser.RObjectType.NILVALUE, None)
        if kind == _RAW:
            self.parse_string(max(0, self.parse_int()))
        if kind in (_PERSISTENT, _PACKAGE):
            self.parse_int()
            self._parse_vector_value(references)
        if kind in (_PERSISTENT, _PACKAGE, _WEAK_REFERENCE):
            references.append(null)
        if kind in (_RAW, _WEAK_REFERENCE) and flags & _HAS_ATTRIBUTES:
            self.parse_R_object(references)
        return null


def _texts_of_numbers(state: Any) -> tuple[Any, list[Any]]:
    """What `as.character` has put off. The library would turn NA into a text."""
    texts = [
        None if number is None or math.isnan(number) else f"{number:.15g}".replace("inf", "Inf").encode()
        for number in state.value[0].value.tolist()
    ]
    return _made(parser.RObjectType.STR, None).info, [_made(parser.RObjectType.CHAR, text) for text in texts]


def _made(kind: Any, value: Any) -> Any:
    info = parser.RObjectInfo(kind, object=False, attributes=False, tag=False, gp=0, reference=0)
    return parser.RObject(info, value, attributes=None)
