"""Takes messages from a socket, in bursts that leave others their turn, and without copying large parts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import cast

import zmq
import zmq.asyncio

from p2pcodistill.transport.bandwidth import Lane
from p2pcodistill.transport.inbox import Inbox

MAX_BURST = 16
MAX_BURST_BYTES = 1 << 20
"""What is read in one go, in messages and in bytes: other sockets, which may have control messages, need their turn."""
_MIN_VIEW_BYTES = 32 << 10


async def keep_reading(
    source: zmq.asyncio.Socket, inbox: Inbox, hear: Callable[[list[zmq.Frame]], None]
) -> None:
    """Wait for a message, and take those with it that have arrived by then, while the inbox has room."""
    while True:
        await inbox.room()
        hear(await source.recv_multipart(copy=False))
        num_bytes = 0
        for _ in range(MAX_BURST):
            try:  # with DONTWAIT, pyzmq returns a future that is already done
                frames = await source.recv_multipart(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                break
            hear(frames)
            num_bytes += size_bytes(frames)
            if num_bytes >= MAX_BURST_BYTES or inbox.full:
                break
        await asyncio.sleep(0)  # receiving what is already there never yields; others need a turn


def content_of(lane: Lane, frame: zmq.Frame) -> bytes:
    """The content of a part. Large parts on the bulk lane are not copied: hashing and writing only need a view."""
    if lane is Lane.CONTROL or len(frame) < _MIN_VIEW_BYTES:
        return frame.bytes
    return cast(bytes, frame.buffer.toreadonly())


def size_bytes(frames: Iterable[zmq.Frame]) -> int:
    """Of all these parts."""
    return sum(map(len, frames))
