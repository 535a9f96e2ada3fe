"""`exchange_100m_s`, `exchange_100m_delta_s`: a checkpoint of 100 M parameters from one site's rank to the other's.

Two nodes run on loopback, with CURVE on the link. The clock starts when rank 0 of one site hands an fp32 snapshot to its
exchange, and stops when rank 0 of the other site has the decoded teacher. In between, the frame is cast and compressed;
hashed, signed and stored durably by one node; announced; fetched, verified and stored durably by the other; decompressed and
checksummed. Both ranks read the same monotonic clock. Copying the snapshot happens on the training thread before that, and
is reported separately (`snapshot_copy_s`). `stages_s` says where the time went, according to the nodes' events.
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
from benchmarks.site_pair import SITES, run_nodes, write_node_files

NUM_EXCHANGES = 5
NUM_WARM_UPS = 2  # a chain's first frame is a keyframe; the first delta frame touches its buffers
_POLL_S = 0.002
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
            "s from snapshot to decoded teacher",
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
        settings = {"frames": {"delta": delta, "keyframe": "fp16"}, "max_frame_bytes": 1 << 30}
        write_node_files(folder, "benchmarks.exchange_100m", settings)
        run_nodes(folder, timeout_s=_TIMEOUT_S)
        sent, received = (json.loads((folder / f"{site}.json").read_text()) for site in SITES)
        file_system = file_system_of(folder)
        published = _events(folder / SITES[0], "frame-published")
        fetched = _events(folder / SITES[1], "frame-fetched")
    seconds = [end - start for start, end in zip(sent["published_s"], received["decoded_s"], strict=True)]
    return sent | {
        "exchanges_s": seconds[NUM_WARM_UPS:],
        "num_frame_bytes": published[-1]["num_bytes"],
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
    import torch

    from benchmarks.large_model import LargeModel
    from p2pcodistill.assembly.joining import read_group_spec
    from p2pcodistill.core.group.exchange import GroupExchange

    spec = read_group_spec()
    assert spec is not None
    torch.set_num_threads(spec.group.num_threads)
    result_path = Path(sys.argv[1])
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=1 << 30)
    if spec.site == SITES[0]:
        result = _publish(exchange, LargeModel(), result_path.parent)
    else:
        result = _receive(exchange, result_path.parent)
    result_path.write_text(json.dumps(result))
    exchange.close()


def _publish(exchange: Any, model: Any, folder: Path) -> dict[str, Any]:
    from benchmarks.large_model import num_parameters
    from p2pcodistill.core.checkpoint.snapshot import take_snapshot

    published_s, copies_s = [], []
    for step in range(1, NUM_WARM_UPS + NUM_EXCHANGES + 1):
        model.change()
        start_s = time.monotonic()
        snapshot = take_snapshot(model, step)
        published_s.append(time.monotonic())
        copies_s.append(published_s[-1] - start_s)
        exchange.publish(snapshot)
        del snapshot
        _wait_for(folder / f"decoded-{step}")
    return {"published_s": published_s, "copies_s": copies_s, "num_parameters": num_parameters(model)}


def _receive(exchange: Any, folder: Path) -> dict[str, Any]:
    decoded_s = []
    for step in range(1, NUM_WARM_UPS + NUM_EXCHANGES + 1):
        offer = None
        while offer is None or offer.step < step:
            time.sleep(_POLL_S)
            offer = exchange.inbox().offers.get(SITES[0])
        reference = exchange.prepare(offer).result()
        decoded_s.append(time.monotonic())
        assert reference.step == step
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
