"""The service that keeps a site's own card up to date, and makes the page of all cards that the site holds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.script_events import CardNoticed, FiguresAwaited
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards import notices
from p2pcodistill.cards.card import (
    TOPIC,
    TOPIC_NAME,
    Card,
    allowed_card,
    full_card,
    read_card,
    read_cards,
)
from p2pcodistill.cards.config import CardsConfig
from p2pcodistill.cards.overview import OLD_CARD_S, Overview
from p2pcodistill.core.gossip.events import StatementDeclared
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service

MIN_INTERVAL_S = 2.0
INTERVAL_PER_MEMBER_S = 0.5
"""Every member stores every card, so each site publishes more rarely if there are many."""
RENEWAL_S = 60.0
"""A card that has not changed is published again after this time, as a sign of life."""
LOOK_INTERVAL_S = 0.25
DELIVERY_TIMEOUT_S = 8.0
"""How long a site that has failed waits for a peer to take its card. One that only dials out tries every five seconds."""


class CardService(Service[NodeConfig, SiteState]):
    """Publishes what `config` allows of the site's state."""

    def __init__(self, config: NodeConfig, lead: str | None = None) -> None:
        self._config, self._lead = config, None if lead == config.name else lead
        self._ended_s: float | None = None
        self._is_leaving = self._has_failed = False
        self._noticed: dict[tuple[str, str], CardNoticed] = {}
        self._arrivals: dict[str, tuple[int, float, Card]] = {}
        """The card of each other member, after its serial number and the time at which this node first saw it."""

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> CardService | None:
        """See `ServiceFactory`. In a run with a lead, the consortium makes this service, since it knows who leads."""
        return cls(config) if config.consortium is None else None

    @property
    def topics(self) -> Mapping[str, Topic]:
        """The topic on which cards travel."""
        return {TOPIC_NAME: TOPIC}

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Publish changes until cancelled."""
        while True:
            if self._ended_s is not None and node.afterwards is not None:
                self._ended_s = time.monotonic()  # its own baseline does not use up the time for the others'
            await self._publish(node)  # the baseline may end meanwhile
            await asyncio.sleep(max(MIN_INTERVAL_S, INTERVAL_PER_MEMBER_S * len(self.site.role.members)))

    async def finish(self, node: Node[NodeConfig, SiteState]) -> None:
        """Publish what the workers have ended with."""
        self._ended_s = time.monotonic()
        await self._publish(node)

    async def leave(self, node: Node[NodeConfig, SiteState], *, has_failed: bool) -> None:
        """Publish the last card."""
        self._is_leaving, self._has_failed = True, has_failed
        await self._publish(node)

    async def stay(self, node: Node[NodeConfig, SiteState]) -> None:
        """A site that has failed stays until a peer knows that. One that has finished stays for the figures that others
        have announced, which may have to pass through it."""
        if self._has_failed:
            await _until(lambda: self._is_known(node.state), min(DELIVERY_TIMEOUT_S, self._config.linger_s))
        elif self._ended_s is not None:
            left_s = self._ended_s + self._config.linger_s - time.monotonic()
            if left_s > 0 and (members := self._pending()):
                self.site.world.report(FiguresAwaited(members, left_s))
                await _until(lambda: not self._pending(), left_s)
                await self._publish(node)

    def _is_known(self, state: SiteState) -> bool:
        statements = self.site.gossip.statements
        own = statements.newest(TOPIC_NAME).get(self._config.name)
        if (
            own is None
            or not notices.failure_in_words(read_card(own))
            or state.peers.finished.issuperset(state.neighbours)
        ):
            return True
        return any(statements.is_held_by(peer, own) for peer in state.peers.connected)

    def _pending(self) -> list[str]:
        """A member that was killed, or is out of reach, no longer renews its card."""
        since_s = time.monotonic() - OLD_CARD_S
        return [
            name
            for name, card in self._others().items()
            if card.is_pending and self._arrivals[name][1] > since_s
        ]

    def _others(self) -> dict[str, Card]:
        held = self.site.gossip.statements.newest(TOPIC_NAME)
        for name, statement in held.items():
            if name not in self._arrivals or self._arrivals[name][0] != statement.serial:
                self._arrivals[name] = statement.serial, time.monotonic(), read_card(statement)
        return {name: self._arrivals[name][2] for name in sorted(held) if name != self._config.name}

    def _tell(self, found: list[CardNoticed]) -> None:
        """Report the notices that are new, and take back those that no longer hold."""
        withdrawn = {key: replace(notice, words="") for key, notice in self._noticed.items()}
        for key, notice in (withdrawn | {(each.member, each.kind): each for each in found}).items():
            if self._noticed.get(key) != notice:
                self._noticed[key] = notice
                self.site.world.report(notice)

    def _has_more(self, node: Node[NodeConfig, SiteState], full: Card, cards: CardsConfig) -> bool:
        """Whether figures may still come. Nobody should stay for a baseline whose figures `min_rows` keeps at home."""
        if self._ended_s is None:
            return node.afterwards is not None or ("test" in cards.fields and self._config.has_own_training)
        tested = node.state.own_test if "test" in cards.fields else None
        num_rows = max((of.num_rows or 0) if of else 0 for of in (full.scores, tested))
        return node.afterwards is not None and num_rows >= cards.min_rows

    async def _publish(self, node: Node[NodeConfig, SiteState]) -> None:
        """Publish the card if it is news. With cards off, this only withdraws one that the site has published before."""
        config, now_s, card = self._config, time.time(), Card()
        found = [*notices.of_others(self._others(), node.state.script_digest, self._lead)]
        if config.cards is not None:
            full = full_card(node.state, now_s, has_failed=self._has_failed)
            is_pending = not self._is_leaving and self._has_more(node, full, config.cards)
            card = allowed_card(
                full, config.cards, is_private=config.privacy is not None, is_pending=is_pending
            )
            found += notices.of_own(config.name, full, card, config.cards)
        self._tell(found)
        held = self.site.gossip.statements.newest(TOPIC_NAME).get(config.name)
        last = Card() if held is None else read_card(held)
        is_old = last.made_unix_s is not None and abs(now_s - last.made_unix_s) >= RENEWAL_S
        if is_old or last.model_copy(update={"made_unix_s": last.made_unix_s and card.made_unix_s}) != card:
            await self.site.feed(StatementDeclared(TOPIC_NAME, card.encode()))

    def page(self, node: Node[NodeConfig, SiteState]) -> str:
        """The federation as this site sees it now."""
        from p2pcodistill.cards.page import render_page  # late: most nodes are never asked for it

        cards = read_cards(self.site.gossip.statements.newest(TOPIC_NAME))
        members = tuple(self.site.role.members)
        overview = Overview.of(self._config.run, members, node.state, cards, time.time())
        overview = replace(overview, relays=self._config.relay_members)
        if self._config.uses_task:
            overview = replace(overview, examples=self._config.task.examples_name)
        return render_page(overview)


async def _until(is_done: Callable[[], bool], timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not is_done() and time.monotonic() < deadline_s:  # noqa: ASYNC110 (a card also grows old without any event)
        await asyncio.sleep(LOOK_INTERVAL_S)
