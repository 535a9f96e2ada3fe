"""The settings of a run in virtual time, and what its sites share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES, Manifest, SignedManifest
from p2pcodistill.core.gossip.protocol import DEFAULT_WINDOW_BYTES
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.node.world import MEASURE_INTERVAL_S
from p2pcodistill.core.telemetry.event import Event as TelemetryEvent
from p2pcodistill.core.transport.shaper import UploadCaps
from p2pcodistill.simulation.virtual.clock import VirtualClock

OnEvent = Callable[[float, str, TelemetryEvent], None]
"""(virtual seconds, site, event)."""


@dataclass(frozen=True, slots=True)
class VirtualSettings:
    """How a run is simulated."""

    seed: int = 0
    bytes_scale: int = 1
    """How many bytes on the links, and in events, each byte of a frame in memory stands for."""
    chunk_bytes: int = DEFAULT_CHUNK_BYTES
    """Size of a chunk in memory, before scaling."""
    window_bytes: int = DEFAULT_WINDOW_BYTES
    """Also before scaling."""
    traffic_interval_s: float | None = MEASURE_INTERVAL_S
    """None: traffic is measured only once, at the end."""
    fault_poll_s: float = 0.1
    """How often to check whether a fault that waits for a step is due."""
    caps: Mapping[str, UploadCaps] = field(default_factory=dict)
    """Upload caps by site; sites without an entry have none."""
    pairs: Sequence[tuple[str, str]] | None = None
    """The pairs of sites that are linked; None: all neighbours."""


@dataclass(frozen=True)
class Surroundings:
    """What all sites of a run share. `sign` makes signed manifests, and `verify` checks them."""

    clock: VirtualClock
    on_event: OnEvent
    sign: Callable[[Manifest, Identity], SignedManifest]
    verify: Callable[[bytes, bytes, PublicIdentity], SignedManifest]
    settings: VirtualSettings
