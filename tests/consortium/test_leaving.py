"""Members leave, with their contribution or without; sites that have not agreed to everything still follow; runs end."""

from __future__ import annotations

import asyncio
import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from consortium.conftest import TEXT_RUN
from consortium.memberships import config_of, edit, gossip, membership_of
from helpers.wording import Naming

from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.consortium.last_day import is_over
from p2pcodistill.consortium.members import NEWER, fingerprint
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.service import MemberListService
from p2pcodistill.core.checkpoint.manifest import (
    Manifest,
    SignedManifest,
    Version,
    digest_chunks,
    sign_manifest,
)
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.membership.former_keys import FormerKeys
from p2pcodistill.core.node.membership.trust import Trust, declare_revoked
from p2pcodistill.core.node.process import Node
from p2pcodistill.errors import ConfigError, ReplayedError, SignatureError

pytestmark = pytest.mark.usefixtures("nobody_answers")
LEAD = f"{TEXT_RUN} --data notes.csv --address 127.0.0.1:1"


def begin(desks: Any, *names: str, flags: str = "") -> None:
    desks.lead(f"{LEAD} {flags}")
    desks.admit(*(desks.accept(name) for name in names))
    for name in names:
        desks.accept(name, "")


def plan_of(desks: Any, name: str) -> SitePlan:
    return SitePlan(config_of(desks, name), base_folder=desks.folder(name))


def key_of(desks: Any, name: str) -> Identity:
    return Identity.load(desks.folder(name) / f"{name}.key")


def peers_of(desks: Any, name: str) -> list[str]:
    return [peer.name for peer in config_of(desks, name).peers]


def frame_of(key: Identity, incarnation: int) -> SignedManifest:
    version, digests = Version(incarnation, 5), digest_chunks(b"weights", 1 << 14)
    return sign_manifest(
        Manifest("trial", "lima", version, None, "x", bytes(32), 14, 7, 1 << 14, digests), key
    )


def test_a_kept_member_is_refused_but_teaches_on_until_it_is_revoked_in_full(desks: Any) -> None:
    begin(desks, "tokyo", "lima", "oslo", "rome", flags="--topology ring")

    said = desks.do("berlin", "revoke berlin.toml tokyo oslo --keep").err

    assert "nobody trains again" in said
    gossip(desks, "lima")
    config, plan = config_of(desks, "lima"), plan_of(desks, "lima")
    assert (config.roster.refused, config.roster.withdrawn) == (
        dict.fromkeys(("tokyo", "oslo"), MemberStatus.RETIRED),
        (),
    )
    assert set(plan.exchange_spec().teachers[0]) == {"berlin", "rome", "tokyo", "oslo"}
    assert plan.neighbours == ("berlin", "rome")
    assert plan.topology_digest == plan_of(desks, "berlin").topology_digest
    assert "--keep already" in desks.refuse("berlin", "revoke berlin.toml oslo --keep")
    gossip(desks, "oslo")
    assert "berlin has revoked oslo" in desks.refuse("oslo", "node oslo.toml")

    assert "train again without oslo" in desks.do("berlin", "revoke berlin.toml oslo").err

    gossip(desks, "lima")
    config = membership_of(desks, "lima").among_members(config)  # as the successor of a running node does
    assert (config.retired, config.roster.withdrawn) == (("tokyo",), ("oslo",))
    assert config.roster.withdrawals == (f"oslo/{fingerprint(key_of(desks, 'oslo').public)}",)
    assert "cannot be brought back" in desks.refuse("berlin", "revoke berlin.toml oslo --keep")


def test_nothing_is_kept_or_trained_again_for_a_relay_or_without_a_global_model(desks: Any) -> None:
    begin(desks, "tokyo", "lima", flags="--no-global-model")
    desks.admit(desks.accept("hub", "--only-relays --address hub.example"))

    assert "no global model" in desks.do("berlin", "revoke berlin.toml lima --keep").err
    assert "model" not in desks.do("berlin", "revoke berlin.toml hub").err

    assert peers_of(desks, "berlin") == ["tokyo"] and config_of(desks, "berlin").roster.withdrawn == ("lima",)
    assert NEWER not in desks.run_file.read_text()


@pytest.mark.parametrize("keeps", [True, False])
def test_a_site_comes_back_under_its_name_with_a_new_key(desks: Any, keeps: bool) -> None:
    begin(desks, "tokyo", "lima")
    old, folder = key_of(desks, "lima"), desks.folder("berlin") / "store"
    store = FrameStore(folder, site="berlin", keys=plan_of(desks, "berlin").keys)
    store.begin(frame := frame_of(old, 1))
    store.put_chunk(frame.frame_id, 0, b"weights")
    store.complete(frame.frame_id)
    store.close()
    shutil.rmtree(desks.folder("lima"))

    desks.do("berlin", f"revoke berlin.toml lima {'--keep' * keeps}")
    before = config_of(desks, "berlin")
    assert ("takes over" in desks.admit(desks.accept("lima")).err) == keeps

    config, keys = membership_of(desks, "berlin").among_members(before), plan_of(desks, "berlin").keys
    assert not config.roster.refused and config.roster.withdrawn == (() if keeps else ("lima",))
    store = FrameStore(folder, site="berlin", keys=keys, former_keys=config.roster.former_keys)
    assert [stored.signed for stored in store.chain("lima") if not stored.is_local] == [frame] * keeps
    store.close()

    desks.do("berlin", "revoke berlin.toml lima")
    config = config_of(desks, "berlin")
    assert len(config.roster.withdrawals) == 2 and not config.roster.former_keys and not config.retired


