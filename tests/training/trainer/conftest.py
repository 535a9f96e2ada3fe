"""The reference loop runs against the same stub of a node as the ranks' exchange."""

from core.group.conftest import launch, sigterm_as_before, spec, stub_node

__all__ = ["launch", "sigterm_as_before", "spec", "stub_node"]
