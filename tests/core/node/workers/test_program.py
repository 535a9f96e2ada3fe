"""What is found out about a script or module before it is launched, and about its error afterwards."""

import sys
import zipfile

import pytest

from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.core.node.workers.traceback_type import library_error_in
from p2pcodistill.errors import GroupError

FILES = {
    "lab/__init__.py": "raise SystemExit('the node must not import this')",
    "lab/train.py": "pattern = '\\d'",
    "lab/broken.py": "def train(:",
    "lab/loose/deep/__main__.py": "",
    "made/__init__.py": "__path__.append('elsewhere')",
    "run.sh": "export DATA=here\npython train.py",
    "run": "#!/usr/bin/env bash\npython train.py",
    "both": '#!/bin/sh\n"exec" "python" "$0"',
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    with zipfile.ZipFile(tmp_path / "app.pyz", "w") as app:
        app.writestr("__main__.py", "")


@pytest.mark.parametrize(
    "keys",
    [
        *(
            {"module": name}
            for name in ("lab.train", "lab.loose.deep", "made.anything", "json.tool", "runpy")
        ),
        *({"script": name} for name in ("lab/train.py", "both", "app.pyz")),
        {},
    ],
)
def test_what_python_can_start_is_accepted_without_an_import(keys):
    require_program(parse_model(GroupConfig, keys, source="a file"))
    assert not {"lab", "made"} & sys.modules.keys()


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"module": "lab.trian"}, "lab has no module trian"),
        ({"module": "lab.loose.depe"}, "lab.loose has no module depe"),
        ({"module": "lab.train.main"}, "lab.train has no module main"),
        ({"module": "lab"}, "no module __main__"),
        ({"module": "lab.broken"}, r"broken\.py is not valid Python.*line 1"),
        ({"script": "lab/broken.py"}, "not valid Python"),
        ({"script": "run.sh"}, "shell script"),
        ({"script": "run"}, "shell script"),
        ({"script": "trian.py"}, "does not exist"),
    ],
)
def test_what_it_cannot_start_is_named(keys, told):
    with pytest.raises(GroupError, match=told):
        require_program(parse_model(GroupConfig, keys, source="a file"))


def test_only_an_error_of_the_library_that_has_ended_the_workers_is_a_known_reason():
    def raised(error, rank=""):
        return f'{rank}Traceback (most recent call last):\n{rank}  File "a.py", line 1, in f\n{rank}{error}\n'

    known = "p2pcodistill.errors.ConfigError: correct it"
    assert library_error_in(raised("ProcessRaisedException: ") + raised(known)) == "correct it"
    assert (
        library_error_in(raised(known, "[rank1]: ") + raised("RuntimeError: gloo", "[rank0]: "))
        == "correct it"
    )
    assert library_error_in(raised(known) + raised("OSError: the disk")) is None
    assert library_error_in(raised("p2pcodistill.errors.MachineError: the disk")) is None
    assert library_error_in(raised("lab.ConfigError: the script's own")) is None
