"""Remote procedure calls from rank 0 to all ranks of its site, each of which runs the function on its own data.

Rank 0 alone decides what happens to a large model, but the model's fragments are distributed over the ranks. So an object
at rank 0 has a *counterpart* at every other rank. Wherever such an object is among the arguments of a call, each rank
uses its counterpart. The counterparts are freed when rank 0 drops its object. The other ranks answer on background
threads, so their training continues, and rank 0 may call at any time, as it does for a training checkpoint. With one
rank, a call is a plain function call.

`calls` defines what can be called and passed. The messages have a gloo group of their own.

A call has no timeout. Instead, rank 0 monitors the other ranks with heartbeats on another channel. It aborts all calls if
a rank stops answering, or if the job waits for a rank whose script has ended (see `stalls`).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import io
import itertools
import math
import struct
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.calls import decode, encode, is_marked
from p2pcodistill.core.distributed.devices import thread_initializer
from p2pcodistill.core.distributed.ranks import COLLECTIVE_TIMEOUT
from p2pcodistill.core.distributed.stalls import (
    ScriptMonitor,
    mark_background_group,
    ranks_missing_from_collective,
)
from p2pcodistill.errors import MachineError

MAX_IDLE_S = 60.0
"""`close` returns once rank 0 has not called for this long: rank 0 may be waiting for what the script does next."""
MAX_IDLE_AT_EXIT_S = 900.0
"""The same for a script that ends without `close`. It may have failed, while rank 0 waits outside of a collective."""
MAX_SILENCE_S = 600.0
"""A rank that takes no message or gives no sign of life for this long is frozen or cut off. NCCL waits as long."""
WATCH_INTERVAL_S, MAX_STALL_S = 5.0, 15.0
_HEAD, _HEAD_BYTES = struct.Struct("<Q?"), 1024
"""Each part of a message begins with a head: its size, whether another follows, and all of it if it is short.
A longer part follows by itself, and is not copied at either end."""
_NEVER = timedelta(days=365)
_CALLS = range(5)
"""The channels for calls, as tags of gloo. Rank 0's threads that train, add, encode, decode and write get one each, and
another rank has a thread for each, so these jobs overlap as they do at a single rank."""
_WATCH = len(_CALLS)
_FAREWELL, _PING = [b""], [b"?"]
_LAST_ANSWER_S = 5.0


class RankRpc:
    """Makes calls among the ranks of the gloo `group`, which is None for a single rank. Any thread of rank 0 may call,
    but calls cannot be nested."""

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self._group = group
        self.rank, self.world_size = (0, 1) if group is None else (group.rank(), group.size())
        self._paired_keys, self._made_keys = itertools.count(-1, -1), itertools.count(1)
        self._locks = [threading.Lock() for _ in _CALLS]
        self._caller = threading.local()
        self._next_channels = itertools.cycle(_CALLS)
        self._in_step = {*_CALLS}  # the channels that have no call under way or broken off
        self._num_calls = 0
        self._why_ended = ""
        self._is_closed = threading.Event()
        self._keys: dict[int, int] = {}  # at rank 0, by the id of the object
        self._dropped: list[deque[int]] = [deque() for _ in range(self.world_size - 1)]
        self._counterparts: dict[int, object] = {}  # at the other ranks
        self._called_s = [0.0 for _ in _CALLS]
        self._watched_s = time.monotonic()
        self._answering = [
            threading.Thread(
                target=self._answer,
                args=[channel, thread_initializer()],
                name="p2pcodistill-owner",
                daemon=True,
            )
            for channel in (_CALLS if self.rank else ())
        ]
        self._watching = threading.Thread(
            target=self._answer_watch if self.rank else self._watch, name="p2pcodistill-watch", daemon=True
        )
        if group is not None:
            mark_background_group(group)
            self._script = ScriptMonitor()
            self._watching.start()
        for thread in self._answering:
            thread.start()

    @classmethod
    def of_all_ranks(cls) -> RankRpc:
        """All ranks have to call this at the same point."""
        return cls(cast("dist.ProcessGroup", dist.new_group(backend="gloo", timeout=_NEVER)))

    def pair[T](self, value: T) -> T:
        """On all ranks, in the same order: their values are counterparts. No call may use them before all ranks have done
        this."""
        self._keep(next(self._paired_keys), value)
        return value

    def each[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> list[T]:
        """What `function` returns at each rank, which has to be plain data."""
        call = functools.partial(function, *args, **kwargs)
        return [*self._run(dict.fromkeys(range(self.world_size), call), None).values()]

    def make[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """What `function` returns at rank 0, which has to be a new object. Its counterparts are the other ranks' results."""
        call, key = functools.partial(function, *args, **kwargs), next(self._made_keys)
        value = self._run(dict.fromkeys(range(self.world_size), call), key)[0]
        self._keep(key, value)
        return value

    def at[T](self, calls: Mapping[int, Callable[[], T]]) -> dict[int, T]:
        """Make one call at each of these ranks, all at the same time. They have to return plain data."""
        return self._run(calls, None)

    def close(self) -> None:
        """On all ranks; on rank 0, once it makes no more calls. Safe to call twice.

        Unless another rank has failed, it answers until then, and its process does not end before: rank 0 may still need it
        for the last frames or for a training checkpoint.
        """
        if not self.rank:
            self._end_calls("the exchange has been closed")
            self._is_closed.set()
            if self._watching.is_alive():
                self._watching.join()
            return
        self._is_closed.set()
        if not threading.main_thread().is_alive():
            self._await_rank_zero(MAX_IDLE_AT_EXIT_S)
        elif not self._await_rank_zero(MAX_IDLE_S):
            # Python waits for this thread when the script ends.
            threading.Thread(
                target=self._await_rank_zero, args=[math.inf], name="p2pcodistill-linger", daemon=False
            ).start()

    def _await_rank_zero(self, max_idle_s: float) -> bool:
        """Returns False if rank 0 has neither closed nor called for `max_idle_s`, and nothing has failed here."""
        since_s = time.monotonic()
        while self._watching.is_alive():
            has_failed = sys.exception() is not None or hasattr(sys, "last_value")
            if has_failed or time.monotonic() > self._watched_s + WATCH_INTERVAL_S + MAX_SILENCE_S:
                return True
            if time.monotonic() > max(since_s, *self._called_s) + max_idle_s:
                return False
            self._watching.join(min(1.0, max_idle_s))
        for thread in self._answering:
            thread.join(_LAST_ANSWER_S)
        return True

    def _keep(self, key: int, value: object) -> None:
        if self.rank:
            self._counterparts[key] = value
        elif self._group is not None:
            assert id(value) not in self._keys, "its earlier counterparts would be taken for the new ones"
            self._keys[id(value)] = key
            weakref.finalize(value, _drop, self._keys, id(value), self._dropped, key)

    # --- rank 0 ------------------------------------------------------------------------------------------------------

    def _run[T](self, calls: Mapping[int, Callable[[], T]], key: int | None) -> dict[int, T]:
        """Raises what the lowest rank has raised, and MachineError if the ranks cannot reach each other."""
        assert all(map(is_marked, calls.values())), "so that it also works with several ranks"
        if calls.keys() <= {0}:
            return {rank: call() for rank, call in calls.items()}
        if not hasattr(self._caller, "channel"):
            self._caller.channel = next(self._next_channels)
        channel = self._caller.channel
        with self._locks[channel]:
            if self._why_ended or channel not in self._in_step:
                raise self._unreachable()
            self._in_step.remove(channel)
            self._num_calls += 1
            others = [rank for rank in calls if rank]
            # Most calls are the same for all ranks.
            encoded = functools.lru_cache(1)(lambda *message: encode(message, self._keys))
            for rank in others:
                keys = tuple(_drain(self._dropped[rank - 1]))
                self._send(encoded(calls[rank], key, keys), rank, channel)
            encoded.cache_clear()
            outcomes = {0: _outcome(calls[0])} if 0 in calls else {}
            outcomes |= {rank: decode(self._receive(rank, channel), {}) for rank in others}
            self._in_step.add(channel)
        for _, error in outcomes.values():
            if error is not None:
                raise error
        return {rank: value for rank, (value, _) in outcomes.items()}

    def _unreachable(self) -> MachineError:
        why = self._why_ended or "a call was interrupted"
        return MachineError(
            f"the ranks no longer exchange their fragments, because {why}: launch the job again"
        )

    def _end_calls(self, why: str) -> None:
        self._why_ended = self._why_ended or why
        for channel in _CALLS:
            with self._locks[channel]:
                if channel in self._in_step:
                    self._in_step.remove(channel)
                    self._say_farewell(channel)

    def _say_farewell(self, channel: int) -> None:
        for rank in range(1, self.world_size):
            with contextlib.suppress(MachineError):  # that rank may have ended
                self._send(_FAREWELL, rank, channel)

    def _watch(self) -> None:
        """Once this ends, no rank stays for rank 0."""
        try:
            if ended := self._await_stall():
                why = f"the script of rank {ended[0]} has ended, while other ranks wait for that rank"
                warn(f"{why}: let all ranks make the same steps, and end together")
                self._end_calls(why)
        except MachineError:  # the next call says why
            self._end_calls("")
        finally:
            self._say_farewell(_WATCH)

    def _await_stall(self) -> list[int]:
        """Returns the ranks for which the job waits in vain; none after `close`. Raises MachineError."""
        others, before, since_s = range(1, self.world_size), None, 0.0
        while not self._is_closed.wait(WATCH_INTERVAL_S):
            for rank in others:
                self._send(_PING, rank, _WATCH)
            states = [self._script.state(is_closed=False)]
            states += [decode(self._receive(rank, _WATCH), {}) for rank in others]
            now = self._num_calls, states
            if now != before or any(lock.locked() for lock in self._locks):
                before, since_s = now, time.monotonic()
            elif time.monotonic() - since_s >= MAX_STALL_S and (
                ended := ranks_missing_from_collective(states)
            ):
                return ended
        return []

    # --- the other ranks ---------------------------------------------------------------------------------------------

    def _answer(self, channel: int, initialize: Callable[[], None]) -> None:
        initialize()
        with contextlib.suppress(MachineError):  # rank 0 has died, which training will notice
            while self._answer_next(channel):
                self._called_s[channel] = time.monotonic()
        if channel == _CALLS[-1]:  # the last to be closed
            self._counterparts.clear()

    def _answer_watch(self) -> None:
        with contextlib.suppress(MachineError):
            while self._receive(0, _WATCH) != _FAREWELL:
                self._watched_s = time.monotonic()
                self._send(encode(self._script.state(is_closed=self._is_closed.is_set()), {}), 0, _WATCH)

    def _answer_next(self, channel: int) -> bool:
        if (message := self._receive(0, channel)) == _FAREWELL:
            return False
        self._called_s[channel] = math.inf
        answer, error = _outcome(functools.partial(self._carry_out, message))
        self._send(answer or encode((None, error), {}), 0, channel)
        return True

    def _carry_out(self, message: Sequence[bytes]) -> list[bytes]:
        call, key, dropped = decode(message, self._counterparts)
        for each in dropped:
            self._counterparts.pop(each, None)
        value = call()
        if key is not None:
            self._counterparts[key], value = value, None
        return encode((value, None), {})

    # --- messages ----------------------------------------------------------------------------------------------------

    def _send(self, message: Sequence[bytes], rank: int, channel: int) -> None:
        """Raises MachineError. Rank 0 only takes an answer once its own part of the call is done.

        If the connection closes while a packet is being written, gloo does not wake the sender, which waits for its timeout.
        """
        assert self._group is not None
        timeout = COLLECTIVE_TIMEOUT if self.rank and channel != _WATCH else timedelta(seconds=MAX_SILENCE_S)
        with self._reaching(rank):
            for data in _packets(message):
                # Not `dist.send`, which refuses the group once a script has called `destroy_process_group`.
                self._group.send([_as_tensor(data)], rank, channel).wait(timeout)

    def _receive(self, rank: int, channel: int) -> list[bytes]:
        """Raises MachineError. A timeout closes all connections of the group, and so also ends the wait for a call.

        But gloo does not wake a thread whose packet has arrived in part. So the rest of a message has its own timeout.
        """
        max_silence = timedelta(seconds=MAX_SILENCE_S)
        timeout = max_silence if rank and channel == _WATCH else _NEVER

        def receive(into: bytearray | memoryview) -> None:
            nonlocal timeout
            assert self._group is not None
            self._group.recv([torch.frombuffer(into, dtype=torch.uint8)], rank, channel).wait(timeout)
            timeout = max_silence

        with self._reaching(rank):
            return _from_packets(receive)

    @contextlib.contextmanager
    def _reaching(self, rank: int) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:
            self._why_ended = self._why_ended or f"rank {rank} has ended, or is frozen or cut off"
            raise self._unreachable() from error


