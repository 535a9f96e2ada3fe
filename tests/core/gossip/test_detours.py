"""A student whose link to the origin is slow gets the frames through another student, and never depends on that."""

from collections import deque
from typing import Any

import pytest

from p2pcodistill.core.gossip.codec import encode_message
from p2pcodistill.core.gossip.fetching.delivery_time import DeliveryTime
from p2pcodistill.core.gossip.fetching.detour import SlowOriginBypass
from p2pcodistill.core.gossip.fetching.plan import FrameDownload, PlannedFrame
from p2pcodistill.core.gossip.fetching.window import FlowControlWindow
from p2pcodistill.core.gossip.messages import Announce, Chunk, Route, Want
from p2pcodistill.core.transport.bandwidth import Lane, LinkEstimate

STUDENTS_OF = {"tokyo": ("berlin", "lima")}
SLOW_S = 5


class Triangle:
    """Tokyo teaches berlin and lima. What it sends to lima on the slow `lanes` takes `delay_s`."""

    def __init__(self, sites: Any, **of_berlin: Any) -> None:
        self.sites = sites
        self.tokyo = sites.node(
            "tokyo",
            students=STUDENTS_OF["tokyo"],
            students_of=STUDENTS_OF,
            incarnation=1,
            neighbours_of=STUDENTS_OF,
        )
        self.berlin = sites.node("berlin", teachers=["tokyo"], students_of=STUDENTS_OF, **of_berlin)
        self.lima = sites.node("lima", teachers=["tokyo"], students_of=STUDENTS_OF, ping_interval_s=1e6)
        self.net = sites.net(self.tokyo, self.berlin, self.lima)
        self.net.settle()
        self.delay_s = SLOW_S
        self.lanes = {Lane.BULK}
        self.step = 0
        self._delayed: deque[Any] = deque()
        self._turn = self.net.turn
        self.net.turn = self._turn_slowly

    def _turn_slowly(self) -> bool:
        for action in list(self.tokyo.sent):
            if action.peer == "lima" and action.lane in self.lanes:
                self.tokyo.sent.remove(action)
                self._delayed.append((self.tokyo.now_s + self.delay_s, action))
        while self._delayed and self._delayed[0][0] <= self.tokyo.now_s:
            self.tokyo.sent.append(self._delayed.popleft()[1])
        return self._turn()

    def publish(self, num_frames: int = 1, num_chunks: int = 1) -> int:
        """The seconds until lima has these frames. The link is idle afterwards."""
        for _ in range(num_frames):
            frame = self.sites.frame(
                "tokyo", self.step + 1, base=self.step or None, num_chunks=num_chunks, num_fp16_bytes=10**8
            )
            self.tokyo.publish(frame)
            self.step += 1
        self.net.settle()
        num_seconds = 0
        for _ in range(40):
            num_seconds += self.lima.store.held("tokyo") != frame.version
            self.net.wait(1)
        return num_seconds

    def count(self, sender: str, receiver: str, kind: type) -> int:
        return sum(isinstance(message, kind) for message in self.net.history[sender, receiver])


@pytest.mark.parametrize("lanes", [{Lane.BULK}, {*Lane}], ids=["chunks", "announcements too"])
@pytest.mark.parametrize(("num_frames", "num_chunks"), [(1, 1), (1, 9), (4, 1), (3, 3)])
def test_frames_go_around_a_slow_link(sites: Any, num_frames: int, num_chunks: int, lanes: set[Lane]) -> None:
    three = Triangle(sites)
    assert three.publish(num_frames, num_chunks) == 1, "even those that have been asked of the origin"
    num_before = three.count("tokyo", "lima", Chunk)
    three.lanes = lanes

    assert [three.publish(num_frames, num_chunks) for _ in range(4)] == [0] * 4

    assert three.count("tokyo", "lima", Chunk) - num_before <= 5 * num_frames // 16 * num_chunks
    assert not any(node.refusals() for node in three.net.nodes.values())
    assert three.tokyo.gossip.fetches_directly("berlin") and not three.tokyo.gossip.fetches_directly("lima")


