"""A node's part in sums: it enters those that its ranks ask for, and passes on the records of all.

It has no clock and no socket. Each call takes the time, and `drain` returns what is to be sent and told. Nothing that a peer
sends makes it raise; a failure of its store raises OSError.

Nobody is told of closed sums unasked. A member that comes late, or has lost its disk, enters as usual, and the first node
that knows the total answers with that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

from blake3 import blake3

from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import Refused
from p2pcodistill.errors import OversizedError, RefusedError, SignatureError
from p2pcodistill.federated.sums import masks
from p2pcodistill.federated.sums.asking import MAX_PART_BYTES, NO_WAIT, SumAnswered, SumAsked
from p2pcodistill.federated.sums.contributors import Contributors
from p2pcodistill.federated.sums.events import PartPublished, SumAwaited, SumTaken
from p2pcodistill.federated.sums.own_parts import LONG_WAIT_S, QUIET_S, OwnParts, changed_form, other_form
from p2pcodistill.federated.sums.records import (
    Body,
    Entry,
    MaskedPart,
    MaskKey,
    Record,
    SumId,
    Total,
    Wanted,
    decode,
    encode_records,
    pieces_of,
    sign_record,
)
from p2pcodistill.federated.sums.rules import MAX_OPEN_SUMS, Rules, scope_of
from p2pcodistill.federated.sums.spreading import BodyTransfers
from p2pcodistill.federated.sums.store import Kept, Own, SumStore
from p2pcodistill.federated.sums.tally import Tally

_MAX_CLOSED = 256
_REMINDER_INTERVAL_S = 10.0
_MAX_HELD_BYTES = 3 * MAX_PART_BYTES
"""In memory: of all closed sums, and of each member's parts and totals of open ones."""


class Send(NamedTuple):
    """Send this message to `peer`."""

    peer: str
    message: bytes


class Serve(NamedTuple):
    """Send `peer` this `piece`, when it is its turn."""

    peer: str
    body_id: bytes
    piece: int


class Blame(NamedTuple):
    """Count a refusal against `peer`."""

    peer: str
    reason: str


Action: TypeAlias = Send | Serve | Blame | SumAnswered | Event


@dataclass(slots=True)
class _Closed:
    record: Record
    total: Total
    own_digest: bytes | None
    """None until the site's ranks have asked for it."""
    holders: set[str] = field(default_factory=set)


