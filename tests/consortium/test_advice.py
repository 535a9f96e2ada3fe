"""The commands that are printed in a run with a lead can be run."""

import contextlib
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from consortium.study.sites import Sites
from helpers.ports import free_ports

from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.new_run import advising_new_run
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.errors import GroupError

pytestmark = pytest.mark.usefixtures("nobody_answers")


def refusal_at(desks, name):
    """What the node of a site that has finished says of a second training."""
    with contextlib.chdir(desks.folder(name)):
        config, membership = MembershipState.of_file(Path(f"{name}.toml"))
        role = SitePlan(membership.among_members(config), base_folder=Path()).role()
        site = SimpleNamespace(
            role=role, _store=SimpleNamespace(record=SimpleNamespace(finished_with=())), _told_of_finish_by=""
        )
        with (
            pytest.raises(GroupError) as raised,
            advising_new_run(["node", f"{name}.toml"], config, Path(), lambda: True),
        ):
            raise SiteRuntime.run_finished(site).refusal
    return str(raised.value)


def test_the_advice_for_a_second_training_gives_the_same_members_a_new_run(desks):
    Sites(desks, "--average", "")
    lead, other = refusal_at(desks, "berlin"), refusal_at(desks, "tokyo")
    assert "--run" not in lead + other

    line, file = re.search(r"Set (run = \S+) in (\S+)\. ", lead).groups()
    (desks.folder("berlin") / file).write_text(desks.run_file.read_text().replace('run = "trial"', line))
    desks.do("berlin", lead.rpartition("p2pcodistill")[2])
    shutil.copy(desks.run_file, desks.folder("tokyo") / re.search(r" as (\S+),", other)[1])
    desks.do("tokyo", other.rpartition("p2pcodistill")[2])
    for name in ("berlin", "tokyo"):
        checked = desks.do(name, f"node {name}.toml --check").out
        assert f"runs/trial-2-{name}" in checked and "berlin, tokyo" in checked


@pytest.mark.parametrize("study", ["", "--max-runs 2"])
def test_the_commands_of_the_invitation_and_of_its_answers(desks, study):
    for name in ("berlin", "tokyo"):
        (desks.folder(name) / "train.py").touch()
    made = desks.do(
        "berlin", f"new . --lead berlin --script train.py --address 127.0.0.1:{free_ports(1)[0]} {study}"
    )
    shutil.copy(desks.run_file, desks.folder("tokyo"))
    accept = re.search(r"p2pcodistill (accept .*) \[", desks.run_file.read_text())[1]
    accepted = desks.do("tokyo", accept.replace("NAME", "tokyo").replace("FILE", "train.py"))
    admitted = desks.do("berlin", re.search(r"p2pcodistill (admit .*)LINE", made.err)[1] + accepted.out)
    for name, said in (("berlin", admitted), ("tokyo", accepted)):
        (command,) = re.findall(r"p2pcodistill (node .*)", said.err)
        assert ("--follow" in command) == bool(study)
        desks.do(name, f"{command} --check")
