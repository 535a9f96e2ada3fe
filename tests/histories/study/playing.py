"""Studies with random faults, in virtual time.

Each site has the real `Follower`, and signs, verifies and gossips with the real `Statements`. The loop of `node --follow`,
the links and the scripts are stand-ins: a message takes some ticks, and so does a script.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter, deque
from dataclasses import dataclass, field

from p2pcodistill.consortium.members import Member, MemberList
from p2pcodistill.consortium.study.config import Parameter, StudyConfig
from p2pcodistill.consortium.study.decisions import OVER, AgreedTerms
from p2pcodistill.consortium.study.documents import QUEUE, Queue, QueueEntry
from p2pcodistill.consortium.study.follower import Follower
from p2pcodistill.core.gossip.codec import decode_message
from p2pcodistill.core.gossip.events import SendPayload
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Statements
from p2pcodistill.core.identity import Identity

NAMES = ("berlin", "tokyo", "lima", "oslo", "lagos")
TESTER, GUEST = "quito", "perth"
"""The first only tests. The second is admitted and revoked, and is in no run."""
KEYS = {name: Identity.generate() for name in (*NAMES, TESTER, GUEST)}
MEMBERS = {
    name: Member(name=name, public_identity=str(key.public), only_tests=name == TESTER)
    for name, key in KEYS.items()
}
STUDY = StudyConfig(max_runs=6, parameters={"fold": Parameter(min=0, max=4)})
KINDS = ("crash", "kill", "stop", "cut", "lost disk", "cancel", "repeat", "old queue", "illegal", "too many")
HARMLESS = ("tester breaks", "tester dies", "tester revoked", "guest")
"""These may cost no run, and no launch."""
KINDS += (*HARMLESS, "broken import")
_RENEWAL_TICKS = 40
_MAX_TICKS = 5000


class Disk(dict):
    def load(self) -> list[Statement]:
        return [*self.values()]

    def keep(self, statement: Statement) -> None:
        self[statement.topic, statement.signer] = statement


@dataclass
class Site:
    name: str
    disk: Disk = field(default_factory=Disk)
    follower: Follower | None = None
    gossip: Statements | None = None
    running: int | None = None
    ends_at: int = 0
    back_at: int = 0
    cut_until: int = 0
    alive_at: int = -1
    has_news: bool = True
    is_broken: bool = False
    num_launches: int = 0
    ready_since: dict[int, int] = field(default_factory=dict)
    launched: set[int] = field(default_factory=set)
    forgotten: set[int] = field(default_factory=set)
    ended: dict[int, str] = field(default_factory=dict)
    """How its scripts have really ended."""


class Play:
    """One study. Each broken promise raises an AssertionError."""

    def __init__(self, seed: int, kinds: tuple[str, ...] = KINDS) -> None:
        self.random = rng = random.Random(seed)
        self.trainers = NAMES[: rng.randint(2, 5)]
        self.names = names = (*self.trainers, *[TESTER] * (rng.random() < 0.7))
        members = tuple(MEMBERS[name] for name in names)
        self.listed, self.keeps_pace = MemberList(settings="0" * 32, members=members), rng.random() < 0.5
        self.sites = {name: Site(name, back_at=rng.choice([0, 0, rng.randrange(80)])) for name in names}
        reachable = rng.sample(self.trainers, rng.randint(1, len(self.trainers)))  # the others only dial out
        self.pairs = [pair for pair in itertools.combinations(names, 2) if {*pair} & {*reachable}]
        self.links: dict[tuple[str, str], deque] = {}
        self.faults = [
            (rng.randrange(1, 200), rng.choice(kinds)) for _ in range(rng.randint(1, 7) if kinds else 0)
        ]
        self.fired: Counter[str] = Counter()
        self.now, self.queue, self.old_queues = 0, Queue(), []
        self.submit(*(QueueEntry(values={"fold": fold}, members=names) for fold in range(4)))

    def run(self) -> dict[int, str]:
        """Returns the states in which the runs have ended."""
        for self.now in range(_MAX_TICKS):
            for at, kind in self.faults:
                if at == self.now and self.inject(kind, self.random.choice([*self.sites.values()])):
                    self.fired[kind] += 1
            self.carry()
            for site in self.sites.values():
                self.work(site)
            if self.now % 150 == 149:
                self.resume()
            if self.now > 200 and not self.now % 20 and (states := self.settled()):
                return states
        raise AssertionError(f"it is stuck: {[(one.name, one.follower.own) for one in self.sites.values()]}")

    def settled(self) -> dict[int, str] | None:
        sites = self.sites.values()
        if any(one.follower is None or one.running or one.follower.own.at for one in sites):
            return None
        states, *others = (
            {n: one.follower.board.state(n) for n in one.follower.held.queue.numbered} for one in sites
        )
        if (
            len(self.links) < 2 * len(self.pairs)
            or any(self.links.values())
            or any(one != states for one in others)
        ):
            return None
        if states.keys() != self.queue.numbered.keys() or not {*states.values()} <= {*OVER}:
            return None
        for number, entry in self.queue.numbered.items():
            is_done = all(one.ended.get(number) == "trained" for one in self.trainers_of(entry))
            assert is_done or states[number] != "complete", f"run {number} only seems complete"
            if not self.fired["lost disk"]:
                assert states[number] == "complete" or not is_done, (
                    f"run {number} is complete, but not shown so"
                )
                board = self.sites["berlin"].follower.board
                assert states[number] != "incomplete" or board.failures(number), "the lead sees no reason"
        return states

    def trainers_of(self, entry: QueueEntry) -> list[Site]:
        return [self.sites[name] for name in entry.members if name != TESTER]

    # --- the lead and the faults

    def resume(self) -> None:
        for name, (_, last) in self.follower_of(self.sites["berlin"]).board.pauses().items():
            self.sites[name].is_broken = False
            self.submit(cancelled=(last,))

    def change_members(self, name: str) -> None:
        """Admit a site, or revoke it if it is a member. All sites hear of that at once."""
        members, revoked = self.listed.members, self.listed.revoked
        if MEMBERS[name] in members:
            members, revoked = tuple(one for one in members if one.name != name), (*revoked, MEMBERS[name])
        elif MEMBERS[name] not in revoked:
            members += (MEMBERS[name],)
        self.listed = MemberList(settings="0" * 32, members=members, revoked=revoked)
        for site in self.sites.values():
            site.has_news = True

    def harm_tester(self, kind: str) -> bool:
        if TESTER not in self.sites:
            return False
        self.sites[TESTER].is_broken = True
        if kind != "tester breaks":
            self.disconnect(self.sites[TESTER])
            del self.sites[TESTER]
            self.pairs = [pair for pair in self.pairs if TESTER not in pair]
        if kind == "tester revoked":
            self.change_members(TESTER)
        return True

    def submit(self, *entries: QueueEntry, cancelled: tuple[int, ...] = ()) -> None:
        lead = self.sites["berlin"]
        self.queue = Queue(entries=self.queue.entries + entries, cancelled=self.queue.cancelled + cancelled)
        (lead.follower or self.follower_of(lead)).submit(self.queue, KEYS["berlin"])
        self.old_queues.append(lead.disk[QUEUE, "0"])
        lead.has_news = True

    def inject(self, kind: str, site: Site) -> bool:
        rng = self.random
        number, away = rng.choice([*self.queue.numbered]), rng.choice([2, 10, 150])
        if kind.startswith("tester"):
            return self.harm_tester(kind)
        if kind == "guest":
            self.change_members(GUEST)
        elif kind == "broken import":
            site.is_broken = True
        elif kind == "cancel":
            self.submit(cancelled=(number,))
        elif kind == "repeat":
            members = tuple(name for name in self.names if name != site.name or len(self.trainers) == 2)
            self.submit(
                QueueEntry(values=self.queue.numbered[number].values, members=members), cancelled=(number,)
            )
        elif kind == "illegal":
            values = rng.choice([{"fold": 5}, {"fold": "0"}, {"fold": 0.5}, {}, {"fold": 0, "out": "x"}])
            self.submit(QueueEntry(values=values, members=self.names))
        elif kind == "too many":
            self.submit(*[QueueEntry(values={"fold": 4}, members=self.names)] * 4)
        elif site.follower is None:
            return False
        elif kind == "old queue":
            assert not site.follower.hear(old := rng.choice(self.old_queues)) or site.disk[QUEUE, "0"] == old
            site.has_news = True
        elif kind == "cut":
            site.cut_until = self.now + away
            self.disconnect(site)
        elif kind == "crash":
            if site.running is None or site.running in site.ended:
                return False
            site.ended[site.running] = "crashed"
            site.follower.mark(site.running, "crashed")
            self.start_node(site, None)
        elif kind == "lost disk" and site.name == "berlin":
            return False
        else:
            if kind == "stop":
                site.follower.leave()
                self.speak(site)
                self.carry()
            if kind == "lost disk":  # of its past, only what another site has seen end can count
                boards = [self.follower_of(one).board for one in self.sites.values() if one is not site]
                over = {
                    n for n in site.ended if all(n in b.queue.numbered and b.state(n) in OVER for b in boards)
                }
                site.disk, site.launched = Disk(), set()
                site.ended = {n: how for n, how in site.ended.items() if n in over or how == "trained"}
                site.forgotten = {*site.ended} - over
            site.follower, site.running, site.back_at = None, None, self.now + away
            self.disconnect(site)
        return True

    # --- a site

    def follower_of(self, site: Site) -> Follower:
        return Follower("study", site.name, KEYS[site.name], self.listed, site.disk)

    def start_node(self, site: Site, number: int | None) -> None:
        """Whatever the last node had not delivered is lost with its connections."""
        self.disconnect(site)
        site.running, site.has_news, site.ends_at = number, True, self.now + self.random.randint(10, 30)
        site.gossip = Statements(site.name, "study", {}, site.follower.topics, (), sign=KEYS[site.name].sign)
        if number is None:
            site.follower.call(self.random.randbytes(16).hex())
        self.speak(site)

    def work(self, site: Site) -> None:
        if site.follower is None:
            if self.now < site.back_at:
                return
            site.follower = self.follower_of(site)
            self.start_node(site, None)
        site.follower.follow(self.listed)
        if site.is_broken:
            self.fired["crash"] += self.inject("crash", site)
        follower, number, site.alive_at = site.follower, site.running, self.now
        if number and self.now >= site.ends_at and follower.own.marks[number].stage == "begun":
            site.ended[number] = "trained"
            follower.mark(number, "trained")
        elif number and self.now >= site.ends_at + 60:  # it lingers no longer
            follower.mark(number, "finished")
            self.start_node(site, None)
        elif not number and follower.own.at and not self.now % _RENEWAL_TICKS:
            follower.declare(follower.own)
        elif not site.has_news:
            return
        site.has_news = False
        for topic in follower.topics:
            for statement in site.gossip.newest(topic).values():
                follower.hear(statement)
        trains, names = site.name != TESTER, [one.name for one in self.listed.members]
        is_near = (site.name, TESTER) in self.links and self.sites[TESTER].running == site.running
        terms = AgreedTerms(
            site.name,
            STUDY,
            self.listed.digest,
            names,
            self.trainers,
            self.keeps_pace and trains,
            served=[TESTER] if is_near and site.running else [],
            has_weights=self.now >= site.ends_at - 5,
        )
        action, number = follower.step(terms, running=site.running)
        site.ready_since.setdefault(number, self.now)
        self.speak(site)
        if action == "conclude":
            follower.mark(number, "finished")
            self.start_node(site, None)
        elif action == "wait" and site.running:
            self.start_node(site, None)
        elif action == "run" and site.running != number:
            assert site.running is None, "two runs at once"
            if follower.own.marks[number].stage == "begun":
                self.launch(site, number)
            self.start_node(site, number)

    def launch(self, site: Site, number: int) -> None:
        entry = self.queue.numbered[number]
        members = self.trainers_of(entry)
        site.num_launches += 1
        if site.name != TESTER and not self.fired["lost disk"]:
            last = sorted(site.ended)[-2:]
            has_failed_twice = [site.ended[one] for one in last] == ["crashed"] * 2
            assert not has_failed_twice or last[1] in self.queue.cancelled, "the queue does not pause"
        assert site.name in entry.members and entry.values in [{"fold": fold} for fold in range(5)], (
            "no consent"
        )
        assert number not in site.ended or number in site.forgotten, f"{site.name} starts run {number} twice"
        assert all(number in one.ready_since for one in members), f"{site.name} runs ahead into run {number}"
        last_came = max(one.ready_since[number] for one in members)
        assert all(one.alive_at >= last_came for one in members), f"run {number} counts on a dead site"
        site.launched.add(number)
        assert len(site.launched) <= STUDY.max_runs, "too many runs"

    # --- the links

    def speak(self, site: Site) -> None:
        for statement in site.follower.news_for(site.gossip):
            self.send(site.name, site.gossip.add(statement))

    def send(self, sender: str, actions: list) -> None:
        for action in actions:
            if isinstance(action, SendPayload):
                self.links[sender, action.peer].append((self.now + self.random.randrange(3), action.payload))

    def disconnect(self, site: Site) -> None:
        for sender, receiver in [pair for pair in self.links if site.name in pair]:
            del self.links[sender, receiver]
            self.sites[sender].gossip.close(receiver)

    def carry(self) -> None:
        for pair in self.pairs:
            is_up = all(self.sites[name].follower and self.sites[name].cut_until <= self.now for name in pair)
            if is_up and pair not in self.links and self.random.random() < 0.5:
                for sender, receiver in (pair, pair[::-1]):
                    self.links[sender, receiver] = deque()
                    self.send(sender, self.sites[sender].gossip.open(receiver, agrees=False))
        for (sender, receiver), messages in self.links.items():
            while messages and messages[0][0] <= self.now:
                site, message = self.sites[receiver], decode_message(messages.popleft()[1])
                self.send(receiver, site.gossip.receive(sender, message, self.now))
                site.has_news = True
