"""Runs a federation of real nodes on this machine, for async tests of a training script.

`federation` is the API. It builds each node's command line with `commands` and `graphs`, runs it as a `node_process`, and
reads its events with `watched`. `templates` keeps the processes from which ranks are forked, and `alarms` hooks into
pytest-timeout.
"""

from p2pcodistill.testing.federation import Site, Sites, sites
from p2pcodistill.testing.watched import Result

__all__ = ["Result", "Site", "Sites", "sites"]
