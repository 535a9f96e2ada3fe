"""Where the sites at the `desks` stand, without nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.standing import Standing
from p2pcodistill.statement_store import StatementStore


def standing_of(desks: Any, name: str) -> Standing:
    return Standing.of_file(desks.folder(name) / f"{name}.toml")[1]


def config_of(desks: Any, name: str) -> NodeConfig:
    config, standing = Standing.of_file(desks.folder(name) / f"{name}.toml")
    return standing.among_members(config)


def gossip(desks: Any, name: str) -> None:
    """The lead's list reaches the store of a site."""
    store = StatementStore(desks.folder(name) / f"runs/trial-{name}/store")
    store.keep(RunFile.read(desks.run_file).statement)


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
