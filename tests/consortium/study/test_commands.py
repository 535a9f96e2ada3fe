"""Declaring a study, consenting to it, and `submit`."""

import json
import re

import pytest
from consortium.study.sites import Sites

from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.consortium.study.runs import read_study
from p2pcodistill.core.files.atomic import write_durably

DECLARED = "--max-runs 6 --parameter fold=0..4 --parameter rate=1e-5..0.1 --parameter net=small,large"
ARGUMENTS = "--fold {fold} lr={rate} {net}"
pytestmark = pytest.mark.usefixtures("nobody_answers")


@pytest.fixture
def sites(desks):
    return Sites(desks, DECLARED, ARGUMENTS, lima="")


def test_each_combination_is_a_run_and_the_advised_status_can_be_run(sites):
    said = sites.desks.do("berlin", "submit berlin.toml net=small,large 'fold=0, 1' rate=1e-5 --json")
    expected = [{"fold": fold, "rate": 1e-5, "net": net} for net in ("small", "large") for fold in (0, 1)]
    assert [run["values"] for run in json.loads(said.out)["runs"]] == expected
    study = read_study(sites.folder())
    assert [(run.values, run.state) for run in study.runs] == [(values, "queued") for values in expected]
    assert (study.num_left, study.replicates) == (2, ("fold",))
    node, status = re.findall(r"p2pcodistill (.*)", said.err)
    sites.desks.do("berlin", f"{node} --check")
    assert "4 queued" in sites.desks.do("berlin", status).out


def test_what_cannot_be_submitted_gets_one_line_and_changes_nothing(sites):
    sites.submit("fold=0,1 rate=0.1 net=small")
    for words, named in {
        "fold=5 rate=0.1 net=small": "from 0 to 4",
        "fold=0.5 rate=0.1 net=small": "whole number",
        "fold=0 rate=nan net=small": "rate has to be",
        "fold=0 rate=0,003 net=small": "rate has to be",
        "fold=0 rate=0.1 'net=small; rm x'": "one of small, large",
        "fold=0 rate=0.1": "net=VALUE",
        "fold=0 rate=0.1 net=small out=x": "no parameter 'out'",
        "fold= rate=0.1 net=small": "fold=0,1,2",
        "fold=0 fold=1": "once",
        "fold=0,0 rate=0.1 net=small": "twice",
        "fold=0,1,2,3,4 rate=0.1 net=small": "room for 4 more",
        " ".join(f"p{number}=0,1,2,3,4,5,6,7,8,9" for number in range(12)): "agreed to 6",
        "--repeat 3": "from 1 to 2",
        "--repeat ''": "empty",
        "--repeat incomplete": "no run",
        "--repeat 1 --without oslo": "none of the sites",
        "--repeat 1 --without tokyo lima": "two sites",
        "fold=1 --repeat 1": "keeps its values",
        "--cancel 1 --without lima": "--cancel",
    }.items():
        assert named in sites.desks.refuse("berlin", f"submit berlin.toml {words}"), words
    assert "only the lead" in sites.desks.refuse("tokyo", "submit tokyo.toml fold=0 rate=0.1 net=small")


def test_runs_that_nobody_has_begun_are_replaced_for_free(sites):
    sites.submit("fold=0,1,2,3,4 rate=0.1 net=small")
    sites.submit("--cancel trial-001")
    sites.submit("--repeat open --without lima")
    runs = sites.runs()
    assert [run.state for run in runs] == ["cancelled"] * 5 + ["queued"] * 4
    assert [(run.repeats, run.members) for run in runs[5:]] == [
        (n, ("berlin", "tokyo")) for n in (2, 3, 4, 5)
    ]


def test_waiting_ends_with_status_2_for_a_run_that_is_not_complete(sites, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: sites.submit("--cancel 1"))
    said = sites.desks.type("berlin", "submit berlin.toml fold=0 rate=0.1 net=small --wait")
    assert said.status == 2 and "trial-001 is cancelled" in said.err


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--parameter fold=0..4", "--max-runs"),
        ("--max-runs 201", "200"),
        ("--max-runs 2 --parameter fold", "fold=0..4"),
        ("--max-runs 2 --parameter fold=0...4", "fold=0..4"),
        ("--max-runs 2 --parameter fold=0-4", "fold=0..4"),
        ("--max-runs 2 --parameter fold=4..0", "empty"),
        ("--max-runs 2 --parameter a.b=1,2", "letters"),
        ("--max-runs 2 --parameter out=/etc/passwd,a", "plain word"),
        ("--max-runs 2 --parameter flag=--delete,a", "plain word"),
        ("--max-runs 2 --parameter 'x=${oc.env:KEY},a'", "plain word"),
        ("--max-runs 2 --set 'study.parameters.x={min=1}'", "min and max"),
        ("--max-runs 2 --set sums={} --set global_model={}", "[sums]"),
        ('--max-runs 2 --arguments "a \'b"', "quotes"),
    ],
)
def test_what_cannot_be_declared(desks, flags, named):
    (desks.folder("berlin") / "train.py").touch()
    assert named in desks.refuse("berlin", f"new . --lead berlin --script train.py {flags}")


def test_a_site_only_follows_what_it_has_accepted(sites):
    desks = sites.desks
    advised = desks.refuse("tokyo", "node tokyo.toml").partition("p2pcodistill node")[2]
    assert "--follow" in advised and desks.do("tokyo", f"node {advised} --check")
    assert "decides it" in desks.refuse("tokyo", "node tokyo.toml --follow --set study.max_runs=99")
    unplaced = """--set 'group.script_arguments=["{flod}", "${rate}", "{net}"]'"""
    assert "never get fold or rate" in desks.refuse("tokyo", f"node tokyo.toml --follow {unplaced}")
    assert "--max-runs" in desks.refuse("tokyo", "node --name tokyo --follow")
    assert "run_folder" in desks.refuse("berlin", "node berlin.toml --follow --run-folder elsewhere")

    desks.run_file.write_text(desks.run_file.read_text().replace("max_runs = 6", "max_runs = 60"))
    desks.do("berlin", "invite berlin.toml")
    said = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo --dry-run")
    assert "+ study.max_runs = 60" in said.err


def test_choices_reach_the_script_as_they_were_declared(desks):
    sites = Sites(desks, "--max-runs 9 --parameter v=01,02,1.1,1.10,1e3,7,1e-5", "{v}")
    sites.submit("v=01,2,1.1,1.10,1e3,7,1e-5")
    study = StudyMembership.of_file(desks.folder("tokyo") / "tokyo.toml")[0].study
    words = [study.placed(["{v}"], run.values)[0] for run in sites.runs()]
    assert words == ["01", "02", "1.1", "1.10", "1e3", "7", "0.00001"]


def test_submit_may_write_a_file_that_the_starting_node_is_writing(sites, monkeypatch):
    sites.submit("fold=0 rate=0.1 net=small")
    content = (path := sites.folder() / "study.json").read_bytes()
    path.unlink()

    def meanwhile(_):
        patch.undo()
        sites.submit("fold=1 rate=0.1 net=small")

    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", meanwhile)
        write_durably(path, content)
    assert len(sites.runs()) == 2 and not [*sites.folder().rglob("*.tmp")]
