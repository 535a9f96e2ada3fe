"""What a site's store must hold when its node has ended, whatever happened to it: all that its events told of, and whole."""

from __future__ import annotations

import json
import os
import tomllib
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity


def require_whole_store(node_file: Path, run_folder: Path) -> None:
    """Assert that no frame of the site is damaged, and no version lost that it told of having stored."""
    config = parse_model(NodeConfig, tomllib.loads(node_file.read_text()), source=str(node_file))
    identity = Identity.load(node_file.parent / (config.identity or f"{config.name}.key"))
    keys = {peer.name: peer.identity for peer in config.peers} | {config.name: identity.public}
    folder = run_folder / "store"
    on_disk = {path.stem for path in (folder / "frames").glob("*.frame")}
    for path in (folder / "frames").glob("*.frame"):
        os.utime(path)  # or what the store has hashed once it would not hash again
    store = FrameStore(folder, site=config.name, keys=keys)  # removes what is not whole
    whole = {frame.signed.frame_id for origin in keys for frame in store.frames(origin)}
    assert on_disk == whole, "damaged, or belonging to nothing"
    stored: dict[str, tuple[int, int]] = {}
    has_finished = False
    for line in (run_folder / "events.jsonl").read_text().splitlines():
        try:
            record = json.loads(line)
        except ValueError:  # a killed writer tore it
            continue
        if record["event"] == "training-ended":
            has_finished = record["finished"]
        if record["event"] in ("frame-published", "frame-fetched"):
            origin = record.get("origin", config.name)
            version = (record["incarnation"], record["step"])
            stored[origin] = max(version, stored.get(origin, version))
    assert config.name in stored
    for origin, version in stored.items():
        # A site drops its own keyframe once a new one would be cheaper, and only makes that when asked, or as it finishes.
        frames = store.frames(origin) if origin == config.name and not has_finished else store.chain(origin)
        assert frames, f"all of {origin} is lost"
        newest = frames[-1].version
        assert (newest.incarnation, newest.step) >= version, (
            f"{origin} {version} is lost, {newest} is the newest"
        )
    store.close()
