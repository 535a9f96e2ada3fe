"""The hooks by which a simulator runs a script on a simulated clock (*virtual time*). The script's process calls `enter`
before the script begins.

`join` then takes its exchange, its clock and its waits from there. Everything else is as under a real node.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from p2pcodistill.core.config.site import VIRTUAL_TIME_VARIABLE, LaunchSpec
from p2pcodistill.errors import NeedsRealNodesError

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.codistiller import CoreCodistiller
    from p2pcodistill.core.codistill.collaboration import Collaboration
    from p2pcodistill.core.codistill.progress import TrainingProgress
    from p2pcodistill.core.group.exchange import GroupExchange
    from p2pcodistill.core.group.job.attach import Attachment


class VirtualTime(Protocol):
    """The time of a site's only rank."""

    def clock(self) -> float:
        """The virtual seconds so far."""

    def sleep(self, duration_s: float) -> None:
        """Let this time pass, or a little more."""

    def end_update(self) -> None:
        """Let the time of the next update pass."""

    def connect(self, node: Any, /, **options: Any) -> GroupExchange:
        """The exchange with the simulated node. The arguments are those of `GroupExchange`."""

    def training_mode(self, progress: TrainingProgress, weight: float | None) -> Collaboration | None:
        """The mode of a baseline that only exists in simulations, if the arm is one. `weight` is that of `join`."""

    def begin(self, codistiller: CoreCodistiller) -> None:
        """`join` is about to return this `codistiller`."""


_entered: dict[int, Callable[[], VirtualTime]] = {}
"""By process id, since the children that a script forks inherit it."""


def enter(time: Callable[[], VirtualTime]) -> None:
    """From now on, this process joins in the time that this function returns."""
    _entered[os.getpid()] = time


def of(node: LaunchSpec | Attachment) -> VirtualTime | None:
    """The time of this rank; None if its `node` is real. Raises NeedsRealNodesError if the script trains in further
    processes, which the simulator is not connected to."""
    if VIRTUAL_TIME_VARIABLE not in os.environ or not isinstance(node, LaunchSpec):
        return None
    import torch.distributed as dist  # late: `enter` is called before the script imports torch

    time = _entered.get(os.getpid())
    if time is None or (dist.is_initialized() and dist.get_world_size() > 1):
        node.needs_node_path.touch()
        raise NeedsRealNodesError("a script that starts ranks of its own needs real nodes")
    return time()
