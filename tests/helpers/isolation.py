"""Gives a run of tests the same surroundings for every user: its own variables, home and temporary folder."""

import atexit
import contextlib
import locale
import os
import re
import shutil
import signal
import site
import sys
import tempfile
import time
from pathlib import Path

import pytest

_KEPT = re.compile(
    r"PATH|(DY)?LD_\w+|PYTHON(PATH|HOME|NOUSERSITE)|USER|LOGNAME"  # without these, programs may not start
    r"|(PYTEST|TESTS|COVERAGE)_\w+|PY_COLORS|CI|DRILL_SEED"  # meant for the tests
    r"|HF_ENDPOINT|HF_HUB_(\w+_TIMEOUT|DISABLE_XET)|SSL_CERT_\w+|\w+_CA_BUNDLE"  # some slow tests download a model
    r"|OPENBLAS_(CORETYPE|L2_SIZE)|NVPL_\w+|ATEN_CPU_CAPABILITY|ONEDNN_MAX_CPU_ISA|MKL_ENABLE_INSTRUCTIONS"  # kernels
)
_FIXED = {
    "LANG": "C.UTF-8",
    "TZ": "UTC",
    "OMP_NUM_THREADS": "1",  # several processes share the cores
    "CUDA_VISIBLE_DEVICES": "",  # tests expect exact numbers, and may have more ranks than a machine has GPUs
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",  # or datasets would report each local file that it loads
    "GIT_CONFIG_NOSYSTEM": "1",
}
_SHORT_AND_PLAIN = re.compile(r"[a-zA-Z0-9_/-]{1,16}")
"""Tests type their `tmp_path` into commands, and put sockets there, whose paths are limited to 107 bytes."""
_MAX_TIMEOUT_S = 24 * 3600
"""httpcore2 2.19 cannot connect with a timeout of more than 24 days, which overflows in `poll`."""
_CHILDREN = Path(__file__).parents[1] / "children"


class Isolation:
    """A plugin, to be made before any library reads its settings. The workers of xdist inherit what it sets."""

    def __init__(self) -> None:
        usual = os.path.realpath(tempfile.gettempdir())
        parent = usual if _SHORT_AND_PLAIN.fullmatch(usual) else "/tmp"
        os.umask(0o022)
        self._folder = Path(tempfile.mkdtemp(prefix="p2p-", dir=parent)).resolve()
        self._pid = os.getpid()
        atexit.register(self._remove)
        _replace_settings(self._folder / "home", self._folder / "tmp")
        # After a script's `&`, this process would ignore Ctrl-C, and so would those that tests interrupt.
        signal.signal(signal.SIGINT, signal.default_int_handler)

    def pytest_configure(self, config: pytest.Config) -> None:
        """Pytest's own choice contains the account's name."""
        config.option.basetemp = config.option.basetemp or str(self._folder / "tmp" / "run")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if terminalreporter.stats.keys() & {"failed", "error"}:
            atexit.unregister(self._remove)
            terminalreporter.write_line(f"The files of these tests are kept in {self._folder}")

    def _remove(self) -> None:
        if os.getpid() == self._pid:  # and not a fork
            shutil.rmtree(self._folder, ignore_errors=True)


def _replace_settings(home: Path, temporary: Path) -> None:
    home.mkdir()
    temporary.mkdir()
    kept = {name: value for name, value in os.environ.items() if _KEPT.fullmatch(name)}
    for name in filter(re.compile(r"HF_HUB_\w+_TIMEOUT").fullmatch, kept):
        kept[name] = str(min(int(kept[name]), _MAX_TIMEOUT_S))
    paths = {
        "HOME": str(home),
        "TMPDIR": str(temporary),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(_CHILDREN), kept.get("PYTHONPATH")])),
        "PYTHONUSERBASE": site.getuserbase(),  # what `pip install --user` has put into the real home
    }
    os.environ.clear()
    os.environ.update(kept | _FIXED | paths)
    for name in ("COLUMNS", "LINES"):  # readline exports them behind the back of `os.environ`
        os.unsetenv(name)
    # This process has read some of the variables already.
    tempfile.tempdir = None
    sys.dont_write_bytecode = False
    time.tzset()
    with contextlib.suppress(locale.Error):
        locale.setlocale(locale.LC_CTYPE, "")
