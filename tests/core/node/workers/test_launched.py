"""Workers that the node launches, between a link and a supervisor that only pretend."""

import asyncio
from unittest.mock import AsyncMock, Mock

from helpers.patience import GENEROUS_S

from p2pcodistill.core.group.link_messages import ChainBroken, Joined, Left
from p2pcodistill.core.node.workers import launched
from p2pcodistill.core.node.workers.base import NodeHooks


async def test_last_words_are_awaited_although_those_of_the_launch_before_came_late(monkeypatch):
    arrivals, sent, heard = asyncio.Queue(), asyncio.Queue(), []
    last_words = [ChainBroken("tokyo", 1, 50), Left()]

    async def supervise(prepare, *_):
        await prepare()
        for message in (Left(), Joined("token")):  # a slow disk has kept the node from the first
            arrivals.put_nowait(message)
        await sent.get()
        for message in last_words:
            arrivals.put_nowait(message)
        return True

    async def hear(message):
        for _ in range(20):  # the node is busy for some turns of the loop
            await asyncio.sleep(0)
        heard.append(message)

    monkeypatch.setattr(launched, "adopt_orphans", Mock())
    monkeypatch.setattr(launched, "AttemptCounter", Mock())
    monkeypatch.setattr(launched, "NodeLink", lambda *_: Mock(receive=arrivals.get, send=sent.put))
    monkeypatch.setattr(launched, "Supervisor", lambda *_: Mock(run=supervise, late_failure=None))
    stop = Mock(requested=asyncio.Event(), at_once=asyncio.Event())
    hooks = NodeHooks(AsyncMock(), Mock(), hear)
    async with asyncio.timeout(GENEROUS_S):
        assert await launched.LaunchedWorkers(Mock(), Mock(), Mock(), Mock(), stop, hooks).run()
    assert heard == [Left(), *last_words]