def _packets(message: Sequence[bytes]) -> Iterator[bytes]:
    for index, part in enumerate(message):
        head = _HEAD.pack(len(part), index + 1 < len(message))
        if len(head) + len(part) <= _HEAD_BYTES:
            yield (head + part).ljust(_HEAD_BYTES)
        else:
            yield from (head.ljust(_HEAD_BYTES), part)


def _from_packets(receive: Callable[[bytearray | memoryview], None]) -> list[bytes]:
    """The inverse of `_packets`. `receive` fills a buffer with the next packet."""
    message, has_more = [], True
    while has_more:
        receive(head := bytearray(_HEAD_BYTES))
        (size, has_more), rest = _HEAD.unpack_from(head), head[_HEAD.size :]
        if size <= len(rest):
            message.append(bytes(rest[:size]))
            continue
        part = io.BytesIO(bytes(size))  # written in place, and given away without a copy
        receive(part.getbuffer())
        message.append(part.getvalue())
    return message


def _as_tensor(data: bytes) -> Tensor:
    """For gloo to read, while the caller keeps `data`. PyTorch would warn of a buffer that cannot be written."""
    address = np.frombuffer(data, np.uint8).ctypes.data
    return torch.frombuffer((ctypes.c_char * len(data)).from_address(address), dtype=torch.uint8)


def _outcome[T](call: Callable[[], T]) -> tuple[Any, Exception | None]:
    try:
        return call(), None
    except Exception as error:
        return None, error


def _drain(keys: deque[int]) -> Iterator[int]:
    """Other threads may add and take keys meanwhile."""
    with contextlib.suppress(IndexError):
        while True:
            yield keys.popleft()


def _drop(keys: dict[int, int], identity: int, dropped: list[deque[int]], key: int) -> None:
    keys.pop(identity, None)
    for of_rank in dropped:
        of_rank.append(key)