class Party:
    """The site `name` in `run`. `keys` has those of all nodes, and may get new ones outside."""

    def __init__(
        self,
        name: str,
        run: str,
        identity: Identity,
        keys: Mapping[str, PublicIdentity],
        rules: Rules,
        store: SumStore,
    ) -> None:
        self._name, self._run, self._identity, self._keys = name, run, identity, keys
        self._rules, self._store = rules, store
        self._members = set(rules.members)
        self._given_up: set[str] = set()
        self._peers: list[str] = []
        self._open: dict[SumId, Tally] = {}
        self._closed: dict[SumId, _Closed] = {}  # the last ones; the store has all that were asked for
        self._last_parts: deque[list[Body]] = deque(maxlen=2)  # of closed sums: peers may be fetching them
        self._bodies = BodyTransfers()
        self._actions: list[Action] = []
        self._reminded_s = -_REMINDER_INTERVAL_S
        self._contributors = Contributors(store)
        self._own = OwnParts(
            name,
            run,
            self._sign,
            rules,
            store,
            self._bodies,
            self._members,
            self._given_up,
            self._contributors,
        )

    def piece(self, body_id: bytes, index: int) -> bytes:
        """What is served; empty if it is not held. May be called from another thread."""
        pieces = self._bodies.held.get(body_id, ())
        return pieces[index] if index < len(pieces) else b""

    def may_talk_to(self, peer: str) -> bool:
        """Only members that train hear of sums. One that only relays splices their connections, and cannot read them."""
        return peer in self._rules.members

    def is_told(self) -> bool:
        """Whether every peer has told this node of each total that its ranks have received lately."""
        asked = [closed for closed in self._closed.values() if closed.own_digest is not None]
        return not asked or asked[-1].holders.issuperset(self._peers)

    # --- what happens to it ------------------------------------------------------------------------------------------

    def open(self, peer: str) -> None:
        """A session with `peer` has begun."""
        self.close(peer)
        self._peers.append(peer)

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        if peer in self._peers:
            self._peers.remove(peer)
        self._bodies.close(peer)
        for tally in self._open.values():
            for holders in tally.holders.values():
                holders.discard(peer)
        for closed in self._closed.values():
            closed.holders.discard(peer)

    def trust(self, member: str, is_trusted: bool) -> None:
        """`member` is revoked, or restored."""
        if is_trusted:
            self._members.update({member}.intersection(self._rules.members))
            return
        self._members.discard(member)
        for tally in self._open.values():
            tally.drop(member)
        self._closed = {key: each for key, each in self._closed.items() if each.record.signer != member}

    def hear(self, peer: str, message: bytes, now_s: float) -> None:
        """Take a message of `peer`."""
        try:
            decoded = decode(message)
            if isinstance(decoded, Wanted):
                self._actions += [Serve(peer, decoded.body_id, index) for index in decoded.indices]
                return
            for record in decoded:
                self._hear(peer, record, now_s)
        except RefusedError as error:
            self._refuse(peer, error)

    def receive(self, peer: str, body_id: bytes, index: int, piece: bytes, now_s: float) -> None:
        """Take a piece from `peer`."""
        try:
            if self._bodies.receive(peer, body_id, index, piece, now_s):
                for tally in self._open.values():
                    if any(body.id == body_id for body in tally.bodies()):
                        tally.since_s = now_s
        except RefusedError as error:
            self._refuse(peer, error)

    def tick(self, now_s: float) -> None:
        """Time has passed."""
        self._bodies.tick(now_s)
        if now_s - self._reminded_s < _REMINDER_INTERVAL_S:
            return
        self._reminded_s = now_s
        for tally in self._open.values():  # whoever had the total may have to be asked for it again
            if not all(self._bodies.is_coming(total.body) for total in tally.totals.values()):
                for member in tally.entries:
                    tally.holders[Entry, member].clear()

    def begin_launch(self) -> None:
        """New ranks will ask for what they need."""
        for tally in self._open.values():
            tally.asked = None

    def ask(self, asked: SumAsked, now_s: float) -> None:
        """The site's ranks ask for a sum, perhaps not for the first time."""
        sum_id = SumId(
            scope_of(1 if asked.is_lasting else self._rules.stage, self._rules.withdrawals),
            asked.name,
            asked.number,
        )
        if (closed := self._find_closed(sum_id)) is not None:
            self._answer(asked, closed)
        elif self._members == {self._name}:
            self._actions.append(self._own.answer_alone(sum_id, asked))
        elif (
            sum_id not in self._open
            and sum(bool(each.asked) for each in self._open.values()) >= MAX_OPEN_SUMS
        ):
            self._fail(asked, f"at most {MAX_OPEN_SUMS} sums can be under way at a time: wait for some first")
        else:
            tally = self._open.setdefault(sum_id, Tally(now_s))
            stored = tally.own or self._store.get(sum_id)
            tally.own = stored if isinstance(stored, Own) else None
            if why := changed_form(sum_id, tally.own, asked.form):
                self._fail(asked, why)
                return
            tally.asked, tally.since_s, tally.told = asked, now_s, None
            tally.asked_s, tally.is_answered = now_s, asked.patience == NO_WAIT
            self._own.enter(sum_id, tally, asked)

    def drain(self, now_s: float) -> list[Action]:
        """Decide what follows from all that has happened since the last call."""
        for sum_id, tally in list(self._open.items()):
            if tally.asked is not None and self._members == {self._name}:  # the last other one has just left
                self._actions.append(self._own.answer_alone(sum_id, tally.asked))
                if tally.told is not None:
                    self._actions.append(SumTaken(sum_id.name, sum_id.number, [self._name], [], 0))
                del self._open[sum_id]
            elif tally.asked is not None:
                self._take_part(sum_id, tally, tally.asked, now_s)
            if sum_id in self._open:
                self._take_total(sum_id, tally, now_s)
        wanted = [body for tally in self._open.values() for body in self._wanted(tally, now_s)]
        self._actions += [Send(*request) for request in self._bodies.requests(wanted, now_s)]
        for tally in self._open.values():
            self._pass_on(tally)
        actions, self._actions = self._actions, []
        return actions

    # --- records -----------------------------------------------------------------------------------------------------

    def _hear(self, peer: str, record: Record, now_s: float) -> None:
        says, signer, sum_id = record.says, record.signer, record.sum
        if signer not in self._members:  # the peer may not have heard of a revocation yet
            return
        if (closed := self._find_closed(sum_id)) is not None:
            if isinstance(says, Total):
                closed.holders.add(peer)
            elif isinstance(says, Entry):
                self._tell([peer], [closed.record])
                if signer in self._given_up and self._is_genuine(peer, record):
                    self._given_up.remove(signer)  # it is back, and all wait for it again
                    self._tell((other for other in self._peers if other != peer), [record])
            return
        tally = self._open.get(sum_id) or Tally(now_s)
        if tally.is_news(record):
            if not self._is_genuine(peer, record):
                return
            self._require_room(record)
            self._open[sum_id] = tally
            if isinstance(says, MaskedPart):
                tally.since_s = now_s
            replaced = tally.parts.get(signer) if isinstance(says, MaskedPart) else None
            tally.add(record)
            self._given_up.discard(signer)
            if replaced is not None:
                self._prune()
        if tally.records[type(says), signer].header == record.header:
            tally.holders[type(says), signer].add(peer)
            if not isinstance(says, Entry):
                self._bodies.hear(peer, says.body, now_s)

    def _is_genuine(self, peer: str, record: Record) -> bool:
        try:
            record.verify(self._run, self._keys[record.signer])
        except SignatureError:
            error = SignatureError(f"{peer} sent a record of a sum that {record.signer} has not signed")
            if peer == record.signer:
                raise error from None
            # Two honest sites may list different keys for a third one.
            self._actions.append(Refused(peer, error.reason, str(error)))
            return False
        if isinstance(record.says, Entry):
            masks.check_key(record.says.mask_key.key)
        return True

    def _require_room(self, record: Record) -> None:
        signer = record.signer
        others = [tally for sum_id, tally in self._open.items() if sum_id != record.sum]
        num_open = sum(signer in {*each.entries, *each.parts, *each.totals} for each in others)
        said = (of_kind.get(signer) for each in others for of_kind in (each.parts, each.totals))
        if (
            num_open >= 2 * MAX_OPEN_SUMS
            or sum(each.body.num_bytes for each in said if each) > _MAX_HELD_BYTES
        ):
            raise OversizedError(f"{record.signer} has too many sums under way, or too large ones")

    def _refuse(self, peer: str, error: RefusedError) -> None:
        self._actions += [Refused(peer, error.reason, str(error)), Blame(peer, error.reason)]

    def _sign(self, sum_id: SumId, says: Entry | MaskedPart | Total) -> Record:
        return sign_record(self._identity.sign, self._run, sum_id, self._name, says)

    def _tell(self, peers: Iterable[str], records: list[Record]) -> None:
        self._actions += [Send(peer, message) for peer in peers for message in encode_records(records)]

    def _pass_on(self, tally: Tally) -> None:
        news: dict[str, list[Record]] = {}
        for key, record in tally.records.items():
            says, holders = record.says, tally.holders[key]
            is_whole = isinstance(says, Entry) or says.body.id in self._bodies.held
            if is_whole and not isinstance(says, Total) and not holders.issuperset(self._peers):
                for peer in self._peers:
                    if peer not in holders:
                        news.setdefault(peer, []).append(record)
                holders.update(self._peers)
        for peer, records in news.items():
            self._tell([peer], records)

    def _wanted(self, tally: Tally, now_s: float) -> list[Body]:
        """The parts, and a total only if it cannot be added up from them."""
        signer = tally.total_to_take(is_overdue=self._own.is_overdue(tally, now_s))
        if signer is None:
            return [part.body for part in tally.parts.values()]
        total = tally.totals[signer]
        parts = list(tally.parts_for(total.rank).values())
        is_near = len(parts) == len(total.members) and all(map(self._bodies.is_coming, parts))
        lacking = [body for body in parts if body.id not in self._bodies.held]
        return lacking if is_near and lacking else [total.body]

    # --- totals ------------------------------------------------------------------------------------------------------

    def _take_part(self, sum_id: SumId, tally: Tally, asked: SumAsked, now_s: float) -> None:
        last_part = tally.parts.get(self._name)
        outcome = self._own.advance(sum_id, tally, asked, now_s)
        if (part := tally.parts.get(self._name)) is not None and part != last_part:
            tally.asked_s = now_s
            self._record(sum_id, tally, asked, part)
        match outcome:
            case Total() as total:
                self._finish(sum_id, tally, total)
            case str(why):
                tally.asked = None
                self._fail(asked, why)
            case SumAwaited() as wait if not tally.is_answered:
                self._wait(sum_id, tally, asked, wait, now_s)
        if last_part not in (None, tally.parts.get(self._name)):
            self._prune()

    def _record(self, sum_id: SumId, tally: Tally, asked: SumAsked, part: MaskedPart) -> None:
        """Put the site's `part` on record. Actions keep their order, so this is written before a peer hears of the part."""
        has_these_rows = tally.own is not None and tally.own.numbers == asked.data
        self._actions.append(
            PartPublished(
                sum_id.name,
                sum_id.number,
                asked.num_rows if has_these_rows else None,
                part.body.num_bytes,
                list(part.proposal.members),
                sorted(self._members - {self._name}),
            )
        )

    def _wait(self, sum_id: SumId, tally: Tally, asked: SumAsked, wait: SumAwaited, now_s: float) -> None:
        """Tell the user of a wait, or end it for the ranks if their patience is at its end."""
        if wait.wait_s is None and not asked.awaits_contributors:
            wait_s = self._own.wait_s(tally)
            if now_s - tally.asked_s >= wait_s or self._given_up.issuperset(wait.members):
                tally.is_answered = True
                self._actions.append(SumTaken(sum_id.name, sum_id.number, [], wait.members, 0))
                self._actions.append(SumAnswered(asked.name, asked.number, absent=" ".join(wait.members)))
                return
            wait = replace(wait, wait_s=wait_s)
        if wait.wait_s is None and now_s - tally.asked_s >= LONG_WAIT_S:
            wait = replace(wait, is_long=True)
        elsewhere = [
            its.entries
            for key, its in self._open.items()
            if key.name == sum_id.name and key.scope != sum_id.scope
        ]
        wait = replace(
            wait, elsewhere=[name for name in wait.members if any(name in each for each in elsewhere)]
        )
        if wait == tally.told:
            tally.as_told_s = now_s
        elif tally.told is None or not tally.parts or now_s - tally.as_told_s >= QUIET_S:
            tally.told, tally.as_told_s = wait, now_s
            self._actions.append(wait)

    def _take_total(self, sum_id: SumId, tally: Tally, now_s: float) -> None:
        """Close the sum if another member has, and its numbers are here."""
        signer = tally.total_to_take(is_overdue=self._own.is_overdue(tally, now_s))
        if signer is None:
            return
        total = tally.totals[signer]
        parts = [*filter(self._bodies.has, tally.parts_for(total.rank).values())]
        sizes = [body.num_bytes for body in parts]
        if not self._bodies.has(total.body) and sizes == [total.body.num_bytes] * len(total.members):
            added = self._bodies.put(masks.add([self._bodies.held[body.id] for body in parts]))
            if added != total.body:
                why = f"the total that {signer} has signed for the sum {sum_id} is not that of its parts"
                self._actions.append(Refused(signer, SignatureError.reason, why))
                tally.drop(signer)
                return
        if self._bodies.has(total.body):
            self._given_up.update(name for name in total.absent if name not in tally.entries)
            self._finish(sum_id, tally, total, tally.records[Total, signer])

    def _finish(self, sum_id: SumId, tally: Tally, total: Total, record: Record | None = None) -> None:
        # So that peers add up what they are fetching, and do not fetch the total as well.
        self._pass_on(tally)
        del self._open[sum_id]
        self._given_up.discard(self._name)
        self._last_parts.append([part.body for part in tally.parts.values()])
        holders = {peer for signer in tally.totals for peer in tally.holders[Total, signer]}
        closed = _Closed(record or self._sign(sum_id, total), total, None, holders)
        self._remember(closed)
        if tally.own is not None:
            self._keep(closed, tally.own.numbers)
        self._tell(self._peers, [closed.record])
        if tally.asked is not None:
            self._answer(tally.asked, closed)

    def _keep(self, closed: _Closed, own_numbers: bytes) -> None:
        """Sign a total that the site's ranks have asked for, and put it in the store."""
        sum_id, total = closed.record.sum, closed.total
        closed.record, closed.own_digest = self._sign(sum_id, total), blake3(own_numbers).digest()
        self._store[sum_id] = Kept(
            closed.record, b"".join(self._bodies.held[total.body.id]), closed.own_digest
        )
        self._actions.append(
            SumTaken(
                sum_id.name, sum_id.number, list(total.members), list(total.absent), total.body.num_bytes
            )
        )

    def _answer(self, asked: SumAsked, closed: _Closed) -> None:
        total, sum_id = closed.total, closed.record.sum
        if total.form != asked.form:
            self._fail(asked, other_form(sum_id, asked.form, f"the total is {total.form}"))
            return
        self._contributors.note(sum_id, total.members if asked.awaits_contributors else ())
        if closed.own_digest is None:
            self._keep(closed, asked.data)
            if self._name in total.absent:  # so that all wait for it again
                entry = Entry(
                    MaskKey(self._name, 0, self._identity.public.curve_key), asked.form, 0, asked.is_private
                )
                self._tell(self._peers, [self._sign(sum_id, entry)])
        has_changed = self._name in total.members and closed.own_digest != blake3(asked.data).digest()
        numbers = b"".join(self._bodies.held[total.body.id])
        absent = self._members.intersection(total.absent) - {self._name}
        self._actions.append(
            SumAnswered(
                asked.name,
                asked.number,
                " ".join(total.members),
                " ".join(total.private),
                self._name in total.members,
                has_changed,
                " ".join(sorted(self._members.intersection(total.roster or self._members) - absent)),
                " ".join(sorted(self._members.intersection(total.absent))),
                data=numbers,
            )
        )

    def _fail(self, asked: SumAsked, why: str) -> None:
        self._actions.append(SumAnswered(asked.name, asked.number, error=why))

    def _find_closed(self, sum_id: SumId) -> _Closed | None:
        if sum_id not in self._closed and sum_id not in self._open:
            kept = self._store.get(sum_id)
            if isinstance(kept, Kept):
                self._bodies.put(pieces_of(kept.numbers))
                # Signed anew, since the site may have another key by now.
                self._remember(_Closed(self._sign(sum_id, kept.says), kept.says, kept.own_digest))
        return self._closed.get(sum_id)

    def _remember(self, closed: _Closed) -> None:
        held = self._closed
        held[closed.record.sum] = closed
        while (
            len(held) > _MAX_CLOSED
            or sum(each.total.body.num_bytes for each in held.values()) > _MAX_HELD_BYTES
        ):
            del held[next(iter(held))]
        self._prune()

    def _prune(self) -> None:
        bodies = [
            *(body for tally in self._open.values() for body in tally.bodies()),
            *(closed.total.body for closed in self._closed.values()),
            *(body for parts in self._last_parts for body in parts),
        ]
        self._bodies.keep_only({body.id for body in bodies})
