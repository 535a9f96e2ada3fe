"""From `new` to `admit`, without nodes: what each command writes, and what it refuses without changing anything."""

from __future__ import annotations

import base64
import textwrap
from pathlib import Path
from typing import Any

import pytest
from consortium.memberships import config_of, edit, gossip, membership_of
from helpers.wording import Naming
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.commands import main
from p2pcodistill.consortium.members import MAX_MEMBERS, Member, MemberList, fingerprint
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.consortium.request import PREFIX, AdmissionRequest, parse_requests, terms_of
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.service import MemberListService
from p2pcodistill.consortium.terms import describe_terms
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.transport.base import Rejected, UnknownKey
from p2pcodistill.errors import ConfigError, MalformedError

pytestmark = pytest.mark.usefixtures("nobody_answers")


def sign(desks: Any, **changes: Any) -> None:
    """The lead itself signs whatever it likes."""
    old, identity = RunFile.read(desks.run_file), Identity.load(desks.folder("berlin") / "berlin.key")
    changed = {key: value for key, value in {**old.settings, **changes}.items() if value is not None}
    RunFile.sign(changed, old.listed, old.statement.serial + 1, identity).write(desks.run_file)


def test_what_must_be_equal_is_typed_once_and_what_is_own_stays_at_the_site(desks: Any) -> None:
    desks.lead()
    tokyo = desks.accept("tokyo", "--data notes.csv --address tokyo.example --set training.batch_size=4")
    lima = desks.accept("lima")
    assert membership_of(desks, "lima").awaited == Naming("berlin", "admitted")

    desks.admit(tokyo, lima)
    for name in ("tokyo", "lima"):
        gossip(desks, name)

    configs = {name: config_of(desks, name) for name in ("berlin", "tokyo", "lima")}
    plans = [SitePlan(config, base_folder=desks.folder(name)) for name, config in configs.items()]
    assert len({(plan.topology_digest, plan.model_digest, *plan.keys.items()) for plan in plans}) == 1
    assert {config.training.num_steps for config in configs.values()} == {40}
    assert [config.training.batch_size for config in configs.values()] == [16, 4, 16]
    assert [config.listen for config in configs.values()][1:] == ["tcp://0.0.0.0:5600", "tcp://127.0.0.1:0"]
    assert [peer.address for peer in configs["lima"].peers] == [
        "tcp://127.0.0.1:1",
        "tcp://tokyo.example:5600",
    ]
    assert all(config.global_model is not None for config in configs.values())
    assert "notes.csv" not in desks.run_file.read_text()


def test_a_site_is_shown_every_setting_and_whose_key_it_trusts(desks: Any) -> None:
    desks.lead()
    sign(desks, task={**RunFile.read(desks.run_file).settings["task"], "text_column": "\x1b[2J"})
    key = fingerprint(RunFile.read(desks.run_file).listed.lead.identity)

    said = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo --data notes.csv --text-column text")

    for words in (
        key,
        'task.classes = ["no", "yes"]',
        "training.num_steps = 40",
        "some/model from the",
        "weights",
    ):
        assert words in said.err
    assert "\x1b" not in said.err and said.out.startswith(PREFIX) and said.out.count("\n") == 1
    assert "forged" in desks.refuse("lima", f"accept {desks.run_file} --name lima --lead-key {key[::-1]}")


def test_paths_in_flags_start_from_the_current_folder_and_stay_with_the_lead(desks: Any) -> None:
    (desks.folder("berlin") / "model").mkdir()
    flags = (
        "--task text-classification --pretrained model --classes no yes --data notes.csv --address b.example"
    )
    desks.do("berlin", f"new deep/second --lead berlin {flags}")
    folder = desks.folder("berlin") / "deep/second"

    task = MembershipState.of_file(folder / "berlin.toml")[0].task
    assert (task.data, task.pretrained) == ((Path("../../notes.csv"),), "../../model")
    accept = f"accept {folder / 'second.run.toml'} --name tokyo --data notes.csv"
    assert "its own copy for task.pretrained" in desks.refuse("tokyo", accept)
    (desks.folder("tokyo") / "copy").mkdir()
    desks.do("tokyo", f"{accept} --pretrained copy")


