"""Whether the frames that a finished peer knows of a site are those of an earlier folder."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.gossip.events import IncarnationRaised, KeepFinish, MemberRevoked, TrainingFinished

NEIGHBOURS = {"berlin": ("tokyo", "lima"), "tokyo": ("berlin",), "lima": ("berlin",)}


class Sites:
    """Tokyo holds step 5 of berlin, and has finished. `told_by` has the peers on whose word a site stops."""

    def __init__(self, sites: Any) -> None:
        self._sites = sites
        self.told_by: list[str] = []
        self.net = sites.net()
        self.start("berlin", step=5)
        self.start("tokyo", step=5)
        self.connect("tokyo")
        self.net.cut("berlin", "tokyo")
        self.net.nodes["tokyo"].feed(TrainingFinished())

    def start(self, name: str, step: int, **settings: Any) -> Any:
        peers = NEIGHBOURS[name]
        node = self.net.nodes[name] = self._sites.node(name, teachers=peers, students=peers, **settings)
        perform = node._perform

        def note(action: Any) -> Any:
            if isinstance(action, KeepFinish) and action.told_by:
                self.told_by.append(action.told_by)
            return perform(action)

        node._perform = note
        node.store.incarnation += 1
        node.feed(IncarnationRaised(node.store.incarnation))
        node.publish(self._sites.frame(name, step, incarnation=node.store.incarnation))
        return node

    def connect(self, peer: str) -> None:
        self.net.connect("berlin", peer)
        self.net.settle()


@pytest.mark.parametrize(("step", "meets_another_first"), [(1, False), (9, False), (1, True)])
def test_a_site_with_a_new_folder_is_told_although_it_has_published(
    sites: Any, step: int, meets_another_first: bool
) -> None:
    run = Sites(sites)
    berlin = run.start("berlin", step)
    if meets_another_first:
        run.start("lima", step=1)
        run.connect("lima")
    run.connect("tokyo")
    assert berlin.store.held("tokyo") is None

    run.net.wait(10)
    assert run.told_by == ["tokyo"]
    assert berlin.store.held("tokyo")  # for ranks that have resumed


def test_a_site_that_has_kept_its_folder_is_not(sites: Any) -> None:
    run = Sites(sites)
    berlin = run.start("berlin", step=1, store=run.net.nodes["berlin"].store)
    run.connect("tokyo")
    run.net.wait(10)

    assert run.told_by == [] and berlin.gossip.finished_teachers == ("tokyo",)


@pytest.mark.parametrize("is_about_to_refuse", [False, True])
def test_a_replacement_goes_on_beside_a_teacher_that_trains_and_whose_chunks_are_late(
    sites: Any, is_about_to_refuse: bool
) -> None:
    run = Sites(sites)
    lima = run.start("lima", step=5)
    run.connect("lima")
    run.net.cut("berlin", "lima")
    run.net.nodes["lima"] = sites.node(
        "lima", teachers=["berlin"], students=["berlin"], store=lima.store, has_finished=is_about_to_refuse
    )
    berlin = run.start("berlin", step=1)
    run.connect("tokyo")
    berlin.refuses = "oversized"  # so it asks lima for no chunk
    run.connect("lima")
    run.net.wait(10)

    assert run.told_by == ["tokyo"] * is_about_to_refuse


def test_a_download_that_is_held_may_be_abandoned(sites: Any) -> None:
    run = Sites(sites)
    berlin = run.start("berlin", step=1)
    run.connect("tokyo")
    berlin.feed(MemberRevoked("tokyo", "its key was stolen"))
    run.net.wait(10)

    assert berlin.store.held("tokyo") is None
