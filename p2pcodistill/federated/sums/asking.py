"""What rank 0 and its node say to each other about a sum. Numbers travel in slices, since these messages are small."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import astuple, dataclass, fields, replace
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.group.link_messages import ServiceAnswer, ServiceRequest
from p2pcodistill.errors import MalformedError

if TYPE_CHECKING:  # the node imports this module, and no torch
    from p2pcodistill.core.group.exchange import RankExchange

MAX_PART_BYTES = 128 << 20
"""The most that one site adds to one sum."""
SLICE_BYTES = 512 << 10
UNTIL_ENOUGH, UNTIL_OVERDUE, BRIEFLY, NO_WAIT, FOR_ALL = PATIENCES = "", "overdue", "brief", "none", "all"
"""How long the ranks wait if too few members are there for a total: without limit; as long as for a missing member; the
same, but neither wait is longer than `rules.BRIEF_WAIT_S`; and not even for a total. Then they get an answer without
members. The node goes on taking part, for the sake of those who come later. Only the first kind also waits without limit
for a member that has added before, so the others are for numbers that a site can afford to give away.

With `FOR_ALL`, the site only adds together with all of `among`, and waits for them without limit. If one of them retires or
may not add, the total has no members. This is for parts whose thresholds were checked for exactly these members."""


@dataclass(frozen=True, slots=True)
class SumAsked:
    """rank -> node: add `data` to the `number`th sum of this `name`, or only get its total if `data` is empty.

    `form` is the tensor's type and shape in words. `among` has the names of those who may add, with spaces between them;
    empty: all. A sum that `is_lasting` stays the same in later stages. A site that `is_private` says so. See
    `PATIENCES` for `patience`. `num_rows` is for the site's record of what has left it.
    """

    name: str
    number: int
    form: str
    among: str
    is_lasting: bool
    is_private: bool
    data: bytes
    num_more_bytes: int = 0
    patience: str = UNTIL_ENOUGH
    num_rows: int | None = None

    @property
    def awaits_contributors(self) -> bool:
        """Whether the sum waits without limit, also for each member that has added before; see `contributors`."""
        return self.patience in (UNTIL_ENOUGH, FOR_ALL)


@dataclass(frozen=True, slots=True)
class SumAnswered:
    """node -> rank: `data` is the total of the parts of `members` (with spaces between them), unless there is an `error`.

    The `private` members have added nothing because of differential privacy. `has_changed`: the site's part is in it as
    it was asked for at first, with other numbers than this time. Each member of that time that is neither revoked nor
    retired is `present` or `absent`: the absent ones were given up, and may have another total. A site that was given up
    itself, and has come since, is both.
    """

    name: str
    number: int
    members: str = ""
    private: str = ""
    has_own_part: bool = False
    has_changed: bool = False
    present: str = ""
    absent: str = ""
    error: str = ""
    data: bytes = b""
    num_more_bytes: int = 0


def sliced[M: (SumAsked, SumAnswered)](message: M) -> Iterator[tuple[Any, ...]]:
    """The fields of the messages in which `message` travels, which are all that the link sees. Each says how many bytes
    follow."""
    data = message.data
    for start in range(0, max(1, len(data)), SLICE_BYTES):
        end = start + SLICE_BYTES
        yield astuple(replace(message, data=data[start:end], num_more_bytes=max(0, len(data) - end)))


def read_fields[M: (SumAsked, SumAnswered)](kind: type[M], values: tuple[Any, ...]) -> M:
    """The message of this `kind` that has these `values`. They may come from a user's script. Raises MalformedError."""
    try:
        message = kind(*values)
    except TypeError:
        raise MalformedError(f"a message about a sum cannot have {len(values)} fields") from None
    for field, value in zip(fields(kind), values, strict=False):
        if ("None" if value is None else type(value).__name__) not in str(field.type).split(" | "):
            raise MalformedError(f"the {field.name} of a sum is not a valid {field.type}")
    return message


class Joiner[M: (SumAsked, SumAnswered)]:
    """The inverse of `sliced`, for the messages of one connection."""

    def __init__(self) -> None:
        self._slices: list[M] = []

    def add(self, message: M) -> M | None:
        """The whole message, if this was its last slice. Raises MalformedError."""
        slices, size = self._slices, len(message.data) + message.num_more_bytes
        if size > MAX_PART_BYTES or (slices and slices[-1].num_more_bytes != size):
            slices.clear()
            raise MalformedError("the numbers of a sum are too many, or some are missing")
        slices.append(message)
        if message.num_more_bytes:
            return None
        self._slices = []
        return replace(message, data=b"".join(each.data for each in slices))


class SumLink:
    """Rank 0's end: its questions go to `send`, and the node's answers come to `hear`, on any thread."""

    def __init__(self, send: Callable[[ServiceRequest], None]) -> None:
        self._send = send
        self._lock = threading.RLock()  # in virtual time, the answer may come while it asks
        self._open: dict[tuple[str, int], SumAsked] = {}
        self._answers: dict[tuple[str, int], SumAnswered] = {}
        self._joiner: Joiner[SumAnswered] = Joiner()

    def ask(self, asked: SumAsked) -> None:
        """Never waits."""
        with self._lock:
            self._open[asked.name, asked.number] = asked
            for values in sliced(asked):
                self._send(ServiceRequest(values))

    def ask_again(self) -> None:
        """The node of a job is back, and has forgotten the questions."""
        with self._lock:
            self._joiner = Joiner()
            for asked in list(self._open.values()):
                self.ask(asked)

    def hear(self, answer: ServiceAnswer) -> None:
        """Take a message of the node. Raises MalformedError."""
        with self._lock:
            whole = self._joiner.add(read_fields(SumAnswered, answer.fields))
            if whole is not None and self._open.pop((whole.name, whole.number), None) is not None:
                self._answers[whole.name, whole.number] = whole

    def answer(self, name: str, number: int) -> SumAnswered | None:
        """The answer, once; None while it has not come."""
        with self._lock:
            return self._answers.pop((name, number), None)


def connect_sums(exchange: RankExchange) -> SumLink | None:
    """The link over which rank 0 asks for sums; None on other ranks."""
    if exchange.ask_service is None:
        return None
    exchange.service_client = link = SumLink(exchange.ask_service)
    return link
