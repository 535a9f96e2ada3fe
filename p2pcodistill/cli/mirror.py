"""What a node needs whose script runs in a mirror of the user's files: that of a baseline, or of a study's run."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.mirror.originals import Originals
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.node.process import Node, Outcome

_LEASES_INTERVAL_S = 0.2


def originals_of(config: NodeConfig, base_folder: Path) -> Originals:
    """The files of the site with this `config`. Raises ConfigError."""
    group = config.group
    return Originals(
        group.script and base_folder / group.script,
        group.script_arguments,
        Path.cwd(),
        shared=[base_folder / folder.expanduser() for folder in group.shared_folders],
        study_folder=run_folder_of(config, base_folder).parent if config.part_of_study else None,
    )


def hidden_folder(config: NodeConfig, run_folder: Path) -> Path:
    """The folder with the site's runs, which a mirror of the current folder lacks."""
    own = run_folder if config.part_of_study is None else run_folder.parent
    return own if Path.cwd().is_relative_to(own.parent) else own.parent


async def run_guarded(
    node: Node[NodeConfig, SiteState], originals: Originals, on_look: Callable[[], None] = lambda: None
) -> Outcome:
    """Run the `node`. Raises GroupError as soon as its script is about to change one of the `originals`."""
    running = asyncio.create_task(node.run())
    try:
        while not (await asyncio.wait([running], timeout=_LEASES_INTERVAL_S))[0]:
            originals.require_no_writer()
            on_look()
    finally:
        running.cancel()
        await asyncio.wait([running])
    return running.result()


@contextlib.contextmanager
def environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Within this context, the process has these `variables`, and so has whatever it launches."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
