"""Reads a site's file as a node starts with it: with what its features add, such as the settings that a lead has signed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.features import FOLDERS, feature
from p2pcodistill.cli.hooks import hooks_of
from p2pcodistill.core.config.strict import flags_of, load_toml, override, parse_model


def read_site_file(file: Path, settings: Sequence[str] = ()) -> NodeConfig:
    """`settings` are those of `--set`. Raises UserError."""
    table = completed_table(override(load_toml(file), settings), file.parent, str(file))
    return completed(parse_model(NodeConfig, table, source=str(file), flags=flags_of(settings)), file.parent)


def completed_table(table: dict[str, Any], base_folder: Path, source: str) -> dict[str, Any]:
    """See `CommandHooks`. `source` is what messages call the table."""
    for folder in [folder for folder, keys in FOLDERS.items() if table.keys() & keys]:
        if hooks := feature(folder).command_hooks:
            table = hooks().completed_table(table, base_folder, source)
    return table


def completed(config: NodeConfig, base_folder: Path) -> NodeConfig:
    """See `CommandHooks`."""
    for hooks in hooks_of(config):
        config = hooks.completed(config, base_folder)
    return config