TASK = {"name": "text-classification", "pretrained": "some/model", "classes": ["no", "yes"]}
NEW_MODEL = {"model": "hugging-face", "architecture": "gpt2"}


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"group": {"script": "notes.csv"}}, "may not set 'group'"),
        ({"identity": "/etc/other.key"}, "may not set 'identity'"),
        ({"run_folder": "/srv/www"}, "may not set 'run_folder'"),
        ({"metrics_port": 80}, "may not set 'metrics_port'"),
        ({"proxy": "http://proxy.example:3128"}, "may not set 'proxy'"),
        ({"run": "../up"}, "cannot name"),
        ({"task": {"name": "custom", "task": "os:system"}}, "would run code"),
        ({"task": TASK | {"held_out": ["other.csv"]}}, "task.held_out names a path"),
        ({"task": TASK | {"data": ["hf:some/rows"]}}, "task.data names a path"),
        (
            {"task": TASK | {"shared": {"data": ["notes.csv"]}}, "global_model": None},
            "task.shared names a path",
        ),
        ({"task": TASK | {"pretrained": "../other"}}, "task.pretrained names a path"),
        ({"task": TASK | {"pretrained": "notes.csv"}}, "also a path"),
        ({"task": TASK | {"revision": "/etc/hostname"}}, "task.revision names a path"),
        ({"task": TASK | {"revision": "../../../token"}}, "task.revision names a path"),
        ({"task": {"vocabulary": "words"}}, "task.vocabulary names a path"),
        ({"task": NEW_MODEL | {"architecture": "config.json"}}, "task.architecture names a path"),
        ({"task": NEW_MODEL | {"architecture_options": {"auto_map": {"A": "a/b--c.D"}}}}, "plain words"),
        ({"task": TASK | {"shared": {}, "shards": [0]}, "global_model": None}, "among a site's rows"),
        ({"topology": "alternating:ring,graph.json"}, "topology names a file"),
        ({"supplied_by_each_site": ["data"]}, "may only list"),
    ],
)
def test_not_even_the_lead_can_make_a_site_run_code_or_read_a_path(
    desks: Any, changes: Any, words: str
) -> None:
    desks.lead()
    sign(desks, **changes)

    assert words in desks.refuse("tokyo", f"accept {desks.mail('tokyo')} --name tokyo --data notes.csv")


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("num_steps = 40", "num_steps = 41", "forged"),
        ("127.0.0.1:1", "127.0.0.1:2", "forged"),
        ("number = 1", "number = 9", "forged"),
        ("[membership]", "#" + "x" * (1 << 20) + "\n[membership]", "larger than"),
        ("[membership]", "[other]", "may not set 'other'"),
    ],
    ids=["settings", "address", "number", "oversized", "no signature"],
)
def test_a_forged_or_oversized_invitation_is_refused(desks: Any, old: str, new: str, words: str) -> None:
    desks.lead()
    edit(mail := desks.mail("tokyo"), old, new)

    said = desks.refuse("tokyo", f"accept {mail} --name tokyo --data notes.csv")

    assert words in said and "mail.toml" in said


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_invitation_and_its_answer_survive_the_mail(desks: Any, encoding: str) -> None:
    desks.lead()
    mail = desks.mail("tokyo")
    mail.write_bytes(f"# Dear Tokyo\n{mail.read_text()}".replace("\n", " \r\n").encode(encoding))
    line = desks.do("tokyo", f"accept {mail} --name tokyo --data notes.csv").out
    wrapped = "".join(f"> {part}\r\n" for part in textwrap.wrap(line.replace("-", "\N{EN DASH}"), 70))
    (desks.folder("berlin") / "answer.txt").write_bytes(wrapped.encode(encoding))

    assert "Admitted tokyo" in desks.admit("answer.txt").err
    assert "Nothing has changed" in desks.admit(line[:70], line[70:]).err


