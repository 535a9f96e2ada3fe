"""`node_thread`: what an exchange costs the node's main thread, which no further core can relieve.

    python -m benchmarks node_thread [CHECKOUT]      # also against the package in that checkout of 0.12.0 or later

Of two real nodes on loopback, one publishes frames of the size of a large model's fragments, and the other fetches them. An
exchange with one neighbour costs a node both. Times are processor times of the main threads, on Linux, and the median of
several rounds, in which the checkouts take turns. The unit is the time of hashing a frame in this process.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from benchmarks.figure import print_figure
from benchmarks.origin import ROOT
from benchmarks.sites import bulk
from benchmarks.sites.site_pair import SITES, running_nodes
from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES, digest_chunks

FRAME_BYTES = 16 << 20
FRAMES_PER_ROUND = 4
NUM_ROUNDS = 15
BITS_PER_WEIGHT = 3.4
"""Of a checkpoint that is averaged, early in a run."""


def _clocks_s(pids: list[int]) -> list[float]:
    """The time of each one's main thread, and then that of all their threads together."""
    main_s = [int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9 for pid in pids]
    return [*main_s, sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)]


@contextlib.contextmanager
def _pair(checkout: Path) -> Iterator[Callable[[], list[float]]]:
    """Gives a function that plays a round, and returns its `_clocks_s` for each byte, with the sender first."""
    prefix = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={os.pathsep.join(map(str, [checkout, ROOT]))}"]
    with tempfile.TemporaryDirectory() as temporary:
        folder, numbers = Path(temporary), itertools.count(1)
        bulk.prepare_nodes(folder, FRAME_BYTES)
        with running_nodes(folder, prefix_of=lambda _: prefix) as nodes:
            pids = [node.pid for node in nodes.values()]

            def send(number: int) -> None:
                bulk.publish(folder, number)
                fetched = functools.partial(bulk.events_of, folder / SITES[1], "frame-fetched")
                bulk.wait_for(lambda: len(fetched()) == number, "a frame arrives", poll_s=0.02)

            def play() -> list[float]:
                before_s = _clocks_s(pids)
                for _ in range(FRAMES_PER_ROUND):
                    send(next(numbers))
                return [
                    (now_s - since_s) / (FRAMES_PER_ROUND * FRAME_BYTES)
                    for now_s, since_s in zip(_clocks_s(pids), before_s, strict=True)
                ]

            play()  # the nodes start, and measure their link
            yield play


def _hashing_s() -> float:
    frame = os.urandom(FRAME_BYTES)
    start_s = time.thread_time()
    digest_chunks(frame, DEFAULT_CHUNK_BYTES)
    return (time.thread_time() - start_s) / FRAME_BYTES


def main() -> None:
    """Measure, and print the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("checkout", nargs="?", type=Path)
    other = parser.parse_args().checkout
    if other and not (other / "p2pcodistill").is_dir():
        parser.error(f"{other} is no checkout of p2pcodistill")
    with contextlib.ExitStack() as stack:
        plays = [stack.enter_context(_pair(each.absolute())) for each in (ROOT, other) if each]
        rounds = [(_hashing_s(), *(play() for play in plays)) for _ in range(NUM_ROUNDS)]
    hashing_s, *of_checkouts = zip(*rounds, strict=True)
    (sending_s, receiving_s, all_s), *others = (
        [statistics.median(clock) for clock in zip(*each, strict=True)] for each in of_checkouts
    )
    main_s, ratios = sending_s + receiving_s, {}
    for *their_main_s, their_all_s in others:
        ratios["against_checkout"] = round(main_s / sum(their_main_s), 2)
        ratios["all_threads_against_checkout"] = round(all_s / their_all_s, 2)
    print_figure(
        "node_thread",
        round(main_s / statistics.median(hashing_s), 1),
        "times as long as hashing",
        on=f"frames of {FRAME_BYTES >> 20} MiB between two nodes on loopback",
        sending_ns_per_byte=round(1e9 * sending_s, 2),
        receiving_ns_per_byte=round(1e9 * receiving_s, 2),
        ns_per_weight=round(1e9 * main_s * BITS_PER_WEIGHT / 8, 2),
        **ratios,
    )


if __name__ == "__main__":
    main()
