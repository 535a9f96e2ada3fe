"""The small file with what is a site's own in a lead's run. The commands write it, and change single keys."""

from __future__ import annotations

import json
import re
import shlex
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.encoding import decode
from p2pcodistill.core.identity import tidy_address
from p2pcodistill.core.transport.base import check_address, is_loopback, split_address
from p2pcodistill.errors import ConfigError

DEFAULT_PORT = 5600
_HEAD = """\
# What is {name}'s own in the run "{run}". Nothing in this file is sent to the lead, except its name and address.
#   p2pcodistill node {name}.toml --check   lists all that would keep the site from starting
#   p2pcodistill node {name}.toml {flag:<9} trains; Ctrl-C stops, and the same command resumes
"""


def full_address(text: str) -> str:
    """The address that `text` means, which may lack its `tcp://` and its port. Raises AddressError."""
    address = tidy_address(text)
    address = address if "://" in address else f"tcp://{address}"
    has_port = ":" in address.partition("://")[2].rpartition("]")[2]
    return check_address(address if has_port else f"{address}:{DEFAULT_PORT}", listen=False)


def listen_for(address: str | None) -> str:
    """Where a site listens that others reach at `address`. One that only dials out opens no port to other machines."""
    if address is None:
        return "tcp://127.0.0.1:0"
    host, port = split_address(address)
    return address if is_loopback(address) else f"tcp://{'[::]' if ':' in host else '0.0.0.0'}:{port}"


def node_command(path: Path, config: NodeConfig) -> str:
    """What to type to start the site whose file is at `path`."""
    return f"p2pcodistill node {shlex.quote(str(path))}{' --follow' if config.study else ''}"


def write_site_file(path: Path, table: Mapping[str, Any], *, run: str, follows: bool = False) -> None:
    """Write a new site's file. Raises OSError."""
    filled = {key: value for key, value in table.items() if value != {}}
    write_durably(
        path,
        (
            _HEAD.format(name=table["name"], run=run, flag="--follow" * follows) + tomli_w.dumps(filled)
        ).encode(),
        mode=0o666,
    )


def set_key(path: Path, dotted_key: str, value: str | float | None) -> None:
    """Set a key of a site's file, or remove it (None), and leave all other lines as they are. Raises ConfigError."""
    table, _, key = dotted_key.rpartition(".")
    expected = load_toml(path)
    is_new = bool(table) and table not in expected
    inner = expected.setdefault(table, {}) if table else expected
    if inner.get(key) == value:
        return
    inner.pop(key, None)
    inner |= {} if value is None else {key: value}
    text = decode(path.read_bytes(), path, error=ConfigError).replace("\r\n", "\n").removesuffix("\n") + "\n"
    if is_new:
        text += f"\n[{table}]\n"
    head = re.search(rf"(?m)^[ \t]*\[[ \t]*{table}[ \t]*\].*\n" if table else "^", text)
    if head is not None:
        following = re.compile(r"(?m)^[ \t]*\[").search(text, head.end())
        start, end = head.end(), following.start() if following else len(text)
        line = "" if value is None else tomli_w.dumps({key: value})
        section, num_found = re.subn(rf"(?m)^[ \t]*{key}[ \t]*=.*\n", lambda _: line, text[start:end])
        text = text[:start] + (section if num_found else line + section) + text[end:]
    try:
        is_as_meant = tomllib.loads(text) == expected
    except tomllib.TOMLDecodeError:
        is_as_meant = False
    if not is_as_meant:
        what = f"remove {dotted_key}" if value is None else f"set {dotted_key} = {json.dumps(value)}"
        raise ConfigError(
            f"{path} is laid out in a way that this command cannot change: {what} there by hand"
        )
    mode = path.stat().st_mode  # it may hold the password of a proxy
    write_durably(path.resolve(), text.encode())
    path.chmod(mode)