@pytest.mark.parametrize("piece", ["-kl08", "--x_1", "-hQ", "-h", "--", "--k", "--key", "-"])
def test_a_piece_of_an_answer_may_look_like_an_option(desks: Any, piece: str) -> None:
    """These characters are put among the terms, so a line that has been read whole is one for another run."""
    desks.lead()
    identity = Identity.generate()
    member = Member(name="tokyo", public_identity=str(identity.public))
    terms = b"\0".join(3 * [base64.urlsafe_b64decode(f"AAAAAA{piece}".ljust(12, "A"))])  # in each alignment
    before, _, after = AdmissionRequest(member, terms).sign(identity).partition(f"AAAAAA{piece}")
    pieces = f"{before}AAAAAA {piece} {after}"
    assert "tokyo has accepted another run" in desks.refuse("berlin", f"admit berlin.toml {pieces} {pieces}")


def test_options_behind_an_answer_stay_options(desks: Any, capsys: pytest.CaptureFixture[str]) -> None:
    desks.lead()
    line = desks.accept("tokyo")
    pieces = [line[:5], line[5:70], line[70:]]
    assert "lost.key" in desks.refuse("berlin", f"admit berlin.toml {' '.join(pieces)} --key lost.key")
    with pytest.raises(SystemExit):
        main(["admit", "berlin.toml", *pieces, "--kye"])
    assert capsys.readouterr().err.endswith("unrecognized arguments: --kye\n")
    damaged = f"{line[:70]} -h{line[80:]} --key lost.key"
    assert "copy it again" in desks.refuse("berlin", f"admit berlin.toml {damaged}")


def test_an_older_file_brings_nobody_back(desks: Any) -> None:
    desks.lead()
    lima = desks.accept("lima")
    desks.admit(desks.accept("tokyo"), lima)
    old = desks.mail("tokyo")
    desks.do("berlin", "revoke berlin.toml lima")
    gossip(desks, "tokyo")
    gossip(desks, "lima")

    assert "replayed" in desks.refuse("tokyo", f"accept {old} --name tokyo")
    (desks.folder("tokyo") / "trial.run.toml").write_bytes(old.read_bytes())
    assert [peer.name for peer in config_of(desks, "tokyo").peers] == ["berlin"]
    assert "replayed" in desks.refuse("berlin", f"admit berlin.toml {lima}")
    assert "berlin has revoked lima (list 3)" in desks.refuse("lima", "node lima.toml")


def test_a_revoked_member_stays_out_when_the_run_folder_is_deleted(desks: Any) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"), desks.accept("lima"))
    desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
    desks.do("berlin", "revoke berlin.toml lima")
    membership = membership_of(desks, "tokyo")

    membership.adopt(RunFile.read(desks.run_file).statement)

    assert not (desks.folder("tokyo") / "runs").exists()
    assert [peer.name for peer in config_of(desks, "tokyo").peers] == ["berlin"]
    sign(desks, training={"num_steps": 50})
    desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
    membership.save_list()  # as the node does that still runs with the old settings
    assert config_of(desks, "tokyo").training.num_steps == 50


def test_the_file_of_another_lead_is_refused_although_it_has_the_same_names(desks: Any) -> None:
    desks.lead()
    desks.accept("tokyo")
    desks.do("impostor", "new . --lead berlin --script notes.csv --address impostor.example")
    other = desks.folder("impostor") / "trial.run.toml"

    assert "forged, or of another run" in desks.refuse("tokyo", f"accept {other} --name tokyo")
    (desks.folder("tokyo") / "trial.run.toml").write_bytes(other.read_bytes())
    assert "forged, or of another run" in desks.refuse("tokyo", "node tokyo.toml")
    line = desks.do("lima", f"accept {other} --name lima --script notes.csv").out
    assert "lima has accepted another run" in desks.refuse("berlin", f"admit berlin.toml {line}")