def test_a_former_key_vouches_for_nothing_newer_than_its_successor() -> None:
    old, new, other = (
        Identity.from_secrets(bytes([number]) * 32, bytes([number]) * 32) for number in (1, 2, 3)
    )
    keys = FormerKeys({"lima": new.public}, {"lima": [old.public]}, [frame_of(old, 1), frame_of(new, 2)])

    def verify(signed: SignedManifest) -> SignedManifest:
        return keys.verify(signed.body, signed.signature, new.public)

    assert verify(frame_of(old, 1)) == frame_of(old, 1)
    with pytest.raises(ReplayedError, match="without --keep"):
        verify(frame_of(old, 3))
    with pytest.raises(SignatureError):
        verify(frame_of(other, 1))


def test_the_last_site_trains_again_alone_but_does_not_begin_alone(desks: Any) -> None:
    begin(desks, "tokyo")
    desks.do("berlin", "revoke berlin.toml tokyo")
    assert "second site" in (membership_of(desks, "berlin").awaited or "")

    (frames := desks.folder("berlin") / "runs/trial-berlin/store/frames").mkdir(parents=True)
    (frames / "own.frame").touch()

    assert membership_of(desks, "berlin").awaited is None


@pytest.mark.parametrize("how", ["gossip", "mail"])
@pytest.mark.parametrize("first", ["", "admit", "invite"])
def test_a_revocation_counts_at_a_pinned_site_whatever_else_the_list_says(
    desks: Any, how: str, first: str
) -> None:
    begin(desks, "tokyo", "oslo")
    desks.do("tokyo", "members tokyo.toml --pin")
    if first == "admit":
        desks.admit(desks.accept("lima"))
    elif first == "invite":
        edit(desks.run_file, "num_steps = 40", "num_steps = 50")
        desks.do("berlin", "invite berlin.toml")
    desks.do("berlin", "revoke berlin.toml oslo")

    if how == "gossip":
        assert membership_of(desks, "tokyo").adopt(RunFile.read(desks.run_file).statement)
    else:
        said = desks.type("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
        assert said.status == (2 if first == "admit" else 0) and "oslo" in said.err

    assert not (desks.folder("tokyo") / "runs").exists()
    assert peers_of(desks, "tokyo") == ["berlin"] and config_of(desks, "tokyo").roster.withdrawn == ("oslo",)
    agrees = plan_of(desks, "tokyo").topology_digest == plan_of(desks, "berlin").topology_digest
    assert agrees == (first == "" or (first, how) == ("invite", "mail"))
    desks.admit(desks.accept("rome"))
    gossip(desks, "tokyo")
    assert peers_of(desks, "tokyo") == ["berlin"]


def test_in_a_global_model_only_sites_that_have_revoked_the_same_agree(desks: Any) -> None:
    begin(desks, "tokyo", "oslo")

    edit(desks.folder("tokyo") / "tokyo.toml", 'name = "tokyo"', 'name = "tokyo"\nrevoked = ["oslo"]')

    plan = plan_of(desks, "tokyo")
    assert plan.topology_digest != plan_of(desks, "berlin").topology_digest
    assert "revoked oslo" in (plan.revocation_warning or "")
    edit(desks.folder("berlin") / "berlin.toml", 'name = "berlin"', 'name = "berlin"\nrevoked = ["oslo"]')
    assert plan.topology_digest == plan_of(desks, "berlin").topology_digest


def test_a_site_s_own_revocation_outlasts_the_lead_s(desks: Any) -> None:
    begin(desks, "tokyo", "oslo")
    edit(desks.folder("berlin") / "berlin.toml", 'name = "berlin"', 'name = "berlin"\nrevoked = ["oslo"]')
    desks.do("berlin", "revoke berlin.toml oslo")
    running = config_of(desks, "berlin")
    shutil.rmtree(desks.folder("oslo"))

    desks.admit(desks.accept("oslo"))

    assert (running.revoked, membership_of(desks, "berlin").among_members(running).revoked) == ((), ("oslo",))


def test_a_site_withholds_its_frames_from_a_member_that_the_next_list_may_make_its_student(
    desks: Any,
) -> None:
    begin(desks, "tokyo", "oslo", "lima", flags="--no-global-model --set topology=ring")
    edit(desks.folder("berlin") / "berlin.toml", 'name = "berlin"', 'name = "berlin"\nrevoked = ["oslo"]')
    config, plan, site = config_of(desks, "berlin"), plan_of(desks, "berlin"), AsyncMock()
    site.gossip.statements.newest = lambda _topic: {}
    assert "oslo" not in plan.students

    asyncio.run(declare_revoked(site, config, plan))

    assert [call.args[0].statement.body for call in site.feed.await_args_list] == [b"oslo"]
    desks.do("berlin", "revoke berlin.toml tokyo")
    assert "oslo" in plan_of(desks, "berlin").students


def test_a_revocation_counts_at_once_while_the_node_stops_for_an_earlier_one(desks: Any) -> None:
    begin(desks, "tokyo", "oslo", "lima")
    config, plan, membership = (
        config_of(desks, "tokyo"),
        plan_of(desks, "tokyo"),
        membership_of(desks, "tokyo"),
    )
    lists = []
    for name in ("oslo", "lima"):
        desks.do("berlin", f"revoke berlin.toml {name}")
        lists.append(RunFile.read(desks.run_file).statement)

    transport = Mock()
    trust = Trust(
        config=config,
        base_folder=desks.folder("tokyo"),
        plan=plan,
        site=AsyncMock(),
        transport=transport,
        store=Mock(),
        ranks=AsyncMock(),
        report=Mock(),
        reload=None,
        stop=asyncio.Event(),
    )
    for statement in lists:
        former = membership.listed
        assert membership.adopt(statement)
        asyncio.run(MemberListService(membership).apply_list(former, trust))

    assert trust.stop.is_set() and [call.args for call in transport.deny.call_args_list] == [
        ("oslo",),
        ("lima",),
    ]


def test_a_first_accept_keeps_the_newer_of_two_lists(desks: Any) -> None:
    begin(desks, "tokyo", "oslo")
    older = Path(shutil.copy(desks.run_file, desks.folder("lima")))
    shutil.copy(older, desks.folder("rome") / "older.toml")
    desks.do("berlin", "revoke berlin.toml oslo")
    shutil.copy(desks.run_file, desks.folder("rome"))

    desks.accept("lima")

    assert peers_of(desks, "lima") == ["berlin", "tokyo"]
    assert "out of date" in desks.refuse("rome", "accept older.toml --name rome --data notes.csv")


def test_nothing_is_agreed_in_a_dry_run_or_before_it_has_been_shown(
    desks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin(desks, "tokyo")
    desks.admit(desks.accept("oslo"))
    edit(desks.run_file, "num_steps = 40", "num_steps = 50")
    desks.do("berlin", "invite berlin.toml")
    desks.folder("lima")
    before = desks.files()

    again = desks.do("tokyo", f"accept {desks.run_file} --name tokyo --dry-run")
    first = desks.do("lima", f"accept {desks.run_file} --name lima --data notes.csv --dry-run")

    assert "+ training.num_steps = 50" in again.err and "+ member oslo" in again.err
    assert "lima would agree to" in first.err and not first.out

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("p2pcodistill.consortium.commands.accept._tell_table", interrupt)
    assert desks.type("tokyo", f"accept {desks.run_file} --name tokyo").status
    assert desks.files() == before


def test_a_run_ends_with_its_last_day_which_a_site_can_only_bring_forward(
    desks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_clock(*when: int) -> None:
        now_s = datetime(*when, tzinfo=UTC).timestamp()
        monkeypatch.setattr(
            "p2pcodistill.consortium.last_day.time", type("Clock", (), {"time": lambda: now_s})
        )

    set_clock(2090, 3, 1)
    begin(desks, "tokyo", flags="--last-day 2090-03-31")
    accept = f"accept {desks.run_file} --name lima --data notes.csv"
    assert "may only be earlier" in desks.refuse("lima", f"{accept} --set last_day=2090-04-01")
    assert "2090-03-15" in desks.do("lima", f"{accept} --set last_day=2090-03-15").err

    set_clock(2090, 3, 31, 23, 59, 59)
    assert [is_over(config_of(desks, name)) for name in ("tokyo", "lima")] == [False, True]

    set_clock(2090, 4, 1)
    for command in ("node tokyo.toml", f"accept {desks.run_file} --name tokyo"):
        said = desks.type("tokyo", command)
        assert said.status == 2 and said.err == Naming("last day", "trial", "2090-03-31")
    assert "last_day" in desks.refuse("berlin", f"new second --lead berlin {LEAD} --last-day 31.3.2091")


async def test_a_running_node_stops_when_the_last_day_has_ended(
    desks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    desks.lead(f"{LEAD} --listen tcp://127.0.0.1:0 --last-day 2090-03-31")
    node = Node(config_of(desks, "berlin"), base_folder=desks.folder("berlin"), features=FEATURES)
    later_s = datetime(2090, 4, 1, tzinfo=UTC).timestamp()
    monkeypatch.setattr("p2pcodistill.consortium.last_day.time", type("Clock", (), {"time": lambda: later_s}))

    with pytest.raises(ConfigError, match=r"trial .* 2090-03-31"):
        await node.run()
