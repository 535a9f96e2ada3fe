"""Respells TOML 1.1, which Python 3.15 reads, as TOML 1.0, which members with Python 3.14 read as well.

Inline tables of 1.0 have no line breaks, comments or trailing commas, and its strings lack two escapes. Its times also need
seconds, but no setting is a time.
"""

from __future__ import annotations

import re

_TOKEN = re.compile(
    r"""
    \"\"\"(?:\\.|[^\\])*?"{3,5} | '''.*?'{3,5} | "(?:\\.|[^\\"])*" | '[^']*'
    | \#[^\n]* | [^"'\#\n,{}\[\]]+ | .
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"\\(?:x(..)|.)", re.DOTALL)


def as_toml_1_0(text: str) -> str:
    """The valid TOML `text` with the same values and comments; unchanged if it is TOML 1.0. Its lines end in LF."""
    tokens: list[str] = []
    brackets: list[str] = []
    comments: list[str] = []  # from inside inline tables, for the end of the line
    for token in _TOKEN.findall(text):
        is_in_table = brackets[-1:] == ["{"]
        if is_in_table and token.startswith(("#", "\n")):
            comments += [f"  {token}"] * (token != "\n")
            continue
        if token == "\n":
            token, comments = "".join(comments) + token, []
        elif token.startswith('"'):
            token = _ESCAPE.sub(_respelt, token)
        elif token in ("{", "["):
            brackets.append(token)
        elif token in ("}", "]"):
            last = next(index for index in reversed(range(len(tokens))) if tokens[index].strip())
            if brackets.pop() == "{" and tokens[last] == ",":
                tokens[last:] = [" "]
        tokens.append(token)
    return "".join([*tokens, *comments])


def _respelt(escape: re.Match[str]) -> str:
    digits = "1b" if escape[0] == r"\e" else escape[1]
    return escape[0] if digits is None else rf"\u00{digits}"