def test_other_settings_only_count_where_they_are_accepted_again(desks: Any) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"))
    lima = desks.accept("lima")
    edit(desks.run_file, "num_steps = 40", "num_steps = 4000  # as agreed by phone")
    assert "was edited" in desks.refuse("berlin", f"admit berlin.toml {lima}")

    desks.do("berlin", "invite berlin.toml")

    assert "as agreed by phone" in desks.run_file.read_text()
    assert "other settings" in desks.refuse("berlin", f"admit berlin.toml {lima}")
    gossip(desks, "tokyo")
    assert "other settings" in (membership_of(desks, "tokyo").objection or "")
    assert config_of(desks, "tokyo").training.num_steps == 40
    said = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
    assert "+ training.num_steps = 4000" in said.err and not said.out
    assert config_of(desks, "tokyo").training.num_steps == 4000


def test_a_site_that_has_pinned_its_members_refuses_others(desks: Any) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"))
    assert "no members to pin" in desks.refuse("tokyo", "members tokyo.toml --pin")
    gossip(desks, "tokyo")
    unpinned = (desks.folder("tokyo") / "tokyo.toml").read_text()
    desks.do("tokyo", "members tokyo.toml --pin")

    desks.admit(desks.accept("lima"))

    assert "pinned" in desks.refuse("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
    gossip(desks, "tokyo")
    assert [peer.name for peer in config_of(desks, "tokyo").peers] == ["berlin"]
    assert "not pinned (lima)" in (membership_of(desks, "tokyo").objection or "")
    assert "lima" in desks.do("tokyo", "members tokyo.toml --unpin").out
    assert (desks.folder("tokyo") / "tokyo.toml").read_text() == unpinned


def test_a_site_that_has_moved_sends_a_new_line(desks: Any) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"))

    assert "Moved tokyo" in desks.admit(desks.accept("tokyo", "--address tokyo.example:443")).err

    assert config_of(desks, "berlin").peers[0].address == "tcp://tokyo.example:443"
    assert config_of(desks, "tokyo").listen == "tcp://0.0.0.0:443"


def test_the_lead_is_warned_when_all_depend_on_one_address(desks: Any) -> None:
    warning = "only berlin has an address"
    desks.lead()
    assert warning not in desks.admit(desks.accept("tokyo")).err
    assert warning in desks.admit(desks.accept("lima")).err
    assert warning not in desks.admit(desks.accept("oslo", "--data notes.csv --address 127.0.0.1:2")).err
    assert warning in desks.do("berlin", "revoke berlin.toml oslo").err


@pytest.mark.parametrize("flags", ["", "--keep"])
def test_a_stranger_may_wait_to_be_admitted_but_a_revoked_key_does_not(desks: Any, flags: str) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"), desks.accept("lima"))
    desks.accept("oslo")
    desks.do("berlin", f"revoke berlin.toml lima {flags}")
    service = MemberListService(membership_of(desks, "berlin"))
    strangers = [
        UnknownKey("somebody", membership_of(desks, name).identity.public.curve_key)
        for name in ("oslo", "lima")
    ]
    waiting, revoked = (service.explain(Rejected(None, "unknown-peer", "", cause=one)) for one in strangers)
    assert "admitted" in waiting.why and "revoked" not in waiting.why
    assert "lima" in revoked.why and "revoked" in revoked.why and "admitted" not in revoked.why


def test_a_lead_without_data_relays_for_sites_that_only_dial_out(desks: Any) -> None:
    desks.lead(
        "--task text-classification --pretrained some/model --classes no yes --only-relays --address b.example"
    )
    assert SitePlan(config_of(desks, "berlin"), base_folder=desks.folder("berlin")).dialled == ()

    desks.admit(desks.accept("tokyo"), desks.accept("lima"))
    gossip(desks, "lima")

    plan = SitePlan(config_of(desks, "lima"), base_folder=desks.folder("lima"))
    assert (plan.training_members, plan.relays, plan.out_of_reach) == (("tokyo", "lima"), ("berlin",), {})

    run_file, config = RunFile.read(desks.mail("lima")), config_of(desks, "lima")
    assert dict(describe_terms(run_file, config))["relays"] == Naming("not to berlin", "bytes")


@pytest.mark.parametrize(
    ("name", "command", "words"),
    [
        ("berlin", "new second --lead berlin --data notes.csv", "say what the sites train"),
        ("berlin", "new second --lead berlin --task images", "needs data of its own"),
        ("berlin", "new second --task images", "add --lead"),
        ("berlin", "new second --lead berlin --sites a b", "leave out --sites"),
        ("berlin", "new second --lead berlin --script notes.csv --topology rnig", "ring"),
        ("berlin", "new . --lead berlin --script notes.csv", "exists already"),
        ("berlin", "revoke berlin.toml berlin", "cannot be revoked"),
        ("berlin", "revoke berlin.toml oslo", "they are berlin, tokyo"),
        ("berlin", "admit berlin.toml hello", "begins with p2p1-join-"),
        ("berlin", "admit berlin.toml berlin.key", "SECRET"),
        ("berlin", f"admit berlin.toml {PREFIX}{'A' * 200}", "incomplete, mistyped or forged"),
        ("berlin", f"admit berlin.toml {PREFIX}{'A' * 2000}", "oversized"),
        ("berlin", "node trial.run.toml", "give the site's own"),
        ("tokyo", "revoke tokyo.toml berlin", "only the lead"),
        ("tokyo", "invite tokyo.toml", "only the lead"),
        ("tokyo", "node tokyo.toml --set training.num_steps=5", "trial.run.toml decides it"),
        ("tokyo", "node tokyo.toml --set task.adapter_rank=2", "trial.run.toml decides it"),
        ("tokyo", "node tokyo.toml --run other", "trial.run.toml decides it"),
        ("tokyo", 'node tokyo.toml --set revoked=[\\"berlni\\"]', "no member of the run"),
        ("tokyo", "accept trial.run.toml --name tokyo --data notes.csv", "leave out --data"),
        ("lima", "accept MAIL --name tokyo --data notes.csv", "member tokyo with another key"),
        ("lima", "accept MAIL --name lima", "needs data of its own"),
        ("lima", "accept MAIL --name lima --data notes.csv --label-column lable", "lable"),
        ("lima", "accept MAIL --name lima --only-relays", "give it an address"),
        ("lima", "accept MAIL --name lima --data notes.csv --address 0.0.0.0", "does not name a machine"),
    ],
    ids=lambda value: value[:50],
)
def test_a_mistake_gets_one_line_and_changes_nothing(desks: Any, name: str, command: str, words: str) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo"))

    assert words in desks.refuse(name, command.replace("MAIL", str(desks.mail(name))))


def test_files_of_the_first_format_still_verify() -> None:
    folder = Path(__file__).parent / "stored"
    run_file = RunFile.read(folder / "trial.run.toml")

    assert StatementStore(folder).load() == [run_file.statement]
    assert [member.name for member in (*run_file.listed.members, *run_file.listed.revoked)] == [
        "berlin",
        "tokyo",
        "lima",
    ]
    assert parse_requests((folder / "tokyo.txt").read_text())[0] == AdmissionRequest(
        run_file.listed.members[1], terms_of(run_file)
    )


def test_a_list_has_a_limit(desks: Any) -> None:
    desks.lead()
    listed = RunFile.read(desks.run_file).listed
    crowd = listed.model_copy(update={"members": listed.members * (MAX_MEMBERS + 1)})

    with pytest.raises(MalformedError, match=f"at most {MAX_MEMBERS}"):
        MemberList.decode(crowd.encode())


@seed(0)
@settings(max_examples=100)
@given(st.binary(max_size=200), st.text(max_size=200))
def test_arbitrary_lists_and_lines_are_refused(body: bytes, text: str) -> None:
    for wrapped in (body, b'{"members": [' + body + b"]}", b"[" * 5000):
        with pytest.raises(MalformedError):
            MemberList.decode(wrapped)
    with pytest.raises(ConfigError):
        parse_requests(PREFIX + text)
