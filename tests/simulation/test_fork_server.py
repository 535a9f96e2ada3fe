"""Templates and their forks. `tests/test_forking.py` has the stand-ins."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from helpers import forking
from helpers.living import survivors
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.mirror.originals import Originals
from p2pcodistill.errors import MachineError
from p2pcodistill.simulation.forking.fork import Fork
from p2pcodistill.simulation.forking.imports import imports_of
from p2pcodistill.simulation.forking.template import CAN_FORK, Template

pytestmark = pytest.mark.skipif(not CAN_FORK, reason="nothing is forked elsewhere")
LINGERING = """
import os, subprocess, time
child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
os.write(int(os.environ["PIPE"]), str(child.pid).encode())
time.sleep(1000)
"""


@pytest.fixture(scope="module")
def light() -> Iterator[str]:
    with Template(["import csv"], os.environ) as template:
        yield template.folder


@pytest.fixture
def with_torch() -> str:
    return forking.environment()[forking.VARIABLE]


def run(template: str, folder: Path, code: str, variables: dict[str, str] | None = None, **options: Any):
    (folder / "script.py").write_text(code)
    with (folder / "log").open("w") as log:
        options |= {"environment": os.environ | (variables or {}), "streams": (0, log.fileno(), log.fileno())}
        with Fork(template, ["script.py", "argument"], folder=folder, **options) as fork:
            return fork.wait(GENEROUS_S), (folder / "log").read_text()


def linger(template: Template, folder: Path) -> tuple[Fork, int]:
    (folder / "script.py").write_text(LINGERING)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        descriptors = {"PIPE": theirs.fileno()}
        fork = template.fork(["script.py"], environment=os.environ, folder=folder, descriptors=descriptors)
        theirs.close()
        return fork, int(ours.recv(32))


@pytest.mark.parametrize(
    "code",
    [
        "import os, sys; print(__name__, __file__, sys.argv, sys.path, os.getcwd(), os.environ['WORD'], dir())",
        "def load():\n    raise KeyError('label')\nload()",
        "import sys; sys.exit('no data')",
        "import csv; print(csv.OWN)",
        "print(",
    ],
)
def test_a_fork_does_what_a_fresh_python_does(light: str, tmp_path: Path, code: str) -> None:
    (tmp_path / "csv.py").write_text("OWN = 'shadows the library'")
    variables = {"WORD": "word", "PYTHONPATH": str(tmp_path / "more")}
    forked = run(light, tmp_path, code, variables)
    fresh = subprocess.run(
        [sys.executable, "script.py", "argument"],
        cwd=tmp_path,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert (forked[0], forked[1].replace("'__cached__', ", "")) == (
        fresh.returncode,
        fresh.stdout.replace("'__cached__', ", ""),
    )


def test_files_that_a_module_has_left_open_are_whole(light: str, tmp_path: Path) -> None:
    (tmp_path / "notes.py").write_text("file = open('notes.txt', 'w')\ndef prepare(): file.write('a')")
    assert run(light, tmp_path, "import notes; notes.file.write('b')", prepare="notes:prepare")[0] == 0
    assert (tmp_path / "notes.txt").read_text() == "ab"


def test_forks_have_their_own_random_states_and_threads(with_torch: str, tmp_path: Path) -> None:
    code = "import numpy, random, torch\n"
    code += "print(torch.rand(1).item(), numpy.random.rand(), random.random(), torch.get_num_threads())"
    first, second = (run(with_torch, tmp_path, code, {"OMP_NUM_THREADS": each})[1].split() for each in "12")
    assert all(one != other for one, other in zip(first, second, strict=True)), first


def test_forks_renew_the_unseeded_generators_of_imports_and_keep_the_seeded_ones(tmp_path: Path) -> None:
    making = "import random, numpy.random as r; late = random.Random(); late.seed(1); "
    making += (
        "random.fresh = [random.Random(), r.RandomState(), r.default_rng(), r.default_rng().spawn(1)[0], r]; "
    )
    making += "random.fixed = [random.Random(0), late, r.RandomState(0), r.default_rng(1 << 127), r.default_rng([1, 2])]"
    code = "import random; print(*(each.random() for each in random.fresh + random.fixed))"
    with Template([making], os.environ) as template:
        first, second = (run(template.folder, tmp_path, code)[1].split() for _ in range(2))
    assert [one == other for one, other in zip(first, second, strict=True)] == [False] * 5 + [True] * 5


@pytest.mark.slow
def test_a_fork_is_its_own_rank_to_lightning(tmp_path: Path) -> None:
    code = "import sys; assert 'lightning' in sys.modules\n"
    code += "from lightning.pytorch.utilities import rank_zero_only; rank_zero_only(print)('first', end='')"
    template = forking.environment("transformers")[forking.VARIABLE]
    assert [run(template, tmp_path, code, {"RANK": rank}) for rank in "01"] == [(0, "first"), (0, "")]


@pytest.mark.parametrize(("num_gpus", "imported"), [(1, "csv"), (0, "csv netrc")])
def test_an_import_that_poisons_cuda_is_left_to_the_forks(
    tmp_path: Path, num_gpus: int, imported: str
) -> None:
    (tmp_path / "torch.py").write_text(f"""
