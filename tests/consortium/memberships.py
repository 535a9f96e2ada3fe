"""The memberships of the sites at the `desks`, without nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.statement_store import StatementStore


def membership_of(desks: Any, name: str) -> MembershipState:
    return MembershipState.of_file(desks.folder(name) / f"{name}.toml")[1]


def config_of(desks: Any, name: str) -> NodeConfig:
    config, membership = MembershipState.of_file(desks.folder(name) / f"{name}.toml")
    return membership.among_members(config)


def gossip(desks: Any, name: str) -> None:
    """The lead's list reaches the store of a site."""
    store = StatementStore(desks.folder(name) / f"runs/trial-{name}/store")
    store.keep(RunFile.read(desks.run_file).statement)


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
