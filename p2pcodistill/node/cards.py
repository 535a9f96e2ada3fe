"""The node's part in cards: it keeps the site's own up to date, and makes the page of those that it holds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.federation.card import TOPIC_NAME, Card, allowed_card, full_card, read_card, read_cards
from p2pcodistill.federation.overview import Overview
from p2pcodistill.gossip.events import Declared
from p2pcodistill.node.site import Site
from p2pcodistill.telemetry.state.site import SiteState

MIN_INTERVAL_S = 2.0
INTERVAL_PER_MEMBER_S = 0.5
"""Every member stores every card, so each site publishes more rarely if there are many."""
RENEWAL_S = 60.0
"""A card that has not changed is published again after this time, as a sign of life."""


class CardKeeper:
    """Publishes what `config` allows of `state` through `site`, in a run of these `members`."""

    def __init__(self, config: NodeConfig, members: Sequence[str], state: SiteState, site: Site) -> None:
        self._config, self._members, self._state, self._site = config, members, state, site

    async def run(self) -> None:
        """Publish changes until cancelled."""
        while True:
            await self.publish()
            await asyncio.sleep(max(MIN_INTERVAL_S, INTERVAL_PER_MEMBER_S * len(self._members)))

    async def publish(self) -> None:
        """Publish the card if it is news. With cards off, this only withdraws one that the site has published before."""
        config, now_s, card = self._config, time.time(), Card()
        if config.cards is not None:
            card = allowed_card(
                full_card(self._state, now_s), config.cards, is_private=config.privacy is not None
            )
        held = self._site.gossip.statements.newest(TOPIC_NAME).get(config.name)
        last = Card() if held is None else read_card(held)
        is_old = last.made_unix_s is not None and abs(now_s - last.made_unix_s) >= RENEWAL_S
        if is_old or last.model_copy(update={"made_unix_s": last.made_unix_s and card.made_unix_s}) != card:
            await self._site.feed(Declared(TOPIC_NAME, card.encode()))

    def page(self) -> str:
        """The federation as this site sees it now."""
        from p2pcodistill.federation.page import render_page  # late: most nodes are never asked for it

        cards = read_cards(self._site.gossip.statements.newest(TOPIC_NAME))
        return render_page(Overview.of(self._config.run, self._members, self._state, cards, time.time()))
