"""One site's memory of a study: the statements that it holds, and those that it signs. It has no clock and no network."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Protocol

from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.study.decisions import AgreedTerms, Board, StudyAction, decide
from p2pcodistill.consortium.study.documents import (
    CARDS,
    CAUSES,
    QUEUE,
    STANDING,
    Causes,
    Document,
    LastCard,
    LastCards,
    Mark,
    Queue,
    Stage,
    StudyStanding,
)
from p2pcodistill.core.gossip.messages import MAX_STATEMENT_BYTES, Statement
from p2pcodistill.core.gossip.statements import Statements, Topic, sign_statement, verify_statement
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError, RefusedError, UnknownPeerError

_MAX_CARDS_BYTES = MAX_STATEMENT_BYTES // 2


class StatementFiles(Protocol):
    """Where statements outlast the process."""

    def load(self) -> list[Statement]:
        """All statements."""

    def keep(self, statement: Statement) -> None:
        """Replace the signer's statement on this topic durably."""


class Held:
    """The newest statements of a study, and what they say. Nothing is verified here."""

    def __init__(self, statements: Iterable[Statement]) -> None:
        self.statements: dict[tuple[str, str], Statement] = {}
        self.queue, self._queue_rank = Queue(), (0, 0)
        self.standings: dict[str, StudyStanding] = {}
        self.causes: dict[str, dict[int, str]] = {}
        for statement in statements:
            with contextlib.suppress(RefusedError, ValueError):  # peers send a damaged one again
                self.add(statement)

    def serial(self, topic: str, signer: str) -> int:
        """The number of this signer's statement; 0 without one."""
        return held.serial if (held := self.statements.get((topic, signer))) else 0

    def add(self, statement: Statement) -> None:
        """Let `statement` count if it is newer. A queue's signer is the number of the lead's key. Raises MalformedError."""
        if statement.serial <= self.serial(statement.topic, statement.signer):
            return
        if statement.topic == STANDING:
            self.standings[statement.signer] = StudyStanding.decode(statement.body)
        elif statement.topic == CAUSES:
            self.causes[statement.signer] = Causes.decode(statement.body).of_runs
        elif (
            statement.topic == QUEUE
            and (rank := (int(statement.signer), statement.serial)) > self._queue_rank
        ):
            self.queue, self._queue_rank = Queue.decode(statement.body), rank
        self.statements[statement.topic, statement.signer] = statement


