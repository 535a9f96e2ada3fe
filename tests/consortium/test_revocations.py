"""A revoked key stays out, although the lead signs a newer list from a copy of the run's file that is older."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from consortium.memberships import config_of, membership_of

from p2pcodistill.consortium.revocations import Revocations
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ReplayedError

pytestmark = pytest.mark.usefixtures("nobody_answers")


def revoke_oslo_but_not_on_the_stick(desks: Any, flags: str = "") -> Path:
    """tokyo follows list 4, which revokes oslo. Returns the run's file on a stick, which has list 3 and the lead's key."""
    desks.lead()
    desks.admit(*(desks.accept(name) for name in ("tokyo", "lima", "oslo")))
    key = desks.folder("stick") / "lead.key"
    desks.do("berlin", f"hand-over berlin.toml --new-key {key}")
    old = Path(shutil.copy(desks.run_file, key.parent))
    desks.do("berlin", f"revoke berlin.toml oslo {flags} --key {key}")
    desks.accept("tokyo", "")
    return old


def names_at(desks: Any, name: str) -> list[str]:
    return [member.name for member in membership_of(desks, name).listed.members]


@pytest.mark.parametrize(("way", "flags"), [("accept", ""), ("gossip", "--keep"), ("copied", "")])
def test_a_newer_list_from_an_old_copy_counts_but_brings_nobody_back(
    desks: Any, way: str, flags: str
) -> None:
    old = revoke_oslo_but_not_on_the_stick(desks, flags)
    before = config_of(desks, "tokyo").roster.withdrawals
    desks.do("stick", "hand-over trial.run.toml --key lead.key --new-key second.key")
    desks.do("stick", "revoke trial.run.toml lima --keep --key second.key")
    if way == "accept":
        said = desks.do("tokyo", f"accept {old} --name tokyo").err
        assert "revocation of oslo" in said and "oslo (key" not in said
    elif way == "gossip":
        assert membership_of(desks, "tokyo").adopt(RunFile.read(old).statement)
    else:
        shutil.copy(old, desks.folder("tokyo"))
    membership = membership_of(desks, "tokyo")
    assert names_at(desks, "tokyo") == ["berlin", "tokyo"] and "oslo" in membership.objection
    assert config_of(desks, "tokyo").roster.withdrawals == before

    desks.do("stick", f"revoke trial.run.toml oslo {flags} --key second.key")
    desks.do("tokyo", f"accept {old} --name tokyo")
    assert membership_of(desks, "tokyo").objection is None


def test_a_contribution_that_was_taken_out_is_not_kept_again(desks: Any) -> None:
    old = revoke_oslo_but_not_on_the_stick(desks)
    for name in ("oslo", "lima"):
        desks.do("stick", f"revoke trial.run.toml {name} --keep --key lead.key")
    desks.do("tokyo", f"accept {old} --name tokyo")
    listed = membership_of(desks, "tokyo").listed
    assert [[one.name for one in some] for some in (listed.revoked, listed.retired)] == [["oslo"], ["lima"]]


def test_an_old_copy_cannot_make_the_revoked_member_the_lead(desks: Any) -> None:
    old = revoke_oslo_but_not_on_the_stick(desks)
    desks.do("stick", "revoke trial.run.toml lima --key lead.key")
    desks.do("stick", "hand-over trial.run.toml --to oslo --key lead.key")
    assert "oslo, which has been revoked" in desks.refuse("tokyo", f"accept {old} --name tokyo")
    with pytest.raises(ReplayedError, match="oslo"):
        membership_of(desks, "tokyo").check(RunFile.read(old).statement)


def test_a_lead_whose_file_is_replaced_by_an_old_copy_signs_the_revocation_again(desks: Any) -> None:
    desks.lead()
    desks.admit(*(desks.accept(name) for name in ("tokyo", "oslo")))
    old = desks.run_file.read_bytes()
    desks.do("berlin", "revoke berlin.toml oslo")
    desks.run_file.write_bytes(old)
    desks.admit(desks.accept("lima"))
    listed = RunFile.read(desks.run_file).listed
    assert listed.training_names == ("berlin", "tokyo", "lima") and listed.revoked[0].name == "oslo"


def test_damaged_revocations_are_not_taken_for_none(desks: Any) -> None:
    revoke_oslo_but_not_on_the_stick(desks)
    (desks.folder("tokyo") / "trial.run.revoked").write_text("[")
    assert "trial.run.revoked" in desks.refuse("tokyo", "members tokyo.toml")


def test_stored_revocations_are_read_for_their_own_run_only() -> None:
    copy = Path(__file__).with_name("stored") / "handed-over" / "trial.run.toml"
    listed = RunFile.read(copy).listed
    stored = Revocations.read(copy.parent.with_name("revocations") / copy.name, listed.keys[0])
    assert (stored.revoked, stored.retired) == (listed.revoked, listed.retired) != ((), ())
    other = Revocations.read(copy.parent.with_name("revocations") / copy.name, Identity.generate().public)
    assert not other.revoked + other.retired
