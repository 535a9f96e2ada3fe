"""A site's node: it has the network and the store, and no torch. Begin with `process`."""

from p2pcodistill.core.node.process import Node, Outcome

__all__ = ["Node", "Outcome"]
