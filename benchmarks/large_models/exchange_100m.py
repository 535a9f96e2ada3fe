"""`exchange_100m_s`, `exchange_100m_delta_s`: a checkpoint of 100 M parameters from one site's rank to the other's.

Two nodes run on loopback, with CURVE on the link, and both scripts call `join`, so the model travels in fragments. The clock
starts when `codistiller.step()` has copied the fp32 weights at one site (`snapshot_copy_s`), and stops when the other site
has loaded them into its teacher. In between, each fragment is cast and compressed; hashed, signed and stored durably by one
node; announced; fetched, verified and stored durably by the other; decompressed and checksummed. Both ranks read the
same monotonic clock. `stages_s` has the time until the last frame is published, and what fetching and decoding add.
"""

from __future__ import annotations

import itertools
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.figure import file_system_of, print_figure
from benchmarks.sites.site_pair import SITES, run_nodes, write_node_files

NUM_EXCHANGES = 5
NUM_WARM_UPS = 2  # a chain's first frame is a keyframe; the first delta frame touches its buffers
_POLL_S = 0.01
_IDLE_POLL_S = 0.1  # of the rank that is not timed
_TIMEOUT_S = 300.0


def main() -> None:
    """Measure keyframes and ternary delta frames; print both figures."""
    for figure, delta in (("exchange_100m_s", "off"), ("exchange_100m_delta_s", "ternary")):
        result = measure(delta)
        value = statistics.median(result["exchanges_s"])
        print_figure(
            figure,
            round(value, 3),
            "s from snapshot to loaded teacher",
            on=f"two nodes on loopback, CURVE, {result['num_parameters']} fp32 parameters of normal distribution, "
            f"{'keyframes' if delta == 'off' else f'{delta} delta frames, each 6.5 % from the last'}, median of "
            f"{NUM_EXCHANGES}, run folders on {result['file_system']}",
            exchanges_s=[round(seconds, 3) for seconds in result["exchanges_s"]],
            frame_mb=round(result["num_frame_bytes"] / 1e6, 1),
            snapshot_copy_s=round(result["snapshot_copy_s"], 3),
            stages_s=result["stages_s"],
        )


def measure(delta: str) -> dict[str, Any]:
    """Run both nodes with these delta frames; returns what the workers measured."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        settings = {
            "frames": {"delta": delta, "keyframe": "fp16"},
            "codistillation": {"burn_in_steps": 0, "exchange_interval_steps": 1},
        }
        write_node_files(folder, "benchmarks.large_models.exchange_100m", settings)
        run_nodes(folder, timeout_s=_TIMEOUT_S)
        sent, received = (json.loads((folder / f"{site}.json").read_text()) for site in SITES)
        file_system = file_system_of(folder)
        published = _events(folder / SITES[0], "frame-published")
        fetched = _events(folder / SITES[1], "frame-fetched")
    if not published[0].get("is_fragment"):
        raise RuntimeError("the model has not travelled in fragments")
    last_step = NUM_WARM_UPS + NUM_EXCHANGES
    num_bytes = sum(event["num_bytes"] for event in published if event["step"] == last_step)
    published, fetched = (
        [*{event["step"]: event for event in events}.values()] for events in (published, fetched)
    )
    seconds = [end - start for start, end in zip(sent["published_s"], received["decoded_s"], strict=True)]
    return sent | {
        "exchanges_s": seconds[NUM_WARM_UPS:],
        "num_frame_bytes": num_bytes,
        "file_system": file_system,
        "snapshot_copy_s": statistics.median(sent["copies_s"]),
        "stages_s": _stages(sent["published_s"], published, fetched, received["decoded_s"]),
    }


def _events(run_folder: Path, name: str) -> list[dict[str, Any]]:
    events = map(json.loads, (run_folder / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == name]


def _stages(
    handed_over_s: list[float],
    published: list[dict[str, Any]],
    fetched: list[dict[str, Any]],
    decoded_s: list[float],
) -> dict[str, float]:
    """Median seconds until the node had published the frame, until the other node had it, and until it was decoded."""
    to_monotonic_s = time.monotonic() - time.time()
    published_s, fetched_s = (
        [event["time_unix_s"] + to_monotonic_s for event in events] for events in (published, fetched)
    )
    times_s = [handed_over_s, published_s, fetched_s, decoded_s]
    return {
        name: round(statistics.median(b - a for a, b in list(zip(*pair, strict=True))[NUM_WARM_UPS:]), 3)
        for name, pair in zip(("publish", "fetch", "decode"), itertools.pairwise(times_s), strict=True)
    }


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

    published_s, copies_s = [], []
    for step in range(1, NUM_WARM_UPS + NUM_EXCHANGES + 1):
        model.change()
        start_s = time.monotonic()
        codistiller.step()
        published_s.append(time.monotonic())
        copies_s.append(published_s[-1] - start_s)
        _wait_for(folder / f"decoded-{step}")
    return {"published_s": published_s, "copies_s": copies_s, "num_parameters": num_parameters(model)}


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


if __name__ == "__main__":
    main()
