"""A study whose members, keys or settings change after its first run."""

import json
import shutil

import pytest
from consortium.study.sites import Sites

from p2pcodistill.consortium.commands.follow import Following
from p2pcodistill.consortium.study.documents import CAUSES, QUEUE, STANDING, Mark, StudyStanding
from p2pcodistill.consortium.study.folder import StudyFolder
from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.core.telemetry.node_events import Refused
from p2pcodistill.core.telemetry.records import to_record

DECLARED, OWN = "--max-runs 4 --parameter fold=0..4", "--script train.py --arguments {fold}"
pytestmark = pytest.mark.usefixtures("nobody_answers")


def follower_at(desks, name):
    config, membership = StudyMembership.of_file(file := desks.folder(name) / f"{name}.toml")
    return StudyFolder(config, file).follower(membership.identity, membership.newest.listed)


def end_first_run(site, lead, stage):
    site.hear(lead.held.statements[QUEUE, "0"])
    site.declare(StudyStanding(marks={1: Mark(digest=lead.held.queue.entries[0].digest, stage=stage)}))
    lead.hear(site.held.statements[STANDING, site.site])


@pytest.mark.parametrize(("cause", "told"), [("inherited", "group.shared_folders"), ("newer", "an error")])
def test_the_lead_hears_the_cause_of_an_error(desks, cause, told):
    sites = Sites(desks, DECLARED, "{fold}", lima="")
    sites.submit("fold=0")
    lead, lima = follower_at(desks, "berlin"), follower_at(desks, "lima")
    lima.tell_cause(1, cause)
    lead.hear(statement := lima.held.statements[CAUSES, "lima"])
    end_first_run(lima, lead, "error")
    assert statement.body == b'{"of_runs":{"1":"%s"}}' % cause.encode()
    assert told in lead.board.failures(1)["lima"] and told in sites.runs()[0].failures["lima"]


@pytest.mark.parametrize(("stage", "is_told"), [("trained", False), ("finished", True)])
def test_a_site_that_trains_its_baseline_is_not_reported_missing(desks, capsys, stage, is_told):
    Sites(desks, DECLARED, "{fold}").submit("fold=0")
    config, _ = StudyMembership.of_file(file := desks.folder("berlin") / "berlin.toml")
    following = Following(lambda: config, file)
    end_first_run(follower_at(desks, "tokyo"), following._follower, stage)
    following._tell_refusal(to_record(Refused("tokyo", "unanswered", "nobody answers at its address")))
    assert ("nobody answers" in capsys.readouterr().out) == is_told


def test_a_repeat_does_not_wait_for_a_site_that_its_run_has_left_out(desks):
    sites = Sites(desks, DECLARED, "{fold}", lima="", oslo="")
    sites.submit("fold=0 --without lima")
    sites.submit("--repeat 1")
    sites.submit("--repeat open --without oslo")
    desks.do("berlin", "revoke berlin.toml lima")
    sites.submit("--repeat open")
    assert [run.without for run in sites.runs()] == [("lima",), ("lima",), ("lima", "oslo"), ("oslo",)]


def test_a_site_with_a_new_key_is_heard_and_its_complete_runs_are_not_repeated(desks):
    sites = Sites(desks, DECLARED, "{fold}", lima="")
    sites.submit("fold=0")
    lead = follower_at(desks, "berlin")
    for site in (lead, follower_at(desks, "tokyo"), follower_at(desks, "lima")):
        end_first_run(site, lead, "finished")
    sites.submit("fold=1")

    shutil.rmtree(desks.folder("lima"))
    (desks.folder("lima") / "train.py").touch()
    desks.do("berlin", "revoke berlin.toml lima")
    desks.admit(desks.accept("lima", OWN))
    lead.follow(follower_at(desks, "berlin").listed)
    end_first_run(follower_at(desks, "lima"), lead, "away")
    assert lead.board.stages(1) == {"berlin": "finished", "tokyo": "finished", "lima": "away"}
    assert sites.runs()[0].state == "complete"
    assert "no run" in desks.refuse("berlin", "submit berlin.toml --repeat incomplete")


