"""Restricts the messages that are sent to a member that only relays, and does not train.

Such a relay forwards the encrypted connections of other members (`transport.splicing.splicer`), so it needs no
announcements of their checkpoints.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pcodistill.core.gossip import messages
from p2pcodistill.core.gossip.codec import decode_message, send
from p2pcodistill.core.gossip.events import Action, SendPayload, ServeChunk
from p2pcodistill.core.gossip.messages import Gone
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.gossip.statements import Topic

_HARMLESS = (
    *(messages.Hello, messages.Terms, messages.Refusal, messages.Ping, messages.Pong),
    *(messages.Subscribe, messages.Unfollow, messages.NoPath, messages.Gone),
)


class RelayFilter:
    """Filters what a site sends to the members that only relay. Of the `topics`, they get those that precede agreement,
    which they need to admit members, unless these describe a site."""

    def __init__(self, role: Role, topics: Mapping[str, Topic]) -> None:
        self._site, self._relays, self._topics = role.name, role.relay_members, topics

    def screen(self, actions: list[Action]) -> list[Action]:
        """`actions` without what relays must not get. A kind of message that is not named here is kept from them."""
        if not self._relays or self._site in self._relays:
            return actions
        screened: list[Action] = []
        for action in actions:
            if isinstance(action, SendPayload) and action.peer in self._relays:
                screened += [action] if self._may_send(action) else []
            elif isinstance(action, ServeChunk) and action.peer in self._relays:
                refusal = send(action.peer, Gone(action.frame_id))
                screened += [] if refusal in screened[-1:] else [refusal]
            else:
                screened.append(action)
        return screened

    def _may_send(self, action: SendPayload) -> bool:
        match message := decode_message(action.payload):
            case messages.Finished(member=member):
                return member == self._site
            case messages.Statement(topic=topic):
                return self._topics[topic].precedes_agreement and not self._topics[topic].describes_site
        return isinstance(message, _HARMLESS)
