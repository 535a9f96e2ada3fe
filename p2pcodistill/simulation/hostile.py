"""A hostile member: it speaks the protocol with its real key, and sends what no honest site would.

Pure, like the protocol that it abuses: sessions, payloads and ticks go in, payloads come out, and random choices come from a
seed. So it runs over ZeroMQ against real nodes (`hostile_node`), and over simulated links in virtual time
(`virtual.hostile`).
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple, TypeAlias

from p2pcodistill.core.checkpoint.manifest import (
    DIGEST_BYTES,
    MIN_CHUNK_BYTES,
    Manifest,
    SignedManifest,
    Version,
    digest_chunks,
    sign_manifest,
)
from p2pcodistill.core.checkpoint.store.store import Store
from p2pcodistill.core.gossip.codec import (
    MAX_HEADER_BYTES,
    decode_message,
    encode_message,
    finished_text,
    lane_of,
)
from p2pcodistill.core.gossip.handshake import members_digest
from p2pcodistill.core.gossip.messages import (
    HELLO_VERSION,
    Announce,
    Chunk,
    Finished,
    Gone,
    Hello,
    Message,
    Payload,
    Ping,
    Pong,
    Refusal,
    Terms,
    Want,
)
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.errors import RefusedError
from p2pcodistill.simulation.scenario.faults import Misdeed

TICK_S = 0.5
"""How often `tick` has to be called."""
FLOOD_PER_TICK = 2000
_MISDEEDS_PER_TICK = 10
_MAX_HEARD = 200
_MAX_HEARD_BYTES = 64 << 10
_MAX_SAID = 3
_MAX_GARBAGE_BYTES = 300

Deed: TypeAlias = Misdeed | Literal["ruin"]
"""The misdeeds of a scenario, and `ruin`: behave honestly, but publish frames with ruined weights."""


class Spoken(NamedTuple):
    """A payload to send within the current session with `peer`."""

    peer: str
    lane: Lane
    payload: Payload


class HostileSite:
    """Decides what `site` sends once it has turned hostile. `num_misdeeds` counts its hostile payloads, for each peer.

    `hello` is its opening message, `newest` the last manifest that it signed while it was honest (None: it had not published
    yet), and `others` are the members that it can impersonate.
    """

    def __init__(
        self,
        site: str,
        identity: Identity,
        does: Deed,
        *,
        hello: Hello,
        newest: SignedManifest | None,
        others: Sequence[str],
        seed: int = 0,
    ) -> None:
        self.num_misdeeds = 0
        self._site, self._identity, self._does, self._hello = site, identity, does, hello
        self._others = tuple(others)
        self._rng = random.Random(f"hostile/{seed}/{site}")
        self._stranger = Identity.from_secrets(self._rng.randbytes(32), self._rng.randbytes(32))
        self._peers: dict[str, None] = {}
        self._heard: deque[Payload] = deque(maxlen=_MAX_HEARD)
        self._frames: dict[str, tuple[SignedManifest, bytes]] = {}  # frames that it can serve, by id
        self._last = self._made_up() if newest is None else newest.manifest
        self._said = deque([] if newest is None else [newest], maxlen=_MAX_SAID)

    @classmethod
    def in_place_of(cls, role: Role, store: Store[Any, Any], does: Deed, seed: int = 0) -> HostileSite:
        """It goes on from what the honest site with this `role` has left in its `store`."""
        digests = members_digest(role.members), role.topology_digest
        hello, own = Hello(HELLO_VERSION, role.run, *digests, store.incarnation, 0), store.frames(role.name)
        newest = own[-1].signed if own else None
        others = [member for member in role.members if member != role.name]
        return cls(role.name, role.identity, does, hello=hello, newest=newest, others=others, seed=seed)

    # --- input -------------------------------------------------------------------------------------------------------

    def opened(self, peer: str) -> list[Spoken]:
        """A session with `peer` has started."""
        self._peers[peer] = None
        newest = [self._say(peer, self._announce(signed)) for signed, _ in self._frames.values()]
        return [self._say(peer, self._hello), self._say(peer, Terms()), *newest]

    def closed(self, peer: str) -> None:
        """The session with `peer` has ended."""
        self._peers.pop(peer, None)

    def received(self, peer: str, payload: Payload) -> list[Spoken]:
        """`peer` has sent `payload`. Requests for chunks are answered, and all but bulk is kept for replays."""
        if sum(map(len, payload)) <= _MAX_HEARD_BYTES:
            self._heard.append(payload)
        try:
            message = decode_message(payload)
        except RefusedError:
            return []
        match message:
            case Refusal():
                self.closed(peer)  # until it says hello again
            case Hello() if peer not in self._peers:
                return self.opened(peer)
            case Ping(nonce):
                return [self._say(peer, Pong(nonce))]  # so that it counts as alive
            case Want():
                return [self._say(peer, answer) for answer in self._serve(message)]
        return []

    def tick(self) -> list[Spoken]:
        """`TICK_S` have passed: returns what it sends unprompted."""
        deeds: Mapping[Deed, Callable[[], Iterator[Payload]]] = {
            "garbage": self._garbage,
            "replay": self._replays,
            "forge": self._forgeries,
            "flood": self._floods,
            "ruin": lambda: iter(()),
        }
        payloads = list(deeds[self._does]()) if self._peers else []
        self.num_misdeeds += len(payloads) * len(self._peers)
        return [Spoken(peer, Lane.CONTROL, payload) for peer in self._peers for payload in payloads]

    def publish(self, data: bytes, step: int, codec: str, schema_hash: bytes) -> list[Spoken]:
        """Announce a keyframe, and serve it on request. It is well-formed and correctly signed, whatever it contains."""
        self._frames.clear()
        self._last = replace(
            self._last,
            base=None,
            codec=codec,
            schema_hash=schema_hash,
            num_bytes=len(data),
            chunk_digests=digest_chunks(data, self._last.chunk_bytes),
        )
        signed = self._sign(step=step)
        self._frames[signed.frame_id] = signed, data
        self.num_misdeeds += len(self._peers)
        return [self._say(peer, self._announce(signed)) for peer in self._peers]

    @property
    def last_step(self) -> int:
        """The step of the last manifest that it signed."""
        return self._last.version.step

    # --- misdeeds, as payloads ---------------------------------------------------------------------------------------

    def _garbage(self) -> Iterator[Payload]:
        rng = self._rng
        honest = encode_message(self._announce(self._sign()))
        yield (bytes(MAX_HEADER_BYTES + 1),)
        for _ in range(_MISDEEDS_PER_TICK):
            yield (rng.randbytes(rng.randrange(_MAX_GARBAGE_BYTES)),)
            flipped = bytearray(honest[0])
            flipped[rng.randrange(len(flipped))] ^= 1 << rng.randrange(8)
            yield bytes(flipped), honest[1]

    def _replays(self) -> Iterator[Payload]:
        self._sign()
        self._sign()
        for signed in reversed(self._said):
            yield encode_message(self._announce(signed))
        yield encode_message(self._hello)
        yield encode_message(self._announce(self._sign(run=f"{self._hello.run}-of-yesterday")))
        for _ in range(min(_MISDEEDS_PER_TICK, len(self._heard))):
            yield self._rng.choice(self._heard)

    def _forgeries(self) -> Iterator[Payload]:
        yield encode_message(self._announce(self._sign()))  # it will serve other chunks than these
        for _ in range(_MISDEEDS_PER_TICK):
            manifest = replace(self._last, version=self._next_version())
            yield encode_message(self._announce(sign_manifest(manifest, self._stranger)))
            other, incarnation = self._rng.choice(self._others), manifest.version.incarnation
            stolen = replace(manifest, origin=other)
            yield encode_message(self._announce(sign_manifest(stolen, self._identity)))
            end = self._identity.sign(finished_text(self._hello.run, other, incarnation))
            yield encode_message(Finished(other, incarnation, end))

    def _floods(self) -> Iterator[Payload]:
        for _ in range(2):  # only the first of equal announcements should cost the receiver a verification
            announced = encode_message(self._announce(self._sign()))
            for nonce in range(FLOOD_PER_TICK // 4):
                yield announced
                yield encode_message(Ping(nonce))

    # --- inside ------------------------------------------------------------------------------------------------------

    def _serve(self, want: Want) -> Iterator[Message]:
        if self._does == "forge":
            for index in want.indices:
                self.num_misdeeds += 1
                yield Chunk(want.frame_id, index, self._rng.randbytes(MIN_CHUNK_BYTES))
        elif want.frame_id in self._frames:
            signed, data = self._frames[want.frame_id]
            for index in want.indices:
                if index < signed.manifest.num_chunks:
                    offset, length = signed.manifest.chunk_range(index)
                    yield Chunk(want.frame_id, index, data[offset : offset + length])
        else:
            yield Gone(want.frame_id)

    def _sign(self, *, run: str | None = None, step: int | None = None) -> SignedManifest:
        """A signed manifest for a keyframe of `step`, by default the next one."""
        version = self._next_version() if step is None else Version(self._last.version.incarnation, step)
        self._last = replace(self._last, version=version, base=None)
        signed = sign_manifest(replace(self._last, run=run or self._hello.run), self._identity)
        self._said.append(signed)
        return signed

    def _next_version(self) -> Version:
        return Version(self._last.version.incarnation, self._last.version.step + 1)

    def _made_up(self) -> Manifest:
        """A plausible manifest, for a site that has never published."""
        return Manifest(
            run=self._hello.run,
            origin=self._site,
            version=Version(self._hello.incarnation, 0),
            base=None,
            codec="none",
            schema_hash=bytes(DIGEST_BYTES),
            num_fp16_bytes=1,
            num_bytes=1,
            chunk_bytes=MIN_CHUNK_BYTES,
            chunk_digests=digest_chunks(b"?", MIN_CHUNK_BYTES),
        )

    @staticmethod
    def _announce(signed: SignedManifest) -> Announce:
        return Announce(signed.body, signed.signature)

    @staticmethod
    def _say(peer: str, message: Message) -> Spoken:
        return Spoken(peer, lane_of(message), encode_message(message))
