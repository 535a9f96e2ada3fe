"""Which tests have their training processes forked by `children/fork_server.py`, and that server for a whole run of tests.

Tests that kill, stop, count or measure workers are not listed. They start each process as users do.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from children.fork_server import VARIABLE

FORKING = {
    "tests/consortium/test_tutorial.py",
    "tests/consortium/cards/test_training.py",
    "tests/integration/test_codistillation_tutorial.py",
    "tests/integration/test_fine_tuning.py",
    "tests/integration/test_global_model.py",
    "tests/integration/test_head_or_steps.py",
    "tests/integration/test_other_ranks.py",
    "tests/integration/test_pretraining_drill.py",  # it finds the forks that it kills
    "tests/integration/test_pretraining_tutorial.py",
    "tests/integration/test_simulated_script.py",
    "tests/integration/test_stored_site.py",
    "tests/integration/test_sums.py",
    "tests/integration/test_table.py",
    "tests/integration/test_trainer.py",
    "tests/integration/test_unlike_models.py",
}
_RUNNING = "TESTS_RUNNING_FORK_SERVER"
"""The server's folder. The workers of xdist inherit this variable."""


def start_server(config: pytest.Config) -> None:
    """Start the server, which ends with this run. Only Linux lets PyTorch outlive a fork."""
    if sys.platform != "linux":
        return
    folder = tempfile.mkdtemp(prefix="forks-")
    command = [sys.executable, "-u", Path(__file__).parents[1] / "children" / "fork_server.py", folder]
    starter = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
    )
    assert starter.wait() == 0 and starter.stdin is not None
    config.add_cleanup(lambda: shutil.rmtree(folder))
    config.add_cleanup(starter.stdin.close)
    os.environ[_RUNNING] = folder


def environment() -> dict[str, str]:
    """What a process needs in its environment to be forked."""
    return {VARIABLE: os.environ[_RUNNING]} if _RUNNING in os.environ else {}


def prepare(item: pytest.Item) -> None:
    """Let the processes that this test and its fixtures start be forked, if its file is listed."""
    os.environ.pop(VARIABLE, None)
    if item.nodeid.partition("::")[0] in FORKING:
        os.environ.update(environment())
