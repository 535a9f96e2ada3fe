"""What a member that only relays gets to know, and how older releases still work through it.

Such a relay splices the connections of other members (`transport.splicing.splicer`), so it has no need to hear of their
frames. But a release before version 9 cannot use that, and an older relay cannot offer it. Then the relay has to follow
sites, and pass on their frames and statements as any member would (`relaying`). It can read these, so each site says so, or
refuses.

A relay can pretend that it or a member is older. Only the refusal holds against that (`Role.relays_may_read`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pcodistill.core.checkpoint.manifest import claimed_origin
from p2pcodistill.core.gossip import messages
from p2pcodistill.core.gossip.codec import decode_message, send
from p2pcodistill.core.gossip.events import Action, Report, SendPayload, ServeChunk
from p2pcodistill.core.gossip.messages import Gone, Hello, Outdated
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.telemetry.node_events import RelayReads
from p2pcodistill.errors import MalformedError

_HARMLESS = (
    *(messages.Hello, messages.Terms, messages.Refusal, messages.Ping, messages.Pong),
    *(messages.Subscribe, messages.Unfollow, messages.NoPath, messages.Gone),
)
_FETCHING = (messages.Follow, messages.CatchUp, messages.Want)


def _is_older(hello: Hello) -> bool:
    return hello.terms is None or hello.terms.newest_version < messages.SPLICING_VERSION


class RelayFilter:
    """What a site that trains keeps from the members that only relay.

    Of the `topics`, relays get those that precede agreement, which they need to admit members. `origin_of` tells whose
    frame has an id.
    """

    def __init__(
        self, role: Role, topics: Mapping[str, Topic], origin_of: Callable[[str], str | None]
    ) -> None:
        self._site, self._relays, self._may_read = role.name, role.relay_members, role.relays_may_read
        self._members = role.members
        self._topics, self._origin_of = topics, origin_of
        self._older: dict[str, set[str]] = {}  # by ready relay: the members that need it to read, or itself
        self._reported: dict[str, set[str]] = {}
        self._held_back: dict[str, dict[str, SendPayload]] = {}  # statements, by relay and topic

    def notice_for(self, peer: str, hello: Hello) -> str | None:
        """A site has nothing to tell older peers."""
        return None

    def open(self, peer: str, hello: Hello) -> list[Action]:
        """`peer` became ready with this hello."""
        if peer not in self._relays:
            return []
        self._older[peer] = {peer} if _is_older(hello) else set()
        return self._report(peer) if self._older[peer] else []

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._older.pop(peer, None)
        self._held_back.pop(peer, None)

    def hear(self, peer: str, news: Outdated) -> list[Action]:
        """`peer` says whether a member runs an older release. Raises MalformedError unless it is a relay."""
        if peer not in self._older or news.member not in self._members or news.member in self._relays:
            raise MalformedError(f"it is not for {peer} to say which release {news.member!r} runs")
        if not news.is_outdated:
            self._older[peer].discard(news.member)
            return []
        if news.member == self._site:
            return []
        self._older[peer].add(news.member)
        return [*self._report(peer), *self._held_back.pop(peer, {}).values()]

    def tick(self) -> list[Action]:
        """Time has passed: report relays that no longer have to read."""
        return [action for relay in self._older for action in self._report(relay)]

    def may_follow(self, peer: str, teacher: str) -> bool:
        """Whether `peer` may be asked to pass on the frames of `teacher`."""
        if peer not in self._relays:
            return True
        return self._may_read and not self._older.get(peer, set()).isdisjoint((peer, teacher))

    def screen(self, actions: list[Action]) -> list[Action]:
        """`actions` without what relays must not get. A kind of message that is not named here is kept from them."""
        if not self._relays:
            return actions
        screened: list[Action] = []
        for action in actions:
            if isinstance(action, SendPayload) and action.peer in self._relays:
                screened += [action] if self._may_send(action) else []
            elif isinstance(action, ServeChunk) and action.peer in self._relays:
                is_allowed = self._reads(action.peer) and self._origin_of(action.frame_id) == self._site
                refusal = send(action.peer, Gone(action.frame_id))
                screened += [action] if is_allowed else [] if refusal in screened[-1:] else [refusal]
            else:
                screened.append(action)
        return screened

    def _reads(self, relay: str) -> bool:
        return self._may_read and bool(self._older.get(relay))

    def _may_send(self, action: SendPayload) -> bool:
        """Even a relay that reads gets only what this site has made: another may have refused."""
        relay, message = action.peer, decode_message(action.payload)
        match message:
            case messages.Finished(member=member):
                return member == self._site
            case messages.Statement(topic=topic) if (
                self._topics[topic].precedes_agreement and not self._topics[topic].follows_frames
            ):
                return True
            case messages.Statement(topic=topic, signer=signer) if (
                self._topics[topic].follows_frames and signer == self._site
            ):
                if not self._reads(relay):
                    self._held_back.setdefault(relay, {})[topic] = action
                return self._reads(relay)
            case messages.Announce(body=body):
                return self._reads(relay) and claimed_origin(body) == self._site
        return isinstance(message, _HARMLESS) or (self._reads(relay) and isinstance(message, _FETCHING))

    def _report(self, relay: str) -> list[Action]:
        older = self._older[relay]
        if older == self._reported.get(relay, set()):
            return []
        self._reported[relay] = set(older)
        return [Report(RelayReads(relay, sorted(older), is_refused=not self._may_read))]


class OlderMembers:
    """Takes the place of `RelayFilter` at a member that only relays. It tells its peers which members need it to read."""

    def __init__(self, site: str) -> None:
        self._site = site
        self._older: dict[str, None] = {}  # by their last hello, also while they are away
        self._newer: dict[str, None] = {}  # those that are ready

    def notice_for(self, peer: str, hello: Hello) -> str | None:
        """What `peer` has to be told before its first session. Its release shows no other text than that of a refusal."""
        if not _is_older(hello) or peer in self._older:
            return None
        self._older[peer] = None
        return (
            f"only for a moment, to warn that {self._site} can read all that {peer} exchanges through it. With a newer "
            f"release of p2pcodistill at {peer}, it could not"
        )

    def open(self, peer: str, hello: Hello) -> list[Action]:
        """`peer` became ready with this hello."""
        actions: list[Action] = []
        is_older = _is_older(hello)
        if is_older or peer in self._older:
            self._older = {name: None for name in (*self._older, peer) if is_older or name != peer}
            actions += [send(other, Outdated(peer, is_older)) for other in self._newer]
            actions.append(Report(RelayReads(self._site, sorted(self._older))))
        if not is_older:
            self._newer[peer] = None
            actions += [send(peer, Outdated(member, True)) for member in self._older]
        return actions

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._newer.pop(peer, None)

    def hear(self, peer: str, news: Outdated) -> list[Action]:
        """Raises MalformedError: only relays say that, and they do not connect to each other."""
        raise MalformedError(f"it is not for {peer} to say which release {news.member!r} runs")

    def tick(self) -> list[Action]:
        """Nothing depends on time."""
        return []

    def may_follow(self, peer: str, teacher: str) -> bool:
        """A relay has no teachers."""
        return False

    def screen(self, actions: list[Action]) -> list[Action]:
        """A relay has nothing of its own to keep from members."""
        return actions