import os, types
forked, get_num_threads = [], lambda: 1
default_generator = types.SimpleNamespace(seed=int)
_C = types.SimpleNamespace(_cuda_getDeviceCount=lambda: {num_gpus})
cuda = types.SimpleNamespace(_is_in_bad_fork=lambda: bool(forked))
cuda.is_available = lambda: os.register_at_fork(after_in_child=lambda: forked.append(True))
""")
    imports = ["import torch, csv", "import torch; torch.cuda.is_available()", "import netrc"]
    with Template(imports, os.environ | {"PYTHONPATH": str(tmp_path)}) as template:
        code = "import sys; print(*sorted(sys.modules.keys() & {'csv', 'netrc'}))"
        assert run(template.folder, tmp_path, code, {"OMP_NUM_THREADS": "1"}) == (0, f"{imported}\n")


@pytest.mark.parametrize("save", ["torch.save({}, path)", "safetensors.torch.save_file({}, path)"])
def test_the_guard_sees_a_library_that_the_template_has_imported(
    with_torch: str, tmp_path: Path, save: str
) -> None:
    (project := tmp_path / "project").mkdir()
    (model := project / "model.pt").write_text("the user's")
    (site := tmp_path / "site").mkdir()
    originals = Originals(None, [], project)
    code = f"import safetensors.torch, torch; path = {str(model)!r}; {save}"
    status, said = run(with_torch, site, code, originals.environment(site, os.environ["PYTHONPATH"]))
    originals.release()
    assert status == 1 and "GuardPermissionError" in said and model.read_text() == "the user's"


def test_a_failing_import_is_left_to_the_forks(tmp_path: Path) -> None:
    with Template(["import csv", "import wave, is_missing", "import netrc"], os.environ) as template:
        code = "import sys; print(*sys.modules.keys() & {'csv', 'wave', 'netrc'})"
        assert run(template.folder, tmp_path, code) == (0, "csv\n")


@pytest.mark.parametrize("end", ["fork", "signal", "template"])
def test_a_fork_ends_with_its_children(tmp_path: Path, end: str) -> None:
    with Template([], os.environ) as template:
        fork, child_pid = linger(template, tmp_path)
        with fork:
            assert fork.poll() is None
            {
                "fork": fork.close,
                "template": template.close,
                "signal": lambda: fork.send_signal(signal.SIGKILL),
            }[end]()
            assert fork.wait(GENEROUS_S) == -signal.SIGKILL and survivors([fork.pid, child_pid]) == []
    assert not Path(template.folder).exists()


def test_nothing_outlives_a_killed_owner(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text("import time; time.sleep(1000)")
    code = f"""
import os
from {Template.__module__} import Template
idle, busy = Template([], os.environ), Template(["import time; time.sleep(1000)"], os.environ, is_detached=True)
fork = idle.fork(["script.py"], environment=os.environ, folder=".", streams=(0, 2, 2))
print(idle.pid, busy.pid, fork.pid, flush=True)
os.kill(os.getpid(), 9)
"""
    pids = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, stdout=subprocess.PIPE).stdout.split()
    assert len(pids) == 3 and survivors([*map(int, pids)]) == []


def test_a_dead_template_is_one_line(tmp_path: Path) -> None:
    with Template([], os.environ, is_lazy=True) as template:
        os.kill(template.pid, signal.SIGKILL)
        with pytest.raises(MachineError, match=r"could not start script\.py"):
            run(template.folder, tmp_path, "")


def test_the_exit_functions_and_variables_of_the_templates_libraries_reach_a_fork(tmp_path: Path) -> None:
    imports = ["import logging.handlers, multiprocessing.util", "import os; os.environ['OF_IMPORT'] = 'set'"]
    imports.append("import tempfile; tempfile.shared = tempfile.TemporaryDirectory()")
    code = """
