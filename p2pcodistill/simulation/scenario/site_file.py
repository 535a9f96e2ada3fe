"""Turns a site's file, as `node` takes it, into keys of a scenario in which all sites run a script with its settings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2pcodistill.assembly.config import NodeConfig, Place
from p2pcodistill.assembly.script import ignored_in_words
from p2pcodistill.cli.site_file import completed_table
from p2pcodistill.core.config.strict import flags_of, load_toml, override, parse_model
from p2pcodistill.core.topology.build import located
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_PROGRAM = {"script", "module"}
_SIMULATED = ("topology", "group", "codistillation", "frames", "global_model", "sums", "cross_site")
_ONLY_OF_SCENARIOS = {"extends", *ScenarioConfig.model_fields} - NodeConfig.model_fields.keys()
_ONLY_OF_SITES = NodeConfig.model_fields.keys() - ScenarioConfig.model_fields.keys()
_NEED_A_DEPLOYMENT = ("job", "consortium", "study")
"""Their checks would ask for what a simulation replaces."""
_OF_ONE_SITE = {
    "codistillation": ("start",),
    "global_model": ("weight", "stage", "rollback", "checkpoint", "rate_factor"),
}
"""These describe this site, or the past of its run. They would be wrong for sites that all begin at step 0."""


class SiteSettings(NamedTuple):
    """The `table` has keys of a scenario, whose paths start from the working folder. The `notes` say what it leaves out."""

    table: dict[str, Any]
    notes: list[str]


def is_site_file(path: Path) -> bool:
    """Whether `path` is a file for `node`, and no scenario. Raises ConfigError if it cannot be read."""
    if path.suffix.lower() != ".toml" or not path.is_file():
        return False
    table = load_toml(path)
    group = table.get("group")
    has_program = isinstance(group, dict) and not _PROGRAM.isdisjoint(group)
    return _ONLY_OF_SCENARIOS.isdisjoint(table) and (has_program or not _ONLY_OF_SITES.isdisjoint(table))


def read_site_settings(file: Path, program: Mapping[str, str], assignments: Sequence[str]) -> SiteSettings:
    """The settings in a site's `file`. `program` is the `script` or `module` of the command line, if it names one, and
    `assignments` are those of `--set`. Raises UserError."""
    table = _read(file, has_program=bool(program))
    if program and isinstance(group := table.get("group", {}), dict):
        table["group"] = {key: value for key, value in group.items() if key not in _PROGRAM} | {**program}
    own = [each for each in assignments if each.partition("=")[0].strip().partition(".")[0] in _SIMULATED]
    checked = {"name": "site"} | override(table, own)
    config = parse_model(NodeConfig, checked, source=str(file), flags=flags_of(own))
    if config.group.program is None:
        raise ConfigError(
            f"{file} is a site's file, and names no script: add yours, as in simulate {file} --script train.py. "
            "A built-in task needs a scenario"
        )
    settings = {key: table[key] for key in _SIMULATED if key in table}
    settings["group"] = _group_of(config, Path() if program else file.parent, file.parent)
    if isinstance(settings.get("topology"), str):
        settings["topology"] = located(settings["topology"], file.parent)
    # A file that all sites share leaves the name to a flag of `node`.
    names = config.members if config.members and "name" not in table else _names(config, file)
    if len(names) > 1:
        settings["sites"] = [{"name": name} for name in names]
    if not config.training.model_fields_set.isdisjoint(("seed", "order_seed")):
        settings["seeds"] = [Place.seed_of(config.training)]
    notes = [ignored_in_words(config)]
    left_out = []
    for name, keys in _OF_ONE_SITE.items():
        if isinstance(inner := settings.get(name), dict):
            left_out += [f"{name}.{key}" for key in keys if key in inner]
            settings[name] = {key: value for key, value in inner.items() if key not in keys}
    if left_out:
        notes.append(
            f"the simulation leaves out {', '.join(left_out)}, which cannot hold for all of its sites"
        )
    if config.max_upload_mbit or any(peer.max_upload_mbit for peer in config.peers):
        notes.append("the simulation leaves out max_upload_mbit: to limit its links, pass --bandwidth-mbit")
    return SiteSettings(settings, [f"{file}: {note}" for note in notes if note])


def _read(file: Path, *, has_program: bool) -> dict[str, Any]:
    """The table, with the settings that a lead has signed. Peers need no identities, as simulated sites get new ones."""
    table = load_toml(file)
    if has_program and table and (table.keys().isdisjoint(NodeConfig.model_fields)):
        raise ConfigError(
            f"{file} has no key of a site's file: if it is the script's argument, put it after --"
        )
    if keys := sorted(_ONLY_OF_SCENARIOS & table.keys()):
        raise ConfigError(
            f"{file} has {keys[0]!r}, which is for a scenario: name the script in its group.script, or remove that key"
        )
    if "membership" in table:
        raise ConfigError(f"{file} is the run's file: give a site's own, which `p2pcodistill accept` writes")
    table = completed_table(table, file.parent, str(file))
    if "privacy" in table:
        raise ConfigError(
            f"{file}: a simulation cannot train with [privacy]: to simulate without it, remove that table from a copy"
        )
    table = {key: value for key, value in table.items() if key not in _NEED_A_DEPLOYMENT}
    if isinstance(peers := table.get("peers"), list):
        table["peers"] = [
            peer | {"public_identity": None} if isinstance(peer, dict) else peer for peer in peers
        ]
    return table


def _group_of(config: NodeConfig, script_folder: Path, folder: Path) -> dict[str, Any]:
    group = config.group.model_dump(mode="json", exclude_unset=True)
    if config.group.script is not None:
        group["script"] = str(script_folder / config.group.script)
    if config.group.shared_folders:
        group["shared_folders"] = [str(folder / each.expanduser()) for each in config.group.shared_folders]
    return group


def _names(config: NodeConfig, file: Path) -> tuple[str, ...]:
    try:
        return config.training_members
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None