class Follower:
    """The `site` with this `identity` in the `study`. `listed` is the lead's newest list."""

    def __init__(
        self, study: str, site: str, identity: Identity, listed: MemberList, disk: StatementFiles
    ) -> None:
        self.study, self.site, self.listed = study, site, listed
        self._identity, self._disk = identity, disk
        self.held = Held(())
        self.recall(disk.load())
        kinds: dict[str, tuple[str, type[Document]]] = {
            QUEUE: ("queue", Queue),
            CARDS: ("last cards", LastCards),  # ahead of the standing that says "finished"
            CAUSES: ("causes", Causes),
            STANDING: ("standing", StudyStanding),
        }
        self.topics = {
            name: Topic(
                noun,
                check=lambda statement: kinds[statement.topic][1].decode(statement.body),
                verify=self._verify,
                precedes_agreement=True,
                describes_site=name == CARDS,
            )
            for name, (noun, _) in kinds.items()
        }
        """How the statements travel, also between nodes that are at different runs."""

    @property
    def board(self) -> Board:
        """What the site knows now."""
        held, listed = self.held, self.listed
        return Board(
            held.queue, held.standings, listed.former_names, listed.testing_names, causes=held.causes
        )

    @property
    def own(self) -> StudyStanding:
        """The standing that the site has signed last."""
        return self.board.standing(self.site)

    @property
    def is_lead(self) -> bool:
        """Whether the site's own key signs the queue."""
        return self._identity.public == self.listed.keys[-1]

    def _verify(self, statement: Statement) -> None:
        listed = self.listed
        if statement.topic == QUEUE:
            keys = {str(turn): key for turn, key in enumerate(listed.keys)}
        else:
            everybody = (*listed.revoked, *listed.retired, *listed.members)
            keys = {one.name: one.identity for one in everybody if one.name == statement.signer}
            keys[self.site] = self._identity.public
        if statement.signer not in keys:
            raise UnknownPeerError(f"{statement.signer!r} may not sign that")
        verify_statement(statement, self.study, keys[statement.signer])

    def follow(self, listed: MemberList) -> None:
        """Go by the lead's newest list. A member with a new key numbers its statements anew, so its old ones have to go."""
        if listed != self.listed:
            statements = self.held.statements.values()
            self.listed, self.held = listed, Held(())
            self.recall(statements)

    def recall(self, statements: Iterable[Statement]) -> None:
        """Take those of the `statements` on the disk that are newer, and genuine."""
        for statement in statements:
            if statement.serial > self.held.serial(statement.topic, statement.signer):
                with contextlib.suppress(RefusedError):
                    self._verify(statement)
                    self.held.add(statement)

    def news_for(self, gossip: Statements) -> list[Statement]:
        """What this site holds, and its node's `gossip` lacks."""
        return [
            statement
            for name in self.topics
            for (topic, signer), statement in self.held.statements.items()
            if topic == name
            and ((known := gossip.newest(topic).get(signer)) is None or known.serial < statement.serial)
            and self._may_sign(statement)
        ]

    def _may_sign(self, statement: Statement) -> bool:
        """A key that has handed the lead over adds nothing more, and neither does a former member."""
        if statement.topic == QUEUE:
            return statement.signer == self._turn
        return self.listed.find(statement.signer) is not None

    def hear(self, statement: Statement) -> bool:
        """Take a statement that has passed the rules of its topic. Returns whether it is news."""
        topic, signer = statement.topic, statement.signer
        if statement.serial <= self.held.serial(topic, signer) or not self._may_sign(statement):
            return False
        try:
            self._verify(statement)  # the node may have taken it under an earlier list
        except RefusedError:
            return False
        own = self.own
        self._keep(statement)
        if (topic, signer) == (STANDING, self.site):  # the peers remember more than this site's disk
            ended = {number: mark for number, mark in self.own.marks.items() if mark.is_final}
            self.declare(own.model_copy(update={"marks": self.own.marks | own.marks | ended}))
        return True

    def call(self, token: str) -> None:
        """The site has no run's node, and begins to wait. `token` is random."""
        self.declare(StudyStanding(marks=self.own.marks, call=token))

    def leave(self) -> None:
        """The site's node is being stopped, so no run should count on it."""
        self.declare(StudyStanding(marks=self.own.marks, has_left=True))

    def step(self, terms: AgreedTerms, *, running: int | None = None) -> StudyAction:
        """What the site does now. While the node of a run is `running`, it is ready for no other."""
        while True:
            standing, step = decide(self.board, terms, running)
            if standing == self.own:
                return step
            self.declare(standing)

    def mark(self, number: int, stage: Stage) -> None:
        """The site has come this far in a run that it has begun."""
        mark = Mark(digest=self.own.marks[number].digest, stage=stage)
        self.declare(self.own.model_copy(update={"marks": self.own.marks | {number: mark}}))

    def declare(self, standing: StudyStanding) -> None:
        """Sign the site's next standing."""
        self._sign(STANDING, self.site, standing, self._identity)

    def tell_cause(self, number: int, cause: str) -> None:
        """Say why a run is in doubt, or why the site is about to mark it with `error`."""
        causes = self.held.causes.get(self.site, {}) | {number: cause}
        self._sign(CAUSES, self.site, Causes(of_runs=causes), self._identity)

    def tell_card(self, number: int, card: Statement) -> None:
        """Add the last `card` of a run to those that travel with the study, in place of the oldest if need be."""
        held = self.held.statements.get((CARDS, self.site))
        cards = [one for one in LastCards.decode(held.body).cards if one.number != number] if held else []
        cards.append(LastCard(number=number, serial=card.serial, body=card.body, signature=card.signature))
        while len(cards) > 1 and len(LastCards(cards=tuple(cards)).encode()) > _MAX_CARDS_BYTES:
            del cards[0]
        self._sign(CARDS, self.site, LastCards(cards=tuple(cards)), self._identity)

    def submit(self, queue: Queue, key: Identity) -> None:
        """As the lead, sign the next queue with the `key` whose turn it is. Raises ConfigError."""
        if len(queue.encode()) > MAX_STATEMENT_BYTES:
            raise ConfigError(f"the queue would be over {MAX_STATEMENT_BYTES >> 10} KiB: begin another study")
        self._sign(QUEUE, self._turn, queue, key)

    @property
    def _turn(self) -> str:
        return str(len(self.listed.handovers))

    def _sign(self, topic: str, signer: str, document: Document, key: Identity) -> None:
        serial = self.held.serial(topic, signer) + 1
        self._keep(sign_statement(key.sign, self.study, topic, signer, serial, document.encode()))

    def _keep(self, statement: Statement) -> None:
        self._disk.keep(statement)
        self.held.add(statement)
