"""Real sites on this machine, for async tests.

`federation` has what tests call. It makes each node's command with `commands`, and follows it with `watched`.
"""

from p2pcodistill.testing.federation import Site, Sites, sites
from p2pcodistill.testing.watched import Result

__all__ = ["Result", "Site", "Sites", "sites"]
