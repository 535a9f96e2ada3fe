"""Progress reports and delivery receipts, by which a site adapts its exchanges to its links. A site reports its progress
to its *students*, the sites that download its checkpoints, and requests receipts from them.

A student sends the receipt once it has nothing more to download from that teacher. The request directly follows an
announcement, so the receipt means that the checkpoint has arrived, or that it never will because it was refused.

These messages are neither signed nor forwarded, and their state ends with the session. A site only sends them once its
ranks have asked for that, or if it trains nothing and only offers a finished model.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import Action
from p2pcodistill.core.gossip.messages import AskReceipt, Pace, Receipt
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.errors import MalformedError, UnaskedError

MAX_PACES_PER_S = 100.0
"""Well below what peers take for a flood."""


class Pacing:
    """One site's progress reports and receipts. `is_fetching` returns whether downloads from a teacher are pending, and
    `is_suspect` whether a connected peer has stopped answering."""

    def __init__(
        self, role: Role, is_fetching: Callable[[str], bool], is_suspect: Callable[[str], bool]
    ) -> None:
        self._role, self._is_fetching, self._is_suspect = role, is_fetching, is_suspect
        self.own: bytes | None = None
        """The last progress report of this launch's ranks; None if they take no part."""
        self.paces: dict[str, bytes] = {}
        """The last progress report of each ready teacher."""
        self._told = b""
        self._rate_limit = TokenBucket(MAX_PACES_PER_S, 10 * MAX_PACES_PER_S)
        self._teachers: dict[str, int | None] = {}
        """The ready ones, and the number of the receipt that each is owed."""
        self._students: dict[str, bool] = {}  # ready ones, and whether each owes the newest receipt
        self._number = 0
        self._confirming: dict[str, int] = {}
        """The number of the receipt that each was asked for in `confirm`."""
        self.supplied: set[str] = set()
        """The students that have given such a receipt."""

    @property
    def students(self) -> tuple[str, ...]:
        """The students that can be asked for receipts now."""
        return tuple(name for name in self._students if not self._is_suspect(name))

    @property
    def lacking(self) -> tuple[str, ...]:
        """The students that are still fetching frames of this site."""
        return tuple(name for name in self.students if self._students[name])

    @property
    def fetching(self) -> tuple[str, ...]:
        """The teachers whose frames are on their way here."""
        return tuple(
            name for name in self._teachers if self._is_fetching(name) and not self._is_suspect(name)
        )

    def open(self, peer: str) -> list[Action]:
        """`peer` has become ready, and has been sent the newest announcement."""
        if peer in self._role.teachers:
            self._teachers[peer] = None
        if peer not in self._role.students:
            return []
        self._students[peer] = self.own is not None
        actions: list[Action] = [send(peer, Pace(self._told))] if self._told else []
        return actions if self.own is None else [*actions, send(peer, AskReceipt(self._number))]

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        for known in (self._teachers, self._students, self.paces, self._confirming):
            known.pop(peer, None)

    def publish(self) -> list[Action]:
        """A checkpoint of this site has been announced."""
        if self.own is None:
            return []
        self._number += 1
        self._students = dict.fromkeys(self._students, True)
        return [send(name, AskReceipt(self._number)) for name in self._students]

    def confirm(self, is_told: Callable[[str], bool]) -> list[Action]:
        """This site publishes no more. Ask each ready student for a last receipt, once it `is_told` of the frames."""
        names = [name for name in self._students if name not in self._confirming and is_told(name)]
        self._number += bool(names)
        self._confirming |= dict.fromkeys(names, self._number)
        return [send(name, AskReceipt(self._number)) for name in names]

    def hear(self, peer: str, message: Pace | AskReceipt | Receipt) -> None:
        """Take a message of a ready peer. Raises RefusedError."""
        if peer not in (self._students if isinstance(message, Receipt) else self._teachers):
            raise UnaskedError(f"it is not for {peer} to send {type(message).__name__} to this site")
        match message:
            case Pace(data):
                self.paces[peer] = data
            case AskReceipt(number):
                self._teachers[peer] = number
            case Receipt(number) if number > self._number:
                raise MalformedError(f"{peer} sent a receipt that it was not asked for")
            case Receipt(number):
                self._students[peer] &= number < self._number
                if number >= self._confirming.get(peer, math.inf):
                    self.supplied.add(peer)

    def next_actions(self, now_s: float) -> list[Action]:
        """After any event: the receipts that are due, and the site's pace if it is new."""
        actions: list[Action] = []
        for name, number in self._teachers.items():
            if number is not None and not self._is_fetching(name):
                self._teachers[name] = None
                actions.append(send(name, Receipt(number)))
        if (own := self.own or b"") != self._told and self._rate_limit.take(now_s):
            self._told = own
            actions += [send(name, Pace(own)) for name in self._students]
        return actions
