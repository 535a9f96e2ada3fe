"""Parses the type of the exception that has ended the training ranks from their log, since a script may fail before it
calls `join`."""

from __future__ import annotations

import re

_RANK = re.compile(r"(\[rank\d+\]:) ?")
_FRAME = re.compile(r'  File ".*", line \d+')
_TYPE = re.compile(
    r"(?:[\w<>]+\.)*(\w{0,50}(?:Error|Exception|Exit|Interrupt|Iteration|Timeout|Warning))(?::|$)", re.ASCII
)
"""The name may leave the site, and another process may print a row of data into a traceback. So only what is named like an
exception counts."""
_OF_LIBRARY = re.compile(
    r"(?m)^(?:\[rank\d+\]: ?)?p2pcodistill\.errors\.(ConfigError|GroupError|SecondTrainingError): (.+)"
)


def exception_in(log: str) -> str | None:
    """Such as `KeyError`, without the message. Of several ranks, the first to fail counts: the others only miss it."""
    found: dict[str, str | None] = {}
    in_frames: set[str] = set()
    for whole in log.splitlines():
        prefix = _RANK.match(whole)
        rank, line = (prefix[1], whole[prefix.end() :]) if prefix else ("", whole)
        if _FRAME.match(line):
            in_frames.add(rank)
        elif rank in in_frames and line[:1].strip():
            in_frames.remove(rank)
            found[rank] = named[1] if (named := _TYPE.match(line)) else None
    return next((name for rank, name in found.items() if rank), found.get(""))


def library_error_in(log: str) -> str | None:
    """The message of the exception that has ended the workers, if only the user can mend it. A rank usually reports it to
    its node itself, but not before `join`, under `mp.spawn`, or if a framework prints the exception and exits."""
    return dict(_OF_LIBRARY.findall(log)).get(exception_in(log))
