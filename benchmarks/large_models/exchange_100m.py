"""Our side of `exchange_vs_hivemind`: a keyframe of 100 M parameters from one site's rank to the other's.

Two nodes run on loopback, with CURVE on the link, and both scripts call `join`, so the model travels in fragments. The clock
starts when `codistiller.step()` has copied the fp32 weights at one site, and stops when the other site
has loaded them into its teacher. In between, each fragment is cast and compressed; hashed, signed and stored durably by one
node; announced; fetched, verified and stored durably by the other; decompressed and checksummed. Both ranks read the
same monotonic clock.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.sites.bulk import events_of
from benchmarks.sites.site_pair import SITES, run_nodes, write_node_files

NUM_EXCHANGES = 5
NUM_WARM_UPS = 1
_POLL_S = 0.01
_IDLE_POLL_S = 0.1  # of the rank that is not timed
_TIMEOUT_S = 300.0


def measure() -> dict[str, Any]:
    """Run both nodes; returns what the workers measured."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        settings = {
            "frames": {"delta": "off", "keyframe": "fp16"},
            "codistillation": {"burn_in_steps": 0, "exchange_interval_steps": 1},
        }
        write_node_files(folder, "benchmarks.large_models.exchange_100m", settings)
        run_nodes(folder, timeout_s=_TIMEOUT_S)
        sent, received = (json.loads((folder / f"{site}.json").read_text()) for site in SITES)
        published = events_of(folder / SITES[0], "frame-published")
    if not published[0].get("is_fragment"):
        raise RuntimeError("the model has not travelled in fragments")
    seconds = [end - start for start, end in zip(sent["published_s"], received["decoded_s"], strict=True)]
    return {"exchanges_s": seconds[NUM_WARM_UPS:], "num_parameters": sent["num_parameters"]}


def worker() -> None:
    """The training script of both sites: the first publishes, the second receives. Files in the folder keep them in step."""
    from benchmarks.large_models.large_model import LargeModel
    from p2pcodistill import join

    result_path = Path(sys.argv[1])
    model = LargeModel()
    codistiller = join(model)
    if result_path.stem == SITES[0]:
        result = _publish(codistiller, model, result_path.parent)
    else:
        result = _receive(codistiller, result_path.parent)
    result_path.write_text(json.dumps(result))
    codistiller.close()


def _publish(codistiller: Any, model: Any, folder: Path) -> dict[str, Any]:
    from benchmarks.large_models.large_model import num_parameters

    published_s = []
    for step in range(1, NUM_WARM_UPS + NUM_EXCHANGES + 1):
        model.change()
        codistiller.step()
        published_s.append(time.monotonic())
        _wait_for(folder / f"decoded-{step}")
    return {"published_s": published_s, "num_parameters": num_parameters(model)}


def _receive(codistiller: Any, folder: Path) -> dict[str, Any]:
    """This site makes no step, so it sends nothing."""
    decoded_s = []
    for step in range(1, NUM_WARM_UPS + NUM_EXCHANGES + 1):
        while [version.step for version in codistiller.teacher_versions.values()] != [step]:
            time.sleep(_POLL_S)
            codistiller.context.link.sync(0)
        decoded_s.append(time.monotonic())
        (folder / f"decoded-{step}").touch()
    return {"decoded_s": decoded_s}


def _wait_for(path: Path) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not path.exists():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the other site did not write {path.name}")
        time.sleep(_IDLE_POLL_S)
