"""`resent_bytes`: how much is sent twice if the receiving node is killed in the middle of a transfer and restarted.

The student fetches through the simulator's relay (100 Mbit/s, 40 ms round trip). When half of the frame has passed, its node
is killed (SIGKILL), and a new one continues in its run folder. Everything that the relay carried beyond the frame itself
counts as sent twice, including headers and control messages. Expect at most one window: 2.25 times what the link holds,
including the chunk on its way.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from benchmarks.figure import print_figure
from benchmarks.sites.bulk import events_of, linked_nodes, publish, wait_for
from benchmarks.sites.site_pair import SITES, start_node
from p2pcodistill.simulation.processes.shaping import LinkShape

NUM_BYTES = 64 << 20
SHAPE = LinkShape(bandwidth_mbit=100.0, latency_ms=20.0)


def main() -> None:
    """Measure and print the figure."""
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(_measure(Path(name)))


async def _measure(folder: Path) -> None:
    student = SITES[1]
    async with linked_nodes(folder, NUM_BYTES, SHAPE) as (link, nodes):
        publish(folder, 1)
        await asyncio.to_thread(wait_for, lambda: link.num_bytes_forwarded >= NUM_BYTES // 2, "half")
        nodes[student].kill()
        nodes[student].wait()
        num_bytes_at_cut = link.num_bytes_forwarded
        nodes[student] = start_node(folder, student)
        [fetched] = await asyncio.to_thread(
            wait_for, lambda: events_of(folder / student, "frame-fetched"), "the rest"
        )
        num_bytes = link.num_bytes_forwarded
    num_resent_bytes = num_bytes - fetched["num_bytes"]
    print_figure(
        "resent_bytes",
        num_resent_bytes,
        "bytes",
        on=f"{NUM_BYTES >> 20} MiB through a relay of 100 Mbit/s and 40 ms round trip; the receiving node killed after "
        "half, and restarted; headers and control messages in both directions count as sent twice",
        share_at_cut=round(num_bytes_at_cut / NUM_BYTES, 3),
    )


if __name__ == "__main__":
    main()
