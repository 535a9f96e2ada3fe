"""Which tests have their training processes forked by the package's fork server, and its templates for a whole run of tests.

Tests of how workers start and end, of what they import and of their memory are not listed. They start each process as
users do. So do tests in network namespaces. Forks share their seed of hashes, so one global model stays unlisted too:
that with the older relay in `test_firewalls.py`.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from helpers.monai_support import MONAI_LOADS

from p2pcodistill.simulation.forking import stand_in
from p2pcodistill.simulation.forking.startup import WHOLE_EXIT_VARIABLE as WHOLE_EXIT
from p2pcodistill.simulation.forking.template import CAN_FORK, Template

VARIABLE = "TESTS_FORK_SERVER"
"""Names a template's folder for `children/sitecustomize.py`. Without it, processes start as they do for users."""
FORKING = {
    "torch": [
        "tests/cards/test_training.py",
        "tests/consortium/study/test_mishaps.py",
        "tests/consortium/study/test_real_nodes.py",
        "tests/consortium/study/test_tutorial.py",
        "tests/consortium/test_tutorial.py",
        "tests/core/group/test_exchange.py::test_a_site_trains_one_model",
        "tests/core/group/test_exchange.py::test_the_node_learns_of_a_mistake",
        "tests/federated/privacy/test_ledger.py",
        "tests/gpu/test_collectives.py",
        "tests/integration/test_beginning_anew.py",
        "tests/integration/test_behind_nat.py",
        "tests/integration/test_catching_up.py",
        "tests/integration/test_codistillation_tutorial.py",
        "tests/integration/test_cross_site.py",
        "tests/integration/test_fault_processes.py::test_two_sites_are_cut_off",
        "tests/integration/test_final_result.py",
        "tests/integration/test_finished_teacher.py",
        "tests/integration/test_firewalls.py::test_sites_that_only_dial_out",
        "tests/integration/test_global_model.py",
        "tests/integration/test_gpu_check_at_nodes.py",
        "tests/integration/test_hostile_peer.py",
        "tests/integration/test_jobs.py::test_a_job_teaches_and_learns",
        "tests/integration/test_lifecycle.py::test_what_only_the_user_can_mend",
        "tests/integration/test_main_job.py",
        "tests/integration/test_member_without_peers.py",
        "tests/integration/test_next_month.py",
        "tests/integration/test_other_ranks.py",
        "tests/integration/test_pretraining_drill.py",
        "tests/integration/test_reload.py",
        "tests/integration/test_second_attempt.py::test_a_neighbour_waits",
        "tests/integration/test_second_start.py",
        "tests/integration/test_simulated_script.py",
        "tests/integration/test_stored_site.py",
        "tests/integration/test_strange_peers.py",
        "tests/integration/test_table.py",
        "tests/integration/test_two_sites.py",
        "tests/integration/test_unequal_sites.py",
        "tests/integration/test_unlike_models.py",
        "tests/integration/test_warnings.py",
        "tests/notebook/test_running.py::test_a_site_in_a_notebook_fits",
    ],
    "transformers": [
        "tests/core/strategies/test_written_text.py",
        "tests/integration/test_cross_site_trainers.py",
        "tests/integration/test_example_files.py",
        "tests/integration/test_fine_tuning.py",
        "tests/integration/test_head_or_steps.py",
        "tests/integration/test_pretraining_tutorial.py",
        "tests/integration/test_results.py",
        "tests/integration/test_sums.py",
        "tests/integration/test_trainer.py",
        "tests/training/tasks/text_classification/test_stored_run.py",
        "tests/transformers/test_head.py",
        "tests/transformers/test_resuming_on_ranks.py",
        "tests/transformers/test_saved_model_on_ranks.py",
    ],
}
"""For each server, how the ids of its tests begin."""
_ALWAYS_IMPORTED = [
    "torch._dynamo",  # every optimizer loads it
    "torch.distributed.run",
    "sklearn.datasets",  # the digits of the examples
    "p2pcodistill.assembly.joining",
    "p2pcodistill.training.trainer.loop",
]
_IMPORTED = {
    "torch": [],
    "transformers": ["peft", "transformers.trainer", "bitsandbytes", "lightning", *["monai"] * MONAI_LOADS],
}
"""What each server adds. PEFT loads bitsandbytes with its first adapter."""
_RUNNING = "TESTS_RUNNING_FORK_SERVER_"
"""Followed by a server's name: its folder. The workers of xdist inherit these variables."""


@contextlib.contextmanager
def serving(*modules: str, variable: str = VARIABLE) -> Iterator[None]:
    """Run a template that imports `modules` in the present environment, once a test needs it."""
    if not CAN_FORK:
        yield
        return
    imports = [f"import {module}" for module in ("torch", *modules, *_ALWAYS_IMPORTED)]
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(VARIABLE, raising=False)
        with Template(imports, os.environ, is_lazy=True, is_detached=True) as template:
            patch.setenv(variable, template.folder)
            yield


def working_pid(pid: int) -> int:
    """The fork of the stand-in with this `pid`; for any other process, `pid` itself."""
    return stand_in.working_pid(os.environ[VARIABLE], pid) if VARIABLE in os.environ else pid


def leaves_of(process: psutil.Process) -> list[psutil.Process]:
    """The ranks below a node, as the processes that do their work."""
    worker = psutil.Process(working_pid(process.pid))
    children = worker.children()
    if worker != process and "p2pcodistill.core.group.torchrun" not in process.cmdline():
        children = []  # those of a rank
    return [leaf for child in children for leaf in leaves_of(child)] or [worker]


def server_pids() -> list[int]:
    """That of the template which forks for this process, if there is one."""
    return [int(Path(os.environ[VARIABLE], "pid").read_text())] if VARIABLE in os.environ else []


def start_servers(config: pytest.Config) -> None:
    """Start the servers that end with this run."""
    servers = contextlib.ExitStack()
    config.add_cleanup(servers.close)
    for name, modules in _IMPORTED.items():
        servers.enter_context(serving(*modules, variable=_RUNNING + name))


def environment(server: str = "torch") -> dict[str, str]:
    """What a process needs in its environment to be forked."""
    if folder := os.environ.get(_RUNNING + server):
        return {VARIABLE: folder}
    return {}


def prepare(item: pytest.Item) -> None:
    """Let the processes that this test and its fixtures start be forked, if it is listed.

    A process can still crash while its modules are taken apart, so the forks of smoke tests and drills do not skip that.
    """
    os.environ.pop(VARIABLE, None)
    os.environ.pop(WHOLE_EXIT, None)
    if item.get_closest_marker("smoke") or item.get_closest_marker("soak"):
        os.environ[WHOLE_EXIT] = "1"
    for server, tests in FORKING.items():
        if item.nodeid.startswith(tuple(tests)):
            os.environ.update(environment(server))
