"""Lets rank 0 run a function on all ranks of its site, each time on that rank's own data.

Rank 0 alone decides what happens to a large model, but its fragments are spread over the ranks. So an object at rank 0 has a
*counterpart* at every other rank. Wherever such an object is among the arguments of a call, each rank uses its counterpart.
The counterparts are freed when rank 0 drops its object. The other ranks answer on a thread of their own, so their training
goes on, and rank 0 may call at any time, as it does for a training checkpoint. With one rank, a call is a plain call.

`calls` says what can be called and passed. The messages have a gloo group of their own.
"""

from __future__ import annotations

import contextlib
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
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from p2pcodistill.core.checkpoint.calls import decode, encode, is_marked
from p2pcodistill.core.checkpoint.codec.reference import keep_denormals
from p2pcodistill.errors import MachineError

MAX_IDLE_S = 60.0
"""`close` returns once rank 0 has not called for this long: rank 0 may be waiting for what the script does next."""
MAX_IDLE_AT_EXIT_S = 900.0
"""The same for a script that ends without `close`. It may have failed, and rank 0 would then wait for it for ever."""
_HEAD, _HEAD_BYTES = struct.Struct("<Q?"), 1024
"""Each part of a message begins with a head: its size, whether another follows, and all of it if it is short."""
_PIECE_BYTES = 1 << 20
"""A longer part travels in pieces, so that no rank holds a frame twice."""
_NEVER = timedelta(days=365)

P = ParamSpec("P")
T = TypeVar("T")


