"""A site calls the hooks of services that it does not know, and exchanges statements on their topics."""

from dataclasses import replace

import pytest
from core.node.test_site import Berlin
from core.node.worlds import BERLIN

from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip.codec import decode_message
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece, Subscribe
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.telemetry.node_events import PeerConnected
from p2pcodistill.core.transport.base import RefusalCause, Rejected

BODY_ID = "ab" * 32


class Echo(Service):
    """Serves each message of a peer back as a piece, keeps other members out of the log, and notes the other hooks."""

    topics = {"weather": Topic("forecast")}  # noqa: RUF012

    def __init__(self):
        self.calls = []

    async def observe(self, event):
        self.calls.append(event)

    async def change_status(self, member, status):
        self.calls.append((member, status))

    async def on_peer_message(self, peer, message):
        self.site.uploads.serve(peer, BODY_ID, 0, lambda _body_id, _index: message.data)
        return []

    def explain(self, rejected):
        self.calls.append(rejected.cause)
        return None if rejected.cause is RefusalCause.DIGESTS_DIFFER else replace(rejected, why="reworded")


@pytest.fixture
def berlin(tmp_path):
    berlin = Berlin(tmp_path)
    yield berlin
    berlin.store.close()


async def test_a_service_has_its_topic_and_its_messages_beside_one_that_does_nothing(berlin):
    echo = Echo()
    berlin.site = SiteRuntime(BERLIN, berlin.world, [Service(), echo])

    await berlin.connect("tokyo")
    await berlin.hear("tokyo", ServiceMessage(b"rain"))
    await berlin.site.upload()

    sent = [decode_message(payload) for payload in berlin.sent["tokyo"]]
    assert Subscribe("weather", ()) in sent and sent[-1] == ServicePiece(BODY_ID, 0, b"rain")
    assert echo.calls == [PeerConnected("tokyo")] and not berlin.names("refused")


async def test_a_message_that_no_service_takes_is_refused(berlin):
    berlin.site = SiteRuntime(BERLIN, berlin.world, [Service()])

    await berlin.connect("tokyo")
    await berlin.hear("tokyo", ServiceMessage(b"rain"))

    assert [(record["peer"], record["reason"]) for record in berlin.names("refused")] == [
        ("tokyo", "unasked")
    ]


@pytest.mark.parametrize(
    ("other", "cause"),
    [
        ({"topology_digest": b"t" * 32}, RefusalCause.DIGESTS_DIFFER),
        ({"topology_digest": b"t" * 32, "run": "another"}, None),
    ],
)
async def test_a_service_tells_refusals_apart_by_their_cause_and_may_keep_them_from_the_log(
    berlin, other, cause
):
    echo = Echo()
    berlin.site = SiteRuntime(replace(BERLIN, **other), berlin.world, [echo])

    await berlin.connect("tokyo")
    await berlin.site.receive(Rejected("oslo", "malformed", "as the transport says it"))

    assert echo.calls[0] is cause
    logged = [(record["peer"], record["why"]) for record in berlin.names("refused")]
    assert logged == [(peer, "reworded") for peer in (["oslo"] if cause else ["tokyo", "oslo"])]


@pytest.mark.parametrize("status", [MemberStatus.KEYLESS, MemberStatus.RETIRED, MemberStatus.REVOKED])
async def test_a_member_is_refused_until_it_is_active_again_and_services_learn_its_status(berlin, status):
    echo = Echo()
    berlin.site = SiteRuntime(BERLIN, berlin.world, [echo])
    await berlin.connect("tokyo")

    await berlin.site.change_status("tokyo", status)
    assert ("tokyo", status) in echo.calls and not berlin.site.gossip.peers_ready

    await berlin.site.change_status("tokyo", MemberStatus.ACTIVE)
    await berlin.connect("tokyo")
    assert ("tokyo", MemberStatus.ACTIVE) in echo.calls and berlin.site.gossip.peers_ready == ("tokyo",)
