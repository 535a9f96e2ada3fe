"""Members with Python 3.14 can read a run's file that the lead has edited with Python 3.15."""

from __future__ import annotations

import sys
import tomllib
from typing import Any

import pytest

from p2pcodistill.consortium.portable_toml import as_toml_1_0
from p2pcodistill.consortium.run_file import RunFile

ONLY_1_1 = {
    "a = { b = 1, }\n": "a = { b = 1 }\n",
    "a = {\nb = [1, # i\n],# j\n c = {d = 2,},\n}\ne = 3\n": "a = {b = [1, # i\n], c = {d = 2 } }  # j\ne = 3\n",
    "a = [{ # it's {\nb = 1}]": "a = [{ b = 1}]  # it's {",
    'a = "\\e \\xe9 \\\\e"\n': 'a = "\\u001b \\u00e9 \\\\e"\n',
}
ALREADY_1_0 = """\
# { a = 1, } "
[a]
b = ["{ c, }", '\\x41 #', { d = [1,
  2,] },]
e = \"\"\"{
"f", }\\\"\"\"\"\"
[[g]]
h = \'\'\'{
\\e, }\'\'\'\'
i = {}
"""


@pytest.mark.parametrize(("text", "respelt"), ONLY_1_1.items())
def test_what_only_the_newer_version_has_is_respelt_with_its_comments(text: str, respelt: str) -> None:
    assert as_toml_1_0(text) == respelt
    values = tomllib.loads(respelt)
    if sys.version_info >= (3, 15):
        assert values == tomllib.loads(text)


def test_all_else_stays_as_it_is() -> None:
    assert tomllib.loads(ALREADY_1_0)["a"]["e"] == '{\n"f", }""'
    assert as_toml_1_0(ALREADY_1_0) == ALREADY_1_0


@pytest.mark.skipif(sys.version_info < (3, 15), reason="only then can the lead read TOML 1.1")
@pytest.mark.usefixtures("nobody_answers")
def test_the_lead_signs_the_respelt_file(desks: Any) -> None:
    desks.lead()
    line = "frames = { keyframe = 'fp32', }  # exact"
    desks.run_file.write_text(
        desks.run_file.read_text().replace('run = "trial"\n', f'run = "trial"\n{line}\n', 1)
    )
    desks.do("berlin", "invite berlin.toml")
    assert line.replace(",", "") in desks.run_file.read_text()
    assert RunFile.read(desks.run_file).settings["frames"] == {"keyframe": "fp32"}
