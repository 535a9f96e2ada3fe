"""Tracks which training *attempt* each teacher is running, so that a script which starts again does not learn from
aborted ones. An attempt is a training from step 0, with all restarts that resume it.

Each site signs a `provenance.AttemptStatement`. It is sent ahead of the site's checkpoints, whichever peer announces
these, and receivers store it. Whether the attempt is still running is neither signed nor stored: it is valid for the
session in which it was received. A peer forwards that flag while its own copy is valid, and counts the hops, so that it
cannot circulate for ever.

Checkpoints that arrive without a statement belong to an unknown attempt.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from p2pcodistill.core.checkpoint.manifest import claimed_origin
from p2pcodistill.core.gossip.codec import attempt_text, is_announcement, send
from p2pcodistill.core.gossip.events import Action, KeepAttempts, Report, SendPayload
from p2pcodistill.core.gossip.messages import Attempt
from p2pcodistill.core.gossip.provenance import AttemptStatement, Provenance
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.run_state import LastAttempt
from p2pcodistill.core.telemetry.training_events import AttemptBegun, TeacherSwapped
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.errors import RefusedError, SignatureError

MAX_HOPS = 8
"""The flag that an attempt is running travels over at most this many sessions, so that it cannot circulate for ever."""
MAX_UPDATES_PER_S, MAX_BURST_UPDATES = 2.0, 50.0
"""How often news is written to disk and sent unasked, however fast a teacher changes its mind."""


class _Heard(NamedTuple):
    message: Attempt
    standing: AttemptStatement
    peer: str = ""

    @property
    def gist(self) -> tuple[int, bool, int, int]:
        """The higher, the more it counts. Peers are notified at once if it changes, and of the rest with the next frame."""
        hops, standing = self.message.num_hops, self.standing
        return standing.last, standing.has_finished, -MAX_HOPS if hops is None else -hops, standing.first

    @property
    def remembered(self) -> _Heard:
        return _Heard(replace(self.message, num_hops=None), self.standing)


class AttemptTracker:
    """The attempts that the site with this `role` has recorded and forwards. It resumes from the `record` of its last
    `KeepAttempts`. The caller updates the keys of the `members`."""

    def __init__(self, role: Role, members: Mapping[str, PublicIdentity], record: Mapping[str, Any]) -> None:
        self._role, self._members = role, members
        self._own = Provenance(role.name, members, {})
        self._held: dict[str, _Heard] = {}  # by origin: what counts
        self._heard: defaultdict[str, dict[str, _Heard]] = defaultdict(dict)  # by origin and ready peer
        self._told: dict[str, dict[str, _Heard]] = {}  # by origin, for each ready peer
        with contextlib.suppress(RefusedError, ValueError, TypeError):  # a damaged record counts as none
            self._own = Provenance(role.name, members, record)
            for name, *parts in record.get("teachers", ()):
                if name in role.teachers:
                    body, signature = map(bytes.fromhex, parts)
                    with contextlib.suppress(SignatureError):  # it has a new key
                        self._held[name] = self._read(Attempt(name, body, signature, None))
        self._is_running = self._has_news = False
        self._finding, self._record = self._own.finding, dict(record)
        self._updates = TokenBucket(MAX_UPDATES_PER_S, MAX_BURST_UPDATES)
        self.proven: dict[str, tuple[int, ...]] = {}
        """For each teacher of which anything is known: the first and last incarnation of the attempt that it is running or
        has finished; empty if there is no proof of either."""
        self.holding: dict[str, int] = {}
        """For each proven teacher that has learnt from this site: the site's oldest incarnation in its weights."""
        self._update()

    # --- this site's ranks -------------------------------------------------------------------------------------------

    @property
    def last(self) -> LastAttempt | None:
        """See `Provenance`."""
        return self._own.last

    @property
    def has_begun(self) -> bool:
        """See `Provenance`."""
        return self._own.has_begun

    def launch(self) -> None:
        """New ranks are about to start."""
        self._own.launch()
        self.stop()

    def stop(self, *, on_purpose: bool = False, is_interrupt: bool = False) -> None:
        """The ranks have ended."""
        self._own.was_stopped |= on_purpose and self._own.has_begun
        self._own.was_interrupted |= is_interrupt and self._own.has_begun
        self._is_running = False
        self._update()

    def observe(self, event: AttemptBegun | TeacherSwapped, incarnation: int) -> None:
        """The ranks, which publish under `incarnation`, report this."""
        if isinstance(event, AttemptBegun):
            self._own.begin(event, incarnation)
            self._is_running = True
        elif self._role.neighbours_of is not None or not self._own.load(event.teacher, event.incarnation):
            return  # a new stage of a global model is meant to contain the earlier ones
        self._update()

    def finish(self) -> None:
        """Training is over."""
        self._own.finish()
        self.stop()

    # --- peers -------------------------------------------------------------------------------------------------------

    def open(self, peer: str) -> None:
        """`peer` has become ready."""
        self._told[peer] = {}

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self._told.pop(peer, None)
        if origins := [origin for origin, heard in self._heard.items() if heard.pop(peer, None)]:
            self._choose(*origins)

    def forget(self, origin: str) -> None:
        """What `origin` has signed no longer counts."""
        self._heard.pop(origin, None)
        if self._held.pop(origin, None):
            self._update()

    def note_new_frame(self, origin: str) -> None:
        """A peer has announced a new version of `origin`."""
        if not self._heard.get(origin):
            self.forget(origin)

    def hear(self, peer: str, message: Attempt) -> None:
        """Take a message of a ready peer. Raises RefusedError."""
        origin = message.origin
        if peer != origin and origin not in self._role.teachers:
            return
        try:
            self._heard[origin][peer] = self._read(message)._replace(peer=peer)
        except SignatureError:
            if peer == origin:
                raise
            return  # two honest sites may list different keys for a third one
        self._choose(origin)

    def of_other_folder(self, origin: str) -> AttemptStatement | None:
        """The standing of the teacher `origin`, if it has learnt from this site in another run folder."""
        held = self._held.get(origin) if origin in self._role.teachers else None
        if held is None or not self._own.meets_other_folder(
            held.standing, is_running=held.message.num_hops is not None
        ):
            return None
        return held.standing

    def _read(self, message: Attempt) -> _Heard:
        held = self._held.get(message.origin)
        if held is not None and replace(message, num_hops=held.message.num_hops) == held.message:
            return _Heard(message, held.standing)
        text = attempt_text(self._role.run, message.origin, message.body)
        self._members[message.origin].verify(message.signature, text)
        return _Heard(message, AttemptStatement.decode(message.body))

    def _choose(self, *origins: str) -> None:
        """The origin's own word counts, and otherwise the newest."""
        for origin in origins:
            heard, held = self._heard[origin], self._held.get(origin)
            known = [*reversed(heard.values()), *([held.remembered] if held else ())]
            self._held[origin] = heard.get(origin) or max(known, key=lambda each: each.gist)
        self._update()

    def _update(self) -> None:
        role = self._role
        teachers = {name: self._held[name] for name in role.teachers if name in self._held}
        self.proven = {
            name: standing[:2] if standing.has_finished or message.num_hops is not None else ()
            for name, (message, standing, _) in teachers.items()
        }
        self.holding = {
            name: source.oldest
            for name, each in teachers.items()
            if self.proven[name] and (source := each.standing.sources.get(role.name))
        }
        self._own.absorb({name: each.standing for name, each in teachers.items()})
        if (standing := self._own.standing) is not None:
            own = self._held.get(role.name)
            if own is None or own.standing != standing:
                body = standing.encode()
                signature = role.identity.sign(attempt_text(role.run, role.name, body))
            else:
                body, signature = own.message.body, own.message.signature
            message = Attempt(role.name, body, signature, 0 if self._is_running else None)
            self._held[role.name] = _Heard(message, standing)
        self._has_news = self._has_news or bool(self._held) or bool(self._record)

    # --- what follows ------------------------------------------------------------------------------------------------

    def screen(self, actions: list[Action], incarnation: int, now_s: float) -> list[Action]:
        """`actions` behind all news, and with its origin's standing ahead of each announcement. The site now publishes
        under `incarnation`."""
        if not (self._held or self._has_news):
            return actions
        if self._own.renumber(incarnation):
            self._update()
        screened = self._take_news() if self._has_news and self._updates.take(now_s) else []
        for action in actions:
            if type(action) is SendPayload and action.peer in self._told and is_announcement(action.payload):
                screened += self._tell(action.peer, claimed_origin(bytes(action.payload[1])))
            screened.append(action)
        return screened

    def _take_news(self) -> list[Action]:
        self._has_news = False
        actions: list[Action] = []
        for peer, told in self._told.items():
            for origin, last in told.items():
                if origin in self._held and self._held[origin].gist != last.gist:
                    actions += self._tell(peer, origin)
        kept = [self._held[name].message for name in self._role.teachers if name in self._held]
        teachers = [[each.origin, each.body.hex(), each.signature.hex()] for each in kept]
        if (record := self._own.to_record() | {"teachers": teachers}) != self._record:
            self._record = record
            actions.append(KeepAttempts(record))
        if (finding := self._own.finding) != self._finding:
            self._finding = finding
            actions.append(Report(finding))
        return actions

    def _tell(self, peer: str, origin: str) -> list[Action]:
        held, told = self._held.get(origin), self._told[peer]
        if held is None or peer == origin or (origin in told and told[origin].message == held.message):
            return []
        told[origin], hops = held, held.message.num_hops
        if origin != self._role.name and hops is not None:
            hops = hops + 1 if hops + 1 < MAX_HOPS and peer != held.peer else None
        return [send(peer, replace(held.message, num_hops=hops))]
