"""The process of one job in virtual time. Its arguments are the run folder, the job's index in `make_jobs`, its seat, and
its number of threads."""

from __future__ import annotations

import os
import stat
import sys
import threading
from pathlib import Path
from typing import NoReturn

from p2pcodistill.simulation.virtual.job import do_job, scenario_in, take_gpu


def main() -> NoReturn:
    """Run the job, and exit with its status."""
    folder, (index, seat, num_threads) = sys.argv[1], map(int, sys.argv[2:])
    if stat.S_ISFIFO(os.fstat(0).st_mode):  # a fork's template does this for it
        threading.Thread(target=_end_with_input, name="owner", daemon=True).start()
    scenario = scenario_in(folder)
    if scenario.synthetic is None and not scenario.has_script:
        take_gpu(seat)
    status = do_job(scenario, Path(folder), index, num_threads=num_threads, seat=seat)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)  # as a real rank does: to take all modules apart can take longer than the job


def _end_with_input() -> NoReturn:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    main()
