"""`sum_bytes` and `sum_s`: a masked sum of a million numbers in float32, among 16 members that are all connected.

The nodes' own code runs in one process, in virtual time, so the time is processor time for each member, without that of the
links and the disk. `sum_s.growth` is the time for a million numbers, against four times that for a quarter of them.
"""

from __future__ import annotations

import time

import torch
from torch import Tensor, nn

from benchmarks.figure import print_figure
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.simulation.copies import Copies

NUM_MEMBERS = 16
NUM_NUMBERS = 1_000_000


class Member:
    """A `copies.Student` that adds its `part` once."""

    def __init__(self, join: Join, part: Tensor) -> None:
        self._steps = join(nn.Linear(1, 1)).sums.add("benchmark", part)
        self.total = torch.zeros(0)

    def update(self) -> bool:
        """Look for the total."""
        try:
            return next(self._steps) is None
        except StopIteration as end:
            self.total = end.value.tensor
            return False


def measure(num_numbers: int) -> tuple[float, float, bool, float]:
    """Seconds for each member; the most bytes that a member gets for a number of another, with all that goes with it;
    whether all have the same bits; and the largest error."""
    generator = torch.Generator().manual_seed(0)
    parts = {f"site{index}": torch.randn(num_numbers, generator=generator) for index in range(NUM_MEMBERS)}
    members: dict[str, Member] = {}
    copies = Copies(
        build_topology("full", list(parts)),
        lambda name, join: members.setdefault(name, Member(join, parts[name])),
        sums=SumsConfig(),
    )
    start_s = time.process_time()
    copies.run()
    duration_s = (time.process_time() - start_s) / NUM_MEMBERS
    num_bytes = max(
        sum(link.wire_from(peer).num_bytes_arrived for peer, link in site.links.items())
        for site in copies.network.sites.values()
    )
    first, *others = (member.total for member in members.values())
    error = float((first - torch.stack([*parts.values()]).double().sum(0)).abs().max())
    is_same = all(torch.equal(first, other) for other in others)
    return duration_s, num_bytes / (NUM_MEMBERS - 1) / num_numbers, is_same, error


def main() -> None:
    """Measure and print the figures."""
    torch.set_num_threads(1)
    quarter_s, *_ = measure(NUM_NUMBERS // 4)
    duration_s, num_bytes, is_same, error = measure(NUM_NUMBERS)
    on = f"{NUM_NUMBERS} numbers, {NUM_MEMBERS} members in virtual time"
    print_figure(
        "sum_bytes",
        round(num_bytes, 3),
        "bytes a number from each member",
        on=on,
        is_same=is_same,
        error=error,
    )
    growth = round(duration_s / (4 * quarter_s), 2)
    print_figure("sum_s", round(duration_s, 2), "s of processor time for each member", on=on, growth=growth)


if __name__ == "__main__":
    main()
