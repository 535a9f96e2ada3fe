"""New machines with an existing identity: a replacement for a site's machine, or a second one next to it."""

from __future__ import annotations

import shutil

import tomli_w

from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.simulation.faults import impostor_of
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.loopback import loopback


def replace_machine(place: NodeFiles) -> None:
    """Empty the disk of a site whose node is down, except for the logs that the simulation needs."""
    for path in place.run_folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path != place.log and not path.name.startswith(place.events.stem):
            path.unlink()


def add_impostor(place: NodeFiles, *, port: int) -> NodeFiles:
    """Create the files of a machine with the site's identity and configuration, an empty disk and another loopback port."""
    name = impostor_of(place.site)
    twin = NodeFiles(name, place.node_file.with_name(f"{name}.toml"), place.run_folder.with_name(name))
    table = load_toml(place.node_file) | {"listen": loopback(port), "run_folder": f"../{name}"}
    twin.node_file.write_text(tomli_w.dumps(table), encoding="utf-8")
    twin.run_folder.mkdir(mode=0o700)
    return twin