import logging.handlers, multiprocessing, os, pathlib, tempfile, time
logging.getLogger().addHandler(logging.handlers.MemoryHandler(9, target=logging.FileHandler("lines")))
logging.warning(os.environ["OF_IMPORT"])
def save():
    time.sleep(0.2)
    pathlib.Path("saved").touch()
multiprocessing.get_context("fork").Process(target=save).start()
own = tempfile.TemporaryDirectory()
print(tempfile.shared.name, own.name)
"""
    with Template(imports, os.environ) as template:
        status, said = run(template.folder, tmp_path, code)
    shared, own = map(Path, said.split())
    assert status == 0 and (tmp_path / "lines").read_text() == "set\n" and (tmp_path / "saved").exists()
    assert not own.exists()
    shared.rmdir()


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (
            '"""Doc."""\nfrom __future__ import annotations\nimport os, numpy as np',
            ["import os", "import numpy"],
        ),
        ("from torch import nn\nfrom . import model\nimport os", ["from torch import nn"]),
        ("import os\nos.environ['HF_HOME'] = 'cache'\nimport transformers", ["import os"]),
        ("import datasets, model\nimport numpy", ["import datasets"]),
        ("import csv\nimport numpy", []),
        ("import is_missing\nimport numpy", []),
        ("import scipy, pytest, numpy", ["import scipy"]),  # installed, as the user's own package may be
        ("import numpy\nprint(", []),
    ],
)
def test_a_template_has_the_leading_imports_of_libraries(
    tmp_path: Path, code: str, expected: list[str]
) -> None:
    (tmp_path / "datasets").mkdir()
    for name, text in {"script.py": code, "model.py": "", "csv.py": ""}.items():
        (tmp_path / name).write_text(text)
    assert imports_of(tmp_path / "script.py", {})[:-3] == expected


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (
            "os.environ['TORCH_LOGS'] = 'a'; os.environ.update({'KMP_X': 'b'}, MKL_X='c')",
            {"TORCH_LOGS": "a", "KMP_X": "b", "MKL_X": "c"},
        ),
        (
            "os.environ.setdefault('OMP_NUM_THREADS', '4'); os.environ.setdefault('KMP_X', 'b')",
            {"KMP_X": "b"},
        ),
        ("from lab import model; os.environ['KMP_X'] = 'too late'", {"TORCH_LOGS": "local"}),
        ("import torch.nn; os.environ['TORCH_LOGS'] = input()", {}),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = input(); print(os.environ.get('TORCH_LOGS'))", {}),
        ("os.environ['OMP_NUM_THREADS'] = input()", None),
        ("os.environ[input()] = '1'", None),
        ("if input(): os.environ['TORCH_LOGS'] = 'a'", None),
        ("if input(): import lab.settings", None),
        ("os.environ['TORCHINDUCTOR_CACHE_DIR'] = 'cache'", None),
        ("import pytest; os.environ['TORCH_LOGS'] = 'a'", None),
        ("from dotenv import load_dotenv; load_dotenv()", None),
    ],
)
def test_a_template_imports_torch_with_the_scripts_variables_or_not_at_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, expected: dict[str, str] | None
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("lab").mkdir()
    Path("lab/settings.py").write_text("from os import environ; environ['TORCH_LOGS'] = 'local'")
    Path("lab/model.py").write_text("from . import settings; import torch")
    Path("script.py").write_text(f"import os\n{code}\nimport torch")
    for program in (Path("script.py"), "script"):
        statements = imports_of(program, {"OMP_NUM_THREADS": "1"})
        variables = next((json.loads(each) for each in statements if each.startswith("{")), {})
        assert (variables if "import torch" in statements else None) == expected
