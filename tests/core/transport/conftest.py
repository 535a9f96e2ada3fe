"""Fixtures for tests of real sockets: what a test opens is closed, and nothing else stays open."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import psutil
import pytest
from helpers.ports import release_ports

from p2pcodistill.core.transport.zeromq import ZeroMQTransport


@pytest.fixture
async def nothing_left_behind(zero_copy: None) -> AsyncIterator[None]:
    release_ports()
    num_files_before = psutil.Process().num_fds()
    yield
    release_ports()
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert psutil.Process().num_fds() <= num_files_before  # what an earlier test has left may close meanwhile


@pytest.fixture
async def transports(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[ZeroMQTransport]]:
    """The transports that a test opens. They are closed before `monkeypatch` is undone: one that dials again meanwhile would
    ask a real name server, from a thread whose socket outlives the test."""
    opened: list[ZeroMQTransport] = []
    yield opened
    for transport in opened:
        await transport.close()
