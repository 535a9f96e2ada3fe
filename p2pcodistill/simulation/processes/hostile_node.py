"""A hostile node in its own process: `python -m p2pcodistill.simulation.processes.hostile_node DEED --die-with-parent
PID FILE`.

It replaces the node of the configuration FILE, which must have ended, and uses its key, address and store. DEED is a value
of `does` in a scenario, or `ruin`, which publishes well-formed checkpoints with random weights.
"""

from __future__ import annotations

import asyncio
import io
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import cast, get_args

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.checkpoint.store.frame_files import StoredFrame
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.core.transport.base import Closed, Opened, Received
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import ConfigError, UserError
from p2pcodistill.simulation.hostile import TICK_S, Deed, HostileSite, Spoken
from p2pcodistill.simulation.scenario.faults import Misdeed

PUBLISH_INTERVAL_S = 2.0
_MAX_DECODED_BYTES = 1 << 34
_BURST_MESSAGES = 50
_PAUSE_S = 0.005


def main(arguments: Sequence[str]) -> int:
    """Run until killed. Returns exit status 2, with one line on standard error, if it cannot start."""
    does, _, parent, file = arguments
    die_with_parent(int(parent))
    assert does in (*get_args(Misdeed), "ruin")
    try:
        asyncio.run(HostileNode(cast("Deed", does), Path(file)).run())
    except UserError as error:
        print(f"p2pcodistill: {error}", file=sys.stderr)
        return 2
    return 0


class HostileNode:
    """Connects a `HostileSite` to ZeroMQ."""

    def __init__(self, does: Deed, node_file: Path) -> None:
        config = parse_model(NodeConfig, load_toml(node_file), source=str(node_file))
        plan, name = SitePlan(config, base_folder=node_file.parent), config.name
        self._does = does
        self._interval_steps = config.codistillation.exchange_interval_steps
        self._store = FrameStore(plan.run_folder / "store", site=name, keys=plan.keys)
        self._sound = checkpoint_to_ruin(self._store, name) if does == "ruin" else ()
        self._hostile = HostileSite.in_place_of(plan.role(), self._store, does)
        self._transport = ZeroMQTransport(plan.identity, config.listen, plan.endpoints, run=config.run)

    async def run(self) -> None:
        """Run until cancelled."""
        await self._transport.open()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._listen())
                tasks.create_task(self._speak())
                if self._does == "ruin":
                    tasks.create_task(self._publish())
        finally:
            await self._transport.close()
            self._store.close()

    async def _listen(self) -> None:
        while True:
            match await self._transport.receive():
                case Opened(peer):
                    await self._send(self._hostile.opened(peer))
                case Closed(peer, _):
                    self._hostile.closed(peer)
                case Received(peer, _, payload):
                    await self._send(self._hostile.received(peer, payload))

    async def _speak(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            await self._send(self._hostile.tick())

    async def _publish(self) -> None:
        while True:
            step = self._hostile.last_step + self._interval_steps
            data, codec, schema_hash = await asyncio.to_thread(ruin, self._sound, step)
            await self._send(self._hostile.publish(data, step, codec, schema_hash))
            await asyncio.sleep(PUBLISH_INTERVAL_S)

    async def _send(self, spoken: Iterable[Spoken]) -> None:
        for number, (peer, lane, payload) in enumerate(spoken, start=1):
            self._transport.send(peer, lane, payload)  # whatever the transport does not accept is dropped
            if number % _BURST_MESSAGES == 0:  # larger bursts would break the connection at this end
                await asyncio.sleep(_PAUSE_S)


def checkpoint_to_ruin(store: FrameStore, site: str) -> Sequence[StoredFrame]:
    """The chain of the site's newest checkpoint. A site drops its old keyframe, so a teacher's of the same model will do, or
    else its own newest delta frame alone. Raises ConfigError."""
    if not (own := store.frames(site)):
        raise ConfigError(
            f"{site} has not published a checkpoint yet, so none can be ruined: choose a later moment"
        )
    for chain in map(store.chain, (site, *sorted(store.origins))):
        if chain and chain[-1].signed.manifest.schema_hash == own[-1].signed.manifest.schema_hash:
            return chain
    return own[-1:]


def ruin(chain: Sequence[StoredFrame], step: int) -> tuple[bytes, str, bytes]:
    """A keyframe (bytes, codec, schema hash) of `step`: the checkpoint of this `chain` with random weights.

    Tensors with fewer than two dimensions are kept, because they may have to be positive. A delta frame without its
    keyframe only tells their shapes, so they become ones.
    """
    import torch  # late: only this deed needs it

    from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
    from p2pcodistill.core.checkpoint.codec.encoder import encode_reference_keyframe
    from p2pcodistill.core.checkpoint.codec.frames import read_header
    from p2pcodistill.core.checkpoint.codec.reference import Reference, checksum_tensors
    from p2pcodistill.core.checkpoint.snapshot import METADATA, START

    held: Reference | None = None
    if chain[0].signed.base is None:
        for stored in chain:
            held = decode_frame(stored.path.read_bytes(), held, max_bytes=_MAX_DECODED_BYTES)
    else:
        header = read_header(memoryview(chain[-1].path.read_bytes()), max_bytes=_MAX_DECODED_BYTES)
        entries = [each for each in header.entries if each.name not in (START, METADATA)]
        ones = {each.name: torch.ones(each.shape, dtype=each.wire_dtype) for each in entries}
        held = Reference(step, ones, {each.name: each.dtype for each in entries}, header.aliases, 0)
    assert held is not None
    tensors = {
        name: torch.randn(tensor.shape).to(tensor.dtype)
        if tensor.is_floating_point() and tensor.ndim > 1
        else tensor
        for name, tensor in held.tensors.items()
    }
    ruined = Reference(step, tensors, held.dtypes, held.aliases, checksum_tensors(tensors.values()))
    sink = io.BytesIO()
    frame = encode_reference_keyframe(ruined, sink)
    return sink.getvalue(), frame.codec, frame.schema_hash


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
