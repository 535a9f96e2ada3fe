"""A site that only teaches fetches nothing, and is needed until each of its students has its frames."""

from p2pcodistill.core.gossip import events
from p2pcodistill.core.gossip.messages import Follow, Unfollow, Want
from p2pcodistill.core.telemetry.node_events import StudentsAwaited
from p2pcodistill.core.telemetry.training_events import OnlyTeaches
from tests.core.gossip.conftest import Node, Sites, Store

ALL = ("berlin", "lima", "tokyo")
STUDENTS_OF = {name: tuple(other for other in ALL if other != name) for name in ALL}


def members(sites: Sites) -> list[Node]:
    """All teach each other, but tokyo has finished without a step."""
    nodes = [
        sites.node(
            name, teachers=others, students=others, students_of=STUDENTS_OF, store=Store(incarnation=1)
        )
        for name, others in STUDENTS_OF.items()
    ]
    nodes[-1].feed(events.RanksReported(OnlyTeaches()))
    nodes[-1].publish(sites.frame("tokyo", 0, num_chunks=9))
    nodes[-1].feed(events.TrainingFinished())
    return nodes


def test_it_stays_until_the_last_student_has_its_weights(sites: Sites) -> None:
    berlin, lima, tokyo = members(sites)
    net = sites.net(berlin, lima, tokyo, apart=[("lima", "tokyo"), ("lima", "berlin")])
    net.settle()
    net.wait(1)
    assert berlin.store.held("tokyo") and not tokyo.gossip.students_finished
    net.cut("berlin", "tokyo")
    net.connect("lima", "tokyo")
    while not tokyo.gossip.students_finished:  # a tick may come in the middle of the transfer
        tokyo.feed(events.Ticked())
        assert net.turn()
    assert lima.store.held("tokyo") and lima.gossip.finished_teachers == ("tokyo",)
    told = [each.students for each in tokyo.events if isinstance(each, StudentsAwaited)]
    assert told == [["berlin", "lima"], ["lima"], []]


def test_it_fetches_nothing_for_itself_or_for_others(sites: Sites) -> None:
    berlin, lima, tokyo = members(sites)
    net = sites.net(berlin, lima, tokyo, apart=[("berlin", "lima")])
    berlin.publish(sites.frame("berlin", 50, num_chunks=9))
    net.settle()
    for seconds in (1, 30):
        net.wait(seconds)
    asked = [each for peer in ("berlin", "lima") for each in net.history["tokyo", peer]]
    assert Unfollow("berlin") in asked and not [each for each in asked if isinstance(each, Want | Follow)]
    assert not any(node.refusals() for node in (berlin, lima, tokyo))
