"""The site berlin, which learns from tokyo and teaches oslo and lima, in a world that records what it does."""

from collections import Counter, defaultdict, deque

from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import on_thread
from p2pcodistill.core.node.world import World
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.transport.base import Traffic

IDENTITIES = {
    name: Identity.from_secrets(bytes([number]) * 32, bytes([number + 10]) * 32)
    for number, name in enumerate(("berlin", "tokyo", "oslo", "lima"))
}
KEYS = {name: identity.public for name, identity in IDENTITIES.items()}
BERLIN = Role("berlin", "run", IDENTITIES["berlin"], KEYS, ["tokyo"], ["oslo", "lima"], {}, bytes(32))


class Recorder:
    """A real store in `folder`, and stand-ins for the clock, the transport, rank 0 and the log.

    Payloads are under way until a test takes them from `sent`. There is room for `max_payloads` of them for each peer.
    """

    def __init__(self, folder, **store_options):
        self.store = FrameStore(folder / "store", site="berlin", keys=KEYS, **store_options)
        self.now_s = 1000.0
        self.sent = defaultdict(deque)
        self.num_bytes_sent = Counter()
        self.max_payloads = 1000
        self.ranks = RankZero()
        self.records = []
        self.world = World(lambda: self.now_s, on_thread, self.store, self, self.ranks, self._report)

    def send(self, peer, lane, payload):
        if len(self.sent[peer]) >= self.max_payloads:
            return False
        self.sent[peer].append(payload)
        self.num_bytes_sent[peer] += sum(map(len, payload))
        return True

    def traffic(self):
        return {peer: Traffic(num_bytes, 0) for peer, num_bytes in self.num_bytes_sent.items()}

    def num_bytes_under_way(self, peer):
        return sum(len(part) for payload in self.sent[peer] for part in payload)

    def names(self, event):
        """The records of one kind of event."""
        return [record for record in self.records if record["event"] == event]

    def _report(self, event):
        self.records.append(to_record(event))


class RankZero:
    def __init__(self):
        self.is_heard = True
        self.messages = []

    async def send(self, message):
        self.messages.append(message)