def test_the_runs_of_an_earlier_study_do_not_count_for_another_of_its_name(desks, monkeypatch):
    sites = Sites(desks, DECLARED, "{fold}")
    sites.submit("fold=0")
    end_first_run(follower_at(desks, "tokyo"), follower_at(desks, "berlin"), "finished")
    for folder in (desks.folder("berlin"), sites.folder("tokyo")):
        shutil.rmtree(folder)
    for file in desks.folder("tokyo").glob("*.toml"):
        file.unlink()
    Sites(desks, DECLARED, "{fold}")
    monkeypatch.delattr("p2pcodistill.consortium.commands.follow.Following.run")
    assert ".tokyo.studies" in desks.refuse("tokyo", "node tokyo.toml --follow")
    shutil.rmtree(desks.folder("tokyo") / ".tokyo.studies/trial")
    assert not follower_at(desks, "tokyo").own.marks


@pytest.mark.slow
def test_more_runs_do_not_enlarge_a_privacy_budget_that_is_in_use(desks, monkeypatch):
    monkeypatch.setattr("p2pcodistill.federated.privacy.accounting.noise_multiplier_for", lambda _: 9.0)
    privacy = """--set 'privacy={epsilon=3.0,num_units=100,unit="row"}' --set training.num_steps=5"""
    Sites(desks, f"{DECLARED} --set global_model={{}}", "{fold}", tokyo=privacy)
    desks.do("tokyo", "privacy tokyo.toml")
    (ledger,) = desks.folder("tokyo").glob("*.ledgers/*.ledger")
    ledger.write_bytes(ledger.read_bytes() + b".")
    desks.run_file.write_text(desks.run_file.read_text().replace("max_runs = 4", "max_runs = 6"))
    desks.do("berlin", "invite berlin.toml")
    desks.accept("tokyo", "")
    for command in ("privacy tokyo.toml", "node tokyo.toml --follow"):
        assert "training.num_steps times study.max_runs is 30" in desks.type("tokyo", command).err


def test_two_failures_in_a_row_pause_the_queue_until_the_lead_goes_on(desks, monkeypatch):
    sites = Sites(desks, "--max-runs 9 --parameter fold=0..4", "{fold}", lima="")
    sites.submit("fold=0,1,2,3,4")
    assert "not paused" in desks.refuse("berlin", "submit berlin.toml --resume")
    terms = StudyMembership.of_file(desks.folder("berlin") / "berlin.toml")[1].terms

    def next_run(*stages):
        lead, lima = follower_at(desks, "berlin"), follower_at(desks, "lima")
        entries = lead.held.queue.numbered
        lima.declare(
            StudyStanding(
                marks={n: Mark(digest=entries[n].digest, stage=one) for n, one in enumerate(stages, 1)}
            )
        )
        lead.hear(lima.held.statements[STANDING, "lima"])
        return lead.step(terms).number

    assert next_run("crashed") == 2
    assert next_run("crashed", "stopped", "error") is None
    status = "status runs/trial-berlin"
    assert json.loads(desks.do("berlin", f"{status} --json").out)["paused_by"] == {"lima": [1, 3]}
    monkeypatch.setattr("time.sleep", lambda _: None)
    said = desks.type("berlin", "submit berlin.toml fold=0 --wait")
    assert said.status == 2 and "runs 1 and 3 have failed at lima" in said.err

    desks.do("berlin", desks.do("berlin", status).out.rpartition("go on with: p2pcodistill")[2])
    assert next_run("crashed", "stopped", "error") == 4 and sites.runs()[2].state == "incomplete"
    assert next_run("crashed", "stopped", "error", "crashed") is None
    sites.submit("--repeat open --without lima")
    assert next_run("crashed", "stopped", "error", "crashed") == 7
    assert "paused" not in desks.do("berlin", status).out
