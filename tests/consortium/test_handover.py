"""The right to sign passes to a key off the node, and to a successor. Sites follow, and the former key is of no use."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from consortium.memberships import config_of, edit, gossip, membership_of

from p2pcodistill.consortium.handover import Handover
from p2pcodistill.consortium.members import NEWER, MemberList, fingerprint
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import MalformedError, ReplayedError, SignatureError

pytestmark = pytest.mark.usefixtures("nobody_answers")


@pytest.fixture
def begun(desks: Any) -> RunFile:
    desks.lead()
    desks.admit(*(desks.accept(name) for name in ("tokyo", "lima", "oslo")))
    for name in ("tokyo", "lima", "oslo"):
        desks.accept(name, "")
    return RunFile.read(desks.run_file)


def key_of(desks: Any, name: str) -> Identity:
    return Identity.load(desks.folder(name) / f"{name}.key")


def names_at(desks: Any, name: str) -> list[str]:
    return [member.name for member in membership_of(desks, name).listed.members]


def test_a_site_that_was_away_follows_all_handovers_at_once(desks: Any, begun: RunFile) -> None:
    waiting = desks.accept("rome")
    desks.do("berlin", "hand-over berlin.toml --new-key ../lead.key")
    assert "give its file as --key" in desks.refuse("berlin", "revoke berlin.toml oslo")
    assert "berlin.key holds" in desks.refuse("berlin", "revoke berlin.toml oslo --key berlin.key")
    desks.do("berlin", f"admit berlin.toml {waiting} --key ../lead.key")
    desks.do("berlin", "hand-over berlin.toml --to tokyo --key ../lead.key")
    assert "only the lead, tokyo" in desks.refuse("berlin", "revoke berlin.toml oslo --key ../lead.key")
    gossip(desks, "tokyo")
    assert "cannot be revoked" in desks.refuse("tokyo", "revoke tokyo.toml tokyo")

    desks.do("tokyo", "revoke tokyo.toml berlin --keep")

    desks.run_file = desks.folder("tokyo") / "trial.run.toml"
    assert "which tokyo leads" in desks.run_file.read_text()
    gossip(desks, "lima")
    first_key = fingerprint(begun.listed.keys[0])
    assert (
        "the lead is tokyo"
        in desks.do("oslo", f"accept {desks.run_file} --name oslo --lead-key {first_key}").err
    )
    desks.accept("bern")
    for name in ("lima", "oslo", "bern"):
        assert names_at(desks, name) == ["tokyo", "lima", "oslo", "rome"]
    assert "after list 5, tokyo signs" in desks.do("lima", "members lima.toml").out
    edit(desks.run_file, "num_steps = 40", "num_steps = 50")
    desks.do("tokyo", "invite tokyo.toml")
    desks.accept("lima", "")
    assert config_of(desks, "lima").training.num_steps == 50


def test_a_machine_with_only_the_run_file_and_the_key_replaces_the_lead_s_lost_site(
    desks: Any, begun: RunFile
) -> None:
    desks.do("berlin", f"hand-over berlin.toml --new-key {desks.folder('safe') / 'lead.key'}")
    desks.run_file = Path(shutil.copy(desks.run_file, desks.folder("safe")))
    shutil.rmtree(desks.folder("berlin"))
    assert "--key" in desks.refuse("safe", "revoke trial.run.toml berlin --keep")

    desks.do("safe", "revoke trial.run.toml berlin --keep --key lead.key")
    line = desks.accept("berlin", "--data notes.csv --address 127.0.0.1:1")
    assert "No member has list 5 yet" in desks.do("safe", f"admit trial.run.toml {line} --key lead.key").err

    desks.accept("tokyo", "")
    assert membership_of(desks, "tokyo").listed.lead.identity == key_of(desks, "berlin").public
    assert config_of(desks, "tokyo").departures.former_keys == {"berlin": (begun.listed.keys[0],)}


@pytest.mark.parametrize("forks", [False, True])
def test_a_key_that_was_handed_on_signs_nothing_more(desks: Any, begun: RunFile, forks: bool) -> None:
    old, listed = (
        key_of(desks, "berlin"),
        begun.listed.model_copy(update={"members": begun.listed.members[:2]}),
    )
    if forks:
        fork = Handover.sign("trial", 3, "berlin", old, (other := Identity.generate()).public)
        stale = RunFile.sign(begun.settings, listed.model_copy(update={"handovers": (fork,)}), 999, other)
    else:
        stale = RunFile.sign(begun.settings, listed, 999, old)
    stale.write(desks.folder("tokyo") / "stale.toml")
    desks.do("berlin", "hand-over berlin.toml --new-key lead.key")
    assert membership_of(desks, "tokyo").adopt(RunFile.read(desks.run_file).statement)

    with pytest.raises(ReplayedError, match="handed over in list 3"):
        membership_of(desks, "tokyo").check(stale.statement)
    assert "somebody uses that key" in desks.refuse("tokyo", "accept stale.toml --name tokyo")
    stale.write(desks.folder("tokyo") / "trial.run.toml")
    assert len(names_at(desks, "tokyo")) == 4

    # A site that took it before it had heard of the handover comes back, unless it was led to another key.
    assert membership_of(desks, "lima").adopt(stale.statement)
    desks.do("berlin", "revoke berlin.toml tokyo --key lead.key")
    assert membership_of(desks, "lima").adopt(RunFile.read(desks.run_file).statement) != forks


@pytest.mark.parametrize("forks", [False, True])
def test_a_former_successor_cannot_pose_as_the_run_s_first_key(
    desks: Any, begun: RunFile, forks: bool
) -> None:
    desks.do("berlin", "hand-over berlin.toml --new-key old.key")
    desks.do("berlin", "revoke berlin.toml oslo --key old.key")
    desks.accept("tokyo", "")  # it trusts old.key from now on
    desks.do("berlin", "hand-over berlin.toml --new-key new.key --key old.key")
    assert membership_of(desks, "tokyo").adopt(RunFile.read(desks.run_file).statement)
    key = Identity.load(desks.folder("berlin") / "old.key")
    first = begun.listed.members[0].model_copy(update={"public_identity": str(key.public)})
    listed = begun.listed.model_copy(update={"members": (first, *begun.listed.members[1:])})
    if forks:
        fork = Handover.sign("trial", 3, "berlin", key, (key := Identity.generate()).public)
        listed = listed.model_copy(update={"handovers": (fork,)})
    stale = RunFile.sign(begun.settings, listed, 999, key)
    stale.write(desks.folder("tokyo") / "stale.toml")

    assert "another first key" in desks.refuse("tokyo", "accept stale.toml --name tokyo")
    stale.write(desks.folder("tokyo") / "trial.run.toml")
    assert names_at(desks, "tokyo") == ["berlin", "tokyo", "lima"]


def test_a_handover_only_counts_from_the_lead_and_for_its_run(desks: Any, begun: RunFile) -> None:
    heir, stranger, membership = key_of(desks, "lima"), Identity.generate(), membership_of(desks, "tokyo")

    def after(handover: Handover, number: int, key: Identity) -> RunFile:
        return RunFile.sign(
            begun.settings, begun.listed.model_copy(update={"handovers": (handover,)}), number, key
        )

    elsewhere = after(Handover.sign("other", 1, "lima", key_of(desks, "berlin"), heir.public), 3, heir)
    with pytest.raises(ReplayedError, match="another run"):
        membership.check(elsewhere.statement)
    with pytest.raises(SignatureError, match="does not go back"):
        membership.check(after(Handover.sign("trial", 2, "lima", stranger, heir.public), 3, heir).statement)
    with pytest.raises(MalformedError, match="forged"):
        MemberList.decode(elsewhere.statement.body.replace(b'"other"', b'"trial"'))

    # Anybody can hand over to the real lead's key, which says nothing about the file.
    gift = after(Handover.sign("trial", 3, "berlin", stranger, begun.listed.keys[0]), 3, stranger)
    gift.write(path := desks.folder("tokyo") / "gift.toml")
    assert "forged" in desks.refuse("tokyo", f"accept {path} --name tokyo")
    assert "forged" in desks.refuse(
        "rome", f"accept {path} --name rome --lead-key {fingerprint(begun.listed.keys[0])}"
    )


def test_two_lists_of_one_number_are_noticed(desks: Any, begun: RunFile) -> None:
    begun.write(desks.folder("berlin") / "old.toml")
    desks.do("berlin", "revoke berlin.toml oslo")
    desks.do("berlin", "revoke old.toml lima --key berlin.key")

    assert "signed from an old copy" in desks.refuse("berlin", "accept old.toml --name berlin")


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("", "say who signs"),
        ("--to rome --new-key new.key", "not a member"),
        ("--to berlin", "signs the lists already"),
        ("--new-key p2p1-AAAA", "incomplete or mistyped"),
        ("--new-key missing/lead.key", "cannot write"),
        ("--new-key ''", "empty value"),
        ("--new-key ../../oslo/trial/oslo.key", "has been revoked"),
        ("--to tokyo --key missing.key", "no such file"),
    ],
)
def test_a_mistake_gets_one_line_and_hands_nothing_over(
    desks: Any, begun: RunFile, flags: str, words: str
) -> None:
    desks.do("berlin", "revoke berlin.toml oslo")

    assert words in desks.refuse("berlin", f"hand-over berlin.toml {flags}")


def test_files_of_the_second_format_still_verify_and_say_what_older_releases_need(desks: Any) -> None:
    folder = Path(__file__).parent / "stored" / "handed-over"
    run_file = RunFile.read(folder / "trial.run.toml")

    assert StatementStore(folder).load() == [run_file.statement]
    assert (run_file.listed.lead_name, [one.name for one in run_file.listed.absent]) == ("tokyo", ["lima"])
    assert run_file.statement.body.startswith(f'{{"{NEWER}":2,'.encode())
    edit(copy := Path(shutil.copy(folder / "trial.run.toml", desks.root)), f"{NEWER} = 2", f"{NEWER} = 5")
    assert "newer release" in desks.refuse("rome", f"accept {copy} --name rome")