def test_a_link_that_has_recovered_is_used_again(sites: Any) -> None:
    three = Triangle(sites)
    three.publish()
    three.delay_s = 0
    for _ in range(20):
        three.publish()
    num_before = three.count("berlin", "lima", Chunk)

    assert three.publish() == 0
    assert three.count("berlin", "lima", Chunk) == num_before > 0
    assert three.tokyo.gossip.fetches_directly("lima")


def test_sound_links_cost_no_message(sites: Any) -> None:
    three = Triangle(sites)
    three.delay_s = 0
    assert three.publish(3, 3) == 0
    assert not any(three.count(*link, Route) for link in three.net.queues)


@pytest.mark.parametrize("other", ["tokyo", "lima"])
def test_nobody_waits_for_a_helper_that_is_cut_off(sites: Any, other: str) -> None:
    three = Triangle(sites)
    three.publish()
    three.net.cut("berlin", other)
    assert three.publish() == SLOW_S


def test_a_helper_that_gets_nothing_is_waited_for_ever_more_rarely(sites: Any) -> None:
    three = Triangle(sites)
    three.publish()
    three.berlin.refuses = "oversized"
    took_s = [three.publish() for _ in range(15)]
    assert max(took_s) < 4 * SLOW_S
    assert [index for index, each_s in enumerate(took_s) if each_s > SLOW_S] == [0, 1, 3, 7]


@pytest.mark.parametrize("num_chunks", [1, 2])
def test_no_detour_leads_through_a_site_that_has_not_offered_it(sites: Any, num_chunks: int) -> None:
    three = Triangle(sites, is_relay=False)
    assert [three.publish(1, num_chunks) for _ in range(3)] == [SLOW_S] * 3
    assert three.count("lima", "berlin", Want) <= 3 * (num_chunks - 1), "it only shares, as any student does"
    assert three.count("lima", "berlin", Route) == 1


def test_only_a_fellow_student_is_told_of_frames_for_calling_their_origin_slow(sites: Any) -> None:
    three = Triangle(sites)
    three.net.nodes["oslo"] = sites.node("oslo")
    three.net.connect("berlin", "oslo")
    three.publish()
    for origin in ("tokyo", "nobody"):
        assert three.berlin.receive("oslo", Route(origin, True, True)) == []
    three.publish()
    assert three.count("berlin", "oslo", Announce) == 0


@pytest.mark.parametrize(
    ("num_chunks", "delays_s", "num_until_detour"),
    [(1, [2, 0, 0, 0, 0, 0, 0] * 3, None), (1, [2] * 12, 9), (1, [40], 1), (9, [2], 1)],
    ids=["pauses", "a slow link", "a nearly dead link", "large frames"],
)
def test_many_fellows_only_hear_of_a_detour_that_is_worth_their_announcements(
    sites: Any, num_chunks: int, delays_s: list[int], num_until_detour: int | None
) -> None:
    fellows = [f"fellow{index}" for index in range(14)]
    paces = {
        name: DeliveryTime(FlowControlWindow(window_bytes=1 << 20, stall_timeout_s=10, link=LinkEstimate()))
        for name in ("tokyo", *fellows)
    }
    detour = SlowOriginBypass("lima", "tokyo", paces)
    signed = sites.frame("tokyo", 1, num_chunks=num_chunks).signed
    told_at = []
    for number, delay_s in enumerate(delays_s, start=1):
        now_s = 10.0 * number
        detour.begin(download := FrameDownload(PlannedFrame(signed, {}), now_s))
        paces["tokyo"].ask(signed.num_bytes, now_s)
        paces["tokyo"].receive(signed.num_bytes, now_s + delay_s)
        detour.review(download, fellows, now_s + delay_s)
        if detour.tell(fellows, passes_on=True):
            told_at.append(number)
    assert told_at == ([num_until_detour] if num_until_detour else [])


def test_a_route_has_the_bytes_of_version_10() -> None:
    assert encode_message(Route("tokyo", True, False)) == (b"\x94\x12\xa5tokyo\xc3\xc2",)
