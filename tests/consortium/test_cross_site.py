"""`--cross-site` and a member that only tests, in a run with a lead."""

import json
import shlex
from pathlib import Path

import pytest
from consortium.conftest import TEXT_RUN
from helpers.ports import free_ports

from p2pcodistill.consortium.members import NEWER
from p2pcodistill.consortium.run_file import RunFile

SCRIPT = shlex.join(["--script", str(Path(__file__).parents[2] / "examples" / "speakers.py")])
pytestmark = pytest.mark.usefixtures("nobody_answers")


@pytest.mark.parametrize(
    ("of_lead", "of_site", "sends"),
    [
        ("", "", False),
        ("--cross-site", "", True),
        ("", "--cross-site", True),
        ("--cross-site", "--set cross_site=false", False),
    ],
)
def test_a_site_is_shown_what_it_agrees_to_and_has_the_last_word(desks, of_lead, of_site, sends):
    desks.lead(f"{SCRIPT} --average --address 127.0.0.1:1 {of_lead}")
    said = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo {SCRIPT} {of_site}")
    assert ("final weights" in said.err) == ("constants" in said.err) == sends
    assert ("final weights" in desks.do("tokyo", "node tokyo.toml --check").out) == sends


def test_a_member_that_only_tests_has_no_place_in_the_topology(desks):
    desks.lead(f"{SCRIPT} --average --cross-site --address 127.0.0.1:{free_ports(1)[0]}")
    desks.admit(desks.accept("tokyo", SCRIPT))
    assert (
        b"only_tests" not in RunFile.read(desks.run_file).listed.encode()
    )  # earlier releases would refuse it
    desks.admit(desks.accept("lima", f"{SCRIPT} --only-tests"))
    listed = RunFile.read(desks.run_file).listed
    assert listed.training_names == ("berlin", "tokyo") and json.loads(listed.encode())[NEWER] == 4
    assert "learns from: tokyo; teaches: tokyo\n" in desks.do("berlin", "node berlin.toml --check").out
    assert "trains nothing" in desks.do("lima", "node lima.toml --check").out
    desks.do("berlin", "revoke berlin.toml lima")
    assert RunFile.read(desks.run_file).listed.withdrawn == []


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ("--task language-model --data notes.csv --cross-site", "for scripts"),
        (f"{TEXT_RUN} --only-tests", "needs a script"),
        (f"{SCRIPT} --only-tests --baseline", "nothing trains"),
    ],
)
def test_what_cannot_work_is_refused_at_once(desks, flags, cause):
    assert cause in desks.refuse("berlin", f"new . --lead berlin --address 127.0.0.1:1 {flags}")


def test_a_list_of_0_8_0_with_a_member_that_only_tests_is_read():
    assert RunFile.read(Path(__file__).parent / "stored" / "only-tests.run.toml").listed.revoked[0].only_tests
