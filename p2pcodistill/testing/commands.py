"""What a test says of its sites, as the words of the command `node`."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.cli.node import settings_in
from p2pcodistill.core.identity import check_site_name
from p2pcodistill.errors import ConfigError
from p2pcodistill.notebook.settings import assignments_of, inline, path_of
from p2pcodistill.simulation.loopback import loopback, member_at

NAMES = ("berlin", "lagos", "lima", "oslo", "perth", "quito", "seoul", "tokyo")
"""Sorted, as nodes number their members."""
_ROLES = ("only_relays", "only_tests")
"""Keys of a site that its peers have to know."""

type Flags = str | Sequence[object]


def options_of(sites: int | Iterable[str] | Mapping[str, Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """Each site's name, with what holds only for it. Raises UserError."""
    if isinstance(sites, int):
        if not 1 <= sites <= len(NAMES):
            raise ConfigError(
                f"{sites} sites have no names: give a number from 1 to {len(NAMES)}, or a list of names"
            )
        sites = NAMES[:sites]
    names = [] if isinstance(sites, str) or not isinstance(sites, Iterable) else [*sites]
    if not names or not all(isinstance(name, str) for name in names) or len({*names}) < len(names):
        raise ConfigError(f"{sites!r} names no sites: give their number, or a list of different names")
    options = {check_site_name(name): sites[name] if isinstance(sites, Mapping) else {} for name in names}
    for name, own in options.items():
        if not isinstance(own, Mapping):
            raise ConfigError(
                f"{name} has {own!r} in place of its keys: give a dictionary, such as {{'flags': [...]}}"
            )
    return options


def words_of(*parts: Flags) -> list[str]:
    """All flags of these `parts`, and then all that they have after `--` for the script. Raises ConfigError."""
    flags, arguments = list[str](), list[str]()
    for part in parts:
        try:
            words = shlex.split(part) if isinstance(part, str) else [*map(str, part)]
        except (ValueError, TypeError) as error:
            raise ConfigError(f"cannot read the flags {part!r} ({error}): give a list of words") from None
        end = words.index("--") if "--" in words else len(words)
        flags += words[:end]
        arguments += words[end + 1 :]
    return [*flags, "--", *arguments] if arguments else flags


@dataclass(frozen=True, slots=True)
class Plan:
    """One site before it knows its peers."""

    words: list[str]
    environment: dict[str, str]
    """What is added to that of the test."""
    table: dict[str, Any]
    """Its settings, which only the node checks."""
    run_folder: Path
    key_file: Path
    as_peer: dict[str, Any]

    def command(self, members: Iterable[Plan]) -> list[str]:
        """Its words as one of these `members`. What its key `peers` says of one is laid over what that one says."""
        peers = {each.as_peer["name"]: each.as_peer for each in members if each is not self}
        for own in self.table["peers"]:
            told = peers.get(own["name"], {}) | own
            peers[own["name"]] = {key: value for key, value in told.items() if value != ""}
        keys = {
            "peers": [*peers.values()],
            "identity": str(self.key_file),
            "run_folder": str(self.run_folder),
        }
        return words_of(self.words, [f"--set={key}={inline(value, key)}" for key, value in keys.items()])


def plan_site(
    name: str,
    script: str | os.PathLike[str] | None,
    layers: Sequence[Mapping[str, Any]],
    *,
    port: int,
    key_file: Path,
    run_folder: Path,
) -> Plan:
    """Each of the `layers` has keys of a site's file, `flags` and `environment`, and overrides those before it and the other
    arguments. The key file is made unless it exists. Raises UserError."""
    parts: list[Flags] = [
        ["--name", name, "--listen", loopback(port), "--identity", key_file, "--run-folder", run_folder],
        ["--set=peers=[]"],  # those of a FILE are on other machines
        ["--set=group.max_restarts=0"],  # a crash should show at once
        [] if script is None else [f"--script={path_of(script, 'script')}"],
    ]
    # An assignment of a whole table would drop what other layers and the flags have put there.
    filled = [key for layer in layers for key, value in layer.items() if isinstance(value, Mapping) and value]
    tables: dict[str, Any] = {key: {} for key in ("group", *filled)}
    environment: dict[str, str] = {}
    for layer in layers:
        keys = dict(layer)
        parts.append(keys.pop("flags", ()))
        if not isinstance(variables := keys.pop("environment", None) or {}, Mapping):
            raise ConfigError(f"environment is {variables!r}: give a dictionary of variables")
        environment |= {key: str(value) for key, value in variables.items()}
        parts.append([f"--set={each}" for each in assignments_of(keys, tables)])
    words = words_of(*parts)
    options, table, base_folder = settings_in(words)
    peers = table["peers"]
    if options.peers or not (
        isinstance(peers, list) and all(isinstance(one, dict) and "name" in one for one in peers)
    ):
        raise ConfigError(
            "the sites know each other: only change or add a peer, as in peers=[{'name': 'lima', ...}]"
        )
    if table["name"] != name:
        raise ConfigError(
            f"{name} is also called {table['name']!r}: give the names in place of the number of sites"
        )
    key_file, run_folder = ((base_folder / str(table[key])).absolute() for key in ("identity", "run_folder"))
    member = member_at(name, key_file, loopback(port)).model_dump(exclude_defaults=True)
    member["address"] = str(table["listen"]).replace("0.0.0.0:", "127.0.0.1:")
    return Plan(
        words,
        environment,
        table,
        run_folder,
        key_file,
        member | {key: table[key] for key in _ROLES if key in table},
    )
