"""Python runs this first in all processes that tests start. With TESTS_FORK_SERVER, a script or a module that trains runs as
a fork; see `helpers/forking.py`. But for `pacing.py` and `processor.py`, they run the libraries that users run."""

import os
import sys

from pacing import REFERENCE_LOOP, pace
from processor import hide_bfloat16

_arguments = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
_may_fork = "TESTS_FORK_SERVER" in os.environ and os.environ.get("OMP_NUM_THREADS") == "1"  # as in the server
_trains = _arguments[:2] in (
    REFERENCE_LOOP,
    ["-m", "benchmarks.gpu_check.habits.script"],
    ["-m", "p2pcodistill.core.group.torchrun"],
)
if "p2pcodistill.simulation.forking.server" in sys.modules:  # this is a fork
    # Gloo's network thread spins while another thread holds a connection, so it must not preempt that thread.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
else:
    if _may_fork and (_trains or "".join(_arguments[:1]).endswith(".py")):
        from p2pcodistill.simulation.forking.stand_in import hand_over

        hand_over(os.environ["TESTS_FORK_SERVER"], _arguments)
    hide_bfloat16()
pace(_arguments)
