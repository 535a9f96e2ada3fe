"""Nodes' parts in sums, wired to each other without a transport. Links keep their order; which link is next is random."""

import random
from collections import defaultdict, deque

import torch

from p2pcodistill.federated.sums import numbers
from p2pcodistill.federated.sums.asking import SumAnswered, SumAsked
from p2pcodistill.federated.sums.events import PartPublished
from p2pcodistill.federated.sums.party import Blame, Party, Send, Serve
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.simulation.virtual.run import seeded_identity

WAIT_S = 60.0


class Parties:
    """`links` are pairs of names, by default all. Nodes that are no `members` only relay."""

    def __init__(
        self, members, links=None, *, seed=0, min_members=None, allows_pair=False, store=lambda _name: {}
    ):
        self.members, self.min_members = tuple(members), min_members or {}
        self.allows_pair = allows_pair
        self.links = links or [(a, b) for a in members for b in members if a < b]
        names = sorted({*members, *(name for link in self.links for name in link)})
        self.identities = {name: seeded_identity(0, name) for name in names}
        self.shelves = {name: store(name) for name in names}
        self.up, self.wires, self.cut = {}, {}, set()
        self.answers, self.events, self.blamed = defaultdict(dict), defaultdict(list), []
        self.published = defaultdict(list)
        self.sent = []
        """Every message and piece, as (sender, receiver, content)."""
        self.now_s, self.random = 0.0, random.Random(seed)

    def start(self, *names, stage=1, withdrawals=()):
        keys = {name: identity.public for name, identity in self.identities.items()}
        for name in names or self.identities:
            rules = Rules(
                self.members, self.min_members.get(name, 2), WAIT_S, stage, withdrawals, self.allows_pair
            )
            self.up[name] = Party(name, "run", self.identities[name], keys, rules, self.shelves[name])
            self.answers[name].clear()
        self.connect()

    def kill(self, name):
        del self.up[name]
        self.connect()

    def connect(self):
        """Open and close sessions, as the nodes that are up and the links that are `cut` allow."""
        for link in self.links:
            is_open = set(link) <= self.up.keys() and link not in self.cut
            if is_open == (link in self.wires):
                continue
            for a, b in (link, link[::-1]):
                if is_open:
                    self.wires[a, b] = deque()
                else:
                    del self.wires[a, b]
            for a, b in (link, link[::-1]):
                if a in self.up:
                    (self.up[a].open if is_open else self.up[a].close)(b)
                    self.act(a)

    def ask(
        self,
        name,
        tensor,
        title="x",
        *,
        number=0,
        adds=True,
        among="",
        is_lasting=False,
        is_private=False,
        **more,
    ):
        data = numbers.encode(title, tensor) if adds else b""
        self.up[name].ask(
            SumAsked(title, number, numbers.form_of(tensor), among, is_lasting, is_private, data, **more),
            self.now_s,
        )
        self.act(name)

    def act(self, name):
        party = self.up[name]
        for action in party.drain(self.now_s):
            if isinstance(action, Send | Serve):
                content = action[1] if isinstance(action, Send) else (*action[1:], party.piece(*action[1:]))
                self.wires[name, action.peer].append(content)
                self.sent.append((name, action.peer, content))
            elif isinstance(action, SumAnswered):
                self.answers[name][action.name, action.number] = action
            elif isinstance(action, Blame):
                self.blamed.append(action)
            elif isinstance(action, PartPublished):
                self.published[name].append(action)
            else:
                self.events[name].append(action)

    def deliver(self, most=10**6):
        for _ in range(most):
            if not (busy := [link for link, wire in self.wires.items() if wire]):
                return
            a, b = self.random.choice(busy)
            content = self.wires[a, b].popleft()
            if isinstance(content, bytes):
                self.up[b].hear(a, content, self.now_s)
            else:
                self.up[b].receive(a, *content, self.now_s)
            self.act(b)

    def run(self, duration_s=0):
        self.deliver()
        for _ in range(int(duration_s) // 5):
            self.now_s += 5
            for name, party in self.up.items():
                party.tick(self.now_s)
                self.act(name)
            self.deliver()

    def total(self, name, like, title="x", number=0):
        """The total at `name` as a list, and the names of its members in one text; None if there is none yet."""
        if (answer := self.answers[name].get((title, number))) is None:
            return None
        assert not answer.error, answer.error
        members = answer.members.split()
        total = numbers.decode(answer.data, len(members), like) if members else torch.zeros_like(like)
        return total.tolist(), "".join(members)
