"""Runs jobs of a scenario in virtual time: `python -m p2pcodistill.simulation.virtual.job`.

A job leaves the same files as real nodes (see `simulation.files`), except for the stores of frames. Timestamps in the logs
are virtual seconds from the start of the job.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import io
import os
import select
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.faults import impostor_of
from p2pcodistill.simulation.files import NodeFiles, write_node_files
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.processes.machines import add_impostor
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.gpus import only_gpus, visible_gpus
from p2pcodistill.simulation.scripts.memory import Footprint, require_room
from p2pcodistill.simulation.synthetic.job import SyntheticJob
from p2pcodistill.simulation.virtual.forked.failures import note_failure
from p2pcodistill.simulation.virtual.forked.probe import Probe, read_footprint
from p2pcodistill.simulation.virtual.forked.template import SCRIPTS_VARIABLE, ScriptSetup
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.training.config.common_keys import pretrained_of
from p2pcodistill.training.tasks.folder import task_module

_FIRST_PORT = 5600
"""Nobody listens there, but node files need an address."""
_LOOK_INTERVAL_S = 0.05


def main(arguments: Sequence[str]) -> int:
    """Run the jobs requested on standard input side by side, each in a fork of this process, until that input ends.
    Jobs that still run then get SIGTERM.

    A request is a line with the job's index in `make_jobs`, its seat, its number of threads and the file for its output. The
    answer, a line on standard output, is that index and the exit status. `arguments` are the PID of the process to die with,
    and the run folder.
    """
    parent, folder = arguments
    die_with_parent(int(parent))
    scenario = load_scenario(Path(folder, SCENARIO_FILE))
    # Imports leave next to no garbage, and each job that searched them for some would copy their memory.
    gc.disable()
    if scenario.has_script:  # its template has torch
        importlib.import_module("p2pcodistill.simulation.virtual.forked.job")
    elif scenario.synthetic is None and sys.platform == "linux":  # elsewhere, torch may not outlive a fork
        _import_libraries(scenario)
    gc.freeze()
    if "triton" in sys.modules:  # it would report its frozen objects as leaks
        atexit.register(gc.unfreeze)
    gc.enable()
    worker_pid = os.getpid()
    requests = io.FileIO(sys.stdin.fileno(), closefd=False)  # a buffer would hide requests from `select`
    running: dict[int, str] = {}  # the index by the PID
    while True:
        for pid in [*running]:
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if has_ended:
                print(running.pop(pid), os.waitstatus_to_exitcode(status), flush=True)
        if not select.select([requests], [], [], _LOOK_INTERVAL_S)[0]:
            continue
        if not (request := requests.readline()):
            for pid in running:
                os.kill(pid, signal.SIGTERM)
            for pid in running:  # they would die with this process
                os.waitpid(pid, 0)
            return 0
        index, seat, num_threads, log = request.decode().rstrip("\n").split(" ", 3)
        if (pid := os.fork()) == 0:
            die_with_parent(worker_pid)
            _print_to(Path(log))
            if scenario.synthetic is None and not scenario.has_script:
                take_gpu(int(seat))
            status = do_job(scenario, Path(folder), int(index), num_threads=int(num_threads), seat=int(seat))
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(status)  # as a real rank does: to take all modules apart can take longer than the job
        running[pid] = index


def _import_libraries(scenario: ScenarioConfig) -> None:
    """Import what all jobs need, with the parts of torch that its first optimizer loads. This saves each job seconds."""
    import torch

    torch.optim.SGD([torch.zeros(1)])
    importlib.import_module("p2pcodistill.simulation.virtual.training_job")
    task_module(scenario.task.name)
    # PEFT may import libraries that initialise CUDA, which no fork can use afterwards.
    if pretrained_of(scenario.task) and not torch.cuda.device_count():
        with contextlib.suppress(ImportError):  # the job says what to install
            importlib.import_module("peft")


def take_gpu(number: int) -> None:
    """If the machine has several GPUs, let this process see only one of them, which depends on `number`."""
    gpus = visible_gpus()  # does not initialise CUDA, see _FORKABLE in pool.py
    if len(gpus) > 1:
        os.environ.update(only_gpus(gpus[number % len(gpus)]))


def _print_to(log: Path) -> None:
    with log.open("ab") as printed, Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), sys.stdin.fileno())
        for stream in (sys.stdout, sys.stderr):
            os.dup2(printed.fileno(), stream.fileno())


def do_job(scenario: ScenarioConfig, folder: Path, index: int, *, num_threads: int, seat: int = 0) -> int:
    """Run a job of the run folder's `scenario` and return its exit status: 0, or 2 with one line on standard error. Why a
    script has failed is also left for `take_failure`."""
    job = replace(make_jobs(scenario)[index], num_threads=num_threads)
    try:
        run_job(job, scenario, folder, seat=seat)
    except UserError as error:
        print(f"p2pcodistill: {error}", file=sys.stderr)
        if scenario.has_script:
            note_failure(job, folder, error)
        return 2
    return 0


def run_job(job: Job, scenario: ScenarioConfig, folder: Path, *, seat: int = 0) -> None:
    """Run all sites of `job`. `scenario` is that of the run folder."""
    logs = VirtualLogs()
    try:
        if scenario.has_script:
            _run_scripts(job, scenario, folder, logs, seat)
        elif scenario.synthetic is None:
            _train(job, scenario, folder, logs)
        else:
            SyntheticJob(job, scenario, folder, logs).run()
    finally:
        logs.flush()


def _lay_out(job: Job, scenario: ScenarioConfig, folder: Path) -> dict[str, NodeFiles]:
    """Write the files of each machine, be it a site's or an impostor's."""
    addresses = [loopback(_FIRST_PORT + index) for index in range(len(job.sites))]
    places = {place.site: place for place in write_node_files(job, scenario, folder, addresses=addresses)}
    for fault in scenario.of_arm(job.arm).faults:
        for name in fault.sites if fault.kind == "impostor" else ():
            places[impostor_of(name)] = add_impostor(places[name], port=_FIRST_PORT + len(places))
    return places


def _run_scripts(job: Job, scenario: ScenarioConfig, folder: Path, logs: VirtualLogs, seat: int) -> None:
    from p2pcodistill.simulation.virtual.forked.job import ForkedJob  # late: no other job needs it

    setup = ScriptSetup.model_validate_json(os.environ.pop(SCRIPTS_VARIABLE))

    def check(footprint: Footprint) -> None:
        for arm in scenario.arms:  # all that have to run, so that none is refused hours later
            if arm.name == job.arm.name or arm.name not in scenario.report.extra_arms:
                require_room(footprint, scenario, arm)

    probe = None
    if scenario.virtual.probes_memory:
        if (footprint := read_footprint(setup.template)) is None:
            probe = Probe(setup.template, setup.gpus, len(scenario.sites), check)
        else:
            check(footprint)
            setup = setup.model_copy(update={"gpus": footprint.gpus or setup.gpus})
    places = _lay_out(job, scenario, folder)
    ForkedJob(job, scenario, folder, places, logs, setup=setup, seat=seat, probe=probe).run()


def _train(job: Job, scenario: ScenarioConfig, folder: Path, logs: VirtualLogs) -> None:
    import torch  # late, with all that trains: synthetic jobs do not need it

    from p2pcodistill.core.distributed.devices import waiting_for_events
    from p2pcodistill.simulation.virtual.training_job import TrainingJob

    places = _lay_out(job, scenario, folder)
    torch.set_num_threads(job.num_threads)
    with waiting_for_events():
        if job.arm.of_kind.module is None:
            TrainingJob(job, scenario.of_arm(job.arm), folder, places, logs).run()
        else:
            from p2pcodistill.simulation.arms.run import ArmRun, run_arm

            run_arm(ArmRun(job, scenario, folder, places, logs))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
