"""The service that keeps a site's own card up to date, and makes the page of all cards that the site holds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.consortium.cards.card import (
    TOPIC,
    TOPIC_NAME,
    Card,
    allowed_card,
    full_card,
    read_card,
    read_cards,
)
from p2pcodistill.consortium.cards.overview import Overview
from p2pcodistill.core.gossip.events import Declared
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service

MIN_INTERVAL_S = 2.0
INTERVAL_PER_MEMBER_S = 0.5
"""Every member stores every card, so each site publishes more rarely if there are many."""
RENEWAL_S = 60.0
"""A card that has not changed is published again after this time, as a sign of life."""


class CardService(Service[NodeConfig, SiteState]):
    """Publishes what `config` allows of the site's state."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> CardService:
        """See `ServiceFactory`. A site without `[cards]` still passes on the cards of others."""
        return cls(config)

    @property
    def topics(self) -> Mapping[str, Topic]:
        """The topic on which cards travel."""
        return {TOPIC_NAME: TOPIC}

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Publish changes until cancelled."""
        while True:
            await self._publish(node.state)
            await asyncio.sleep(max(MIN_INTERVAL_S, INTERVAL_PER_MEMBER_S * len(self.site.role.members)))

    async def finish(self, node: Node[NodeConfig, SiteState]) -> None:
        """Publish the last card."""
        await self._publish(node.state)

    async def _publish(self, state: SiteState) -> None:
        """Publish the card if it is news. With cards off, this only withdraws one that the site has published before."""
        config, now_s, card = self._config, time.time(), Card()
        if config.cards is not None:
            card = allowed_card(full_card(state, now_s), config.cards, is_private=config.privacy is not None)
        held = self.site.gossip.statements.newest(TOPIC_NAME).get(config.name)
        last = Card() if held is None else read_card(held)
        is_old = last.made_unix_s is not None and abs(now_s - last.made_unix_s) >= RENEWAL_S
        if is_old or last.model_copy(update={"made_unix_s": last.made_unix_s and card.made_unix_s}) != card:
            await self.site.feed(Declared(TOPIC_NAME, card.encode()))

    def page(self, node: Node[NodeConfig, SiteState]) -> str:
        """The federation as this site sees it now."""
        from p2pcodistill.consortium.cards.page import render_page  # late: most nodes are never asked for it

        cards = read_cards(self.site.gossip.statements.newest(TOPIC_NAME))
        members = tuple(self.site.role.members)
        overview = Overview.of(self._config.run, members, node.state, cards, time.time())
        if self._config.uses_task:
            overview = replace(overview, examples=self._config.task.examples_name)
        return render_page(overview)