class RankRpc:
    """The calls among the ranks of the gloo `group`; None for a rank on its own. Any thread of rank 0 may call, but no
    function that is being run."""

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self._group = group
        self.rank, self.num_ranks = (0, 1) if group is None else (group.rank(), group.size())
        self._paired_keys, self._made_keys = itertools.count(-1, -1), itertools.count(1)
        self._lock = threading.Lock()
        self._is_in_step = True
        self._keys: dict[int, int] = {}  # at rank 0, by the id of the object
        self._dropped: list[deque[int]] = [deque() for _ in range(self.num_ranks - 1)]
        self._counterparts: dict[int, object] = {}  # at the other ranks
        self._called_s = 0.0
        self._thread = threading.Thread(target=self._answer, name="p2pcodistill-owner", daemon=True)
        if self.rank:
            self._thread.start()

    @classmethod
    def of_all_ranks(cls) -> RankRpc:
        """All ranks have to call this at the same point."""
        return cls(dist.new_group(backend="gloo", timeout=_NEVER))

    def pair(self, value: T) -> T:
        """On all ranks, in the same order: their values are counterparts. No call may use them before all ranks have done
        this."""
        self._keep(next(self._paired_keys), value)
        return value

    def each(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> list[T]:
        """What `function` returns at each rank, which has to be plain data."""
        call = functools.partial(function, *args, **kwargs)
        return [*self._run(dict.fromkeys(range(self.num_ranks), call), None).values()]

    def make(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """What `function` returns at rank 0, which has to be a new object. Its counterparts are the other ranks' results."""
        call, key = functools.partial(function, *args, **kwargs), next(self._made_keys)
        value = self._run(dict.fromkeys(range(self.num_ranks), call), key)[0]
        self._keep(key, value)
        return value

    def at(self, calls: Mapping[int, Callable[[], T]]) -> dict[int, T]:
        """Make one call at each of these ranks, all at the same time. They have to return plain data."""
        return self._run(calls, None)

    def close(self) -> None:
        """On all ranks; on rank 0, once it makes no more calls. Safe to call twice.

        Unless another rank has failed, it answers until then, and its process does not end before: rank 0 may still need it
        for the last frames or for a training checkpoint.
        """
        if not self.rank:
            with self._lock, contextlib.suppress(RuntimeError):  # the other ranks may have ended
                is_in_step, self._is_in_step = self._is_in_step, False
                for rank in range(1, self.num_ranks) if is_in_step else ():
                    self._send([b""], rank)
            return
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
        while self._thread.is_alive() and sys.exception() is None and not hasattr(sys, "last_value"):
            if time.monotonic() > max(since_s, self._called_s) + max_idle_s:
                return False
            self._thread.join(min(1.0, max_idle_s))
        return True

    def _keep(self, key: int, value: object) -> None:
        if self.rank:
            self._counterparts[key] = value
        elif self._group is not None:
            assert id(value) not in self._keys, "its earlier counterparts would be taken for the new ones"
            self._keys[id(value)] = key
            weakref.finalize(value, _drop, self._keys, id(value), self._dropped, key)

    # --- rank 0 ------------------------------------------------------------------------------------------------------

    def _run(self, calls: Mapping[int, Callable[[], T]], key: int | None) -> dict[int, T]:
        """Raises what the lowest rank has raised, and MachineError if the ranks cannot reach each other."""
        assert all(map(is_marked, calls.values())), "so that it also works with several ranks"
        if calls.keys() <= {0}:
            return {rank: call() for rank, call in calls.items()}
        with self._lock:
            if not self._is_in_step:
                raise MachineError(
                    "the other ranks no longer take part in the exchange: launch the job again"
                )
            self._is_in_step = False
            others = [rank for rank in calls if rank]
            # Most calls are the same for all ranks.
            encoded = functools.lru_cache(1)(lambda *message: encode(message, self._keys))
            for rank in others:
                dropped = self._dropped[rank - 1]
                self._send(
                    encoded(calls[rank], key, tuple(dropped.popleft() for _ in range(len(dropped)))), rank
                )
            encoded.cache_clear()
            outcomes = {0: _outcome(calls[0])} if 0 in calls else {}
            outcomes |= {rank: decode(self._receive(rank), {}) for rank in others}
            self._is_in_step = True
        for _, error in outcomes.values():
            if error is not None:
                raise error
        return {rank: value for rank, (value, _) in outcomes.items()}

    # --- the other ranks ---------------------------------------------------------------------------------------------

    def _answer(self) -> None:
        keep_denormals()
        with contextlib.suppress(RuntimeError):  # rank 0 has died, which training will notice
            while self._answer_next():
                self._called_s = time.monotonic()
        self._counterparts.clear()

    def _answer_next(self) -> bool:
        if (message := self._receive(0)) == [b""]:
            return False
        self._called_s = math.inf
        answer, error = _outcome(functools.partial(self._carry_out, message))
        self._send(answer or encode((None, error), {}), 0)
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

    def _send(self, message: Sequence[bytes], rank: int) -> None:
        for index, part in enumerate(message):
            fits = len(part) <= _HEAD_BYTES - _HEAD.size
            head = _HEAD.pack(len(part), index + 1 < len(message)) + (part if fits else b"")
            self._send_bytes(bytearray(head.ljust(_HEAD_BYTES)), rank)
            for start in () if fits else range(0, len(part), _PIECE_BYTES):
                self._send_bytes(bytearray(memoryview(part)[start : start + _PIECE_BYTES]), rank)

    def _receive(self, rank: int) -> list[bytes]:
        message, has_more = [], True
        while has_more:
            head = self._receive_bytes(_HEAD_BYTES, rank)
            (size, has_more), rest = _HEAD.unpack_from(head), head[_HEAD.size :]
            message.append(bytes(rest[:size]) if size <= len(rest) else self._receive_pieces(size, rank))
        return message

    def _receive_pieces(self, size: int, rank: int) -> bytes:
        part = io.BytesIO(bytes(size))  # written in place, and given away without a copy
        for start in range(0, size, _PIECE_BYTES):
            part.write(self._receive_bytes(min(_PIECE_BYTES, size - start), rank))
        return part.getvalue()

    def _send_bytes(self, data: bytearray, rank: int) -> None:
        # Not `dist.send`, which refuses the group once a script has called `destroy_process_group`.
        assert self._group is not None
        self._group.send([torch.frombuffer(data, dtype=torch.uint8)], rank, 0).wait()

    def _receive_bytes(self, size: int, rank: int) -> memoryview:
        assert self._group is not None
        data = np.empty(size, np.uint8)
        self._group.recv([torch.from_numpy(data)], rank, 0).wait()
        return data.data


def _outcome(call: Callable[[], T]) -> tuple[Any, Exception | None]:
    try:
        return call(), None
    except Exception as error:
        return None, error


def _drop(keys: dict[int, int], identity: int, dropped: list[deque[int]], key: int) -> None:
    keys.pop(identity, None)
    for of_rank in dropped:
        of_rank.append(key)
