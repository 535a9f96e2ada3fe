"""What hellos must agree on."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from p2pcodistill.core.gossip.handshake import Handshake, members_digest
from p2pcodistill.core.gossip.messages import HELLO_VERSION, Hello, Terms
from p2pcodistill.errors import HelloMismatchError

MEMBERS = ("berlin", "tokyo", "lima")
HELLO = Hello(HELLO_VERSION, "run", members_digest(MEMBERS), b"t" * 32, 5, 2, Terms())


@pytest.fixture
def handshake() -> Handshake:
    return Handshake(
        run="run",
        members=MEMBERS,
        topology_digest=b"t" * 32,
        model_digest=b"m" * 16,
    )


def test_sites_that_agree_accept_each_others_hello(handshake: Handshake) -> None:
    assert handshake.hello(5, 2) == replace(HELLO, terms=None)
    handshake.check("tokyo", HELLO)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"protocol_version": 1, "terms": None}, "tokyo .* version 1 .* version 12: update .* tokyo"),
        ({"run": "other\x1b"}, r"run 'other\\x1b'.* run 'run'"),
        (
            {"members_digest": bytes(32), "topology_digest": bytes(32)},
            "tokyo lists different members: [^;]*$",
        ),
        ({"members_digest": members_digest(["berlin", "tokyo", "LIMA"])}, "spells 'lima' as 'LIMA'"),
        ({"members_digest": members_digest(["Tokyo", "berlin", "lima"])}, "spells 'tokyo' as 'Tokyo'"),
        ({"topology_digest": bytes(32)}, "tokyo .* topology"),
        ({"run": "other", "topology_digest": bytes(32)}, "run 'other'.*; tokyo has a different topology"),
    ],
)
def test_a_mismatch_is_named(handshake: Handshake, change: dict[str, Any], words: str) -> None:
    with pytest.raises(HelloMismatchError, match=words):
        handshake.check("tokyo", replace(HELLO, **change))


def test_the_members_digest_sees_names_and_order(sites: Any) -> None:
    members = list(sites.members)
    digest = members_digest(members)

    assert members_digest(dict.fromkeys(members)) == digest
    others = [
        members[::-1],
        [name for name in members if name != "lima"],
        ["rome" if name == "lima" else name for name in members],
    ]
    assert len({digest, *map(members_digest, others)}) == 4
