"""What `join` does at a site with `[sums]`."""

from p2pcodistill.assembly.joining import Joining
from p2pcodistill.federated.sums.asking import connect_sums
from p2pcodistill.federated.sums.summing import SumSetup


def join(joining: Joining) -> None:
    """Connect the codistiller's sums to the node."""
    table, exchange, is_private = joining.spec.sums, joining.exchange, joining.privacy is not None
    assert table is not None and exchange is not None, "a node has switched the feature on"
    joining.options["sums"] = SumSetup(table, connect_sums(exchange), is_private, joining.script.weight)
