"""A run in virtual time: sites, the links between them, and faults.

Everything happens in one thread, in an order determined by the seed: two runs with the same arguments report the same
events. The caller decides what the groups do, by giving every site its `ranks` before the run.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from p2pcodistill.core.checkpoint.manifest import Manifest, SignedManifest, sign_manifest, verify_manifest
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.topology.flooded import flooded_neighbours
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.transport.shaper import UploadCaps
from p2pcodistill.core.words import named
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.faults import FaultSchedule, Partitions, joiners
from p2pcodistill.simulation.hostile import HostileSite
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.links import PERFECT, neighbour_pairs, shapes_in_file
from p2pcodistill.simulation.scenario.faults import CUTS, FaultConfig
from p2pcodistill.simulation.virtual.clock import VirtualClock
from p2pcodistill.simulation.virtual.hostile import HostileEndpoint
from p2pcodistill.simulation.virtual.node import VirtualNode
from p2pcodistill.simulation.virtual.surroundings import OnEvent, Surroundings, VirtualSettings
from p2pcodistill.simulation.virtual.wires import VirtualLink

STUCK_S = 3600.0
"""If nobody makes a step for this many virtual seconds, and no fault is due, nobody ever will."""
_MAX_VERIFIED = 20_000

Shapes = Mapping[tuple[str, str], tuple[LinkShape, LinkShape]]
"""By pair of sites, in either order: the shape of their link from the first to the second, and back."""


class VirtualRun:
    """The sites of `topology` in virtual time, and the links between them.

    `shapes` has the links that are not perfect. `on_event` gets all events of the sites, and `on_fault` each fault when it
    happens.
    """

    def __init__(
        self,
        topology: Topology,
        *,
        name: str = "run",
        settings: VirtualSettings | None = None,
        shapes: Shapes | None = None,
        faults: Sequence[FaultConfig] = (),
        on_event: OnEvent = lambda _time_s, _site, _event: None,
        on_fault: Callable[[float, FaultConfig], None] = lambda _time_s, _fault: None,
    ) -> None:
        self.settings = settings = settings or VirtualSettings()
        self.topology = topology
        self.clock = VirtualClock()
        self._on_fault = on_fault
        self._schedule = FaultSchedule(faults)
        self._absent = joiners(faults)
        self._cuts = Partitions()
        self._max_steps: dict[str, int] = {}
        identities = {member: seeded_identity(settings.seed, member) for member in topology.members}
        members = {member: identity.public for member, identity in identities.items()}
        students_of = {member: topology.students_of(member) for member in members}
        neighbours_of = flooded_neighbours(topology)
        self._roles = {
            member: Role(
                member,
                name,
                identities[member],
                members,
                teachers=topology.teachers_of(member),
                students=students_of[member],
                students_of=students_of,
                topology_digest=topology.digest,
                caps=settings.caps.get(member, UploadCaps()),
                neighbours_of=neighbours_of,
            )
            for member in members
        }
        memo = VerifyMemo()
        around = Surroundings(self.clock, on_event, sign=memo.sign, verify=memo, settings=settings)
        self.sites = {member: VirtualNode(self._roles[member], around) for member in topology.members}
        unheard = replace(around, on_event=lambda _time_s, _site, _event: None)
        self.impostors = {
            member: VirtualNode(self._roles[member], unheard)
            for fault in faults
            if fault.kind == "impostor"
            for member in fault.sites
        }
        """The second machine with the identity of each of these sites, whose events are not reported."""
        self.hostile: dict[str, HostileEndpoint] = {}
        """The endpoints that replace hostile sites."""
        self.links: dict[tuple[str, str], VirtualLink] = {}
        """By the link's two ends."""
        shapes = shapes_in_file(topology) if shapes is None else shapes
        for a, b in neighbour_pairs(topology) if settings.pairs is None else settings.pairs:
            self._join(a, b, shapes)

    def run(self, until_s: float, *, is_over: Callable[[], bool] | None = None) -> None:
        """Start the sites, run until `until_s` or until `is_over` returns True, and let the sites log their last events.

        Raises GroupError if a fault has not happened by then.
        """
        for member, site in self.sites.items():
            if member not in self._absent:
                site.start()
        if self._schedule.pending:
            self._look_for_faults()
        self.clock.run(until_s, is_over=is_over)
        for site in self.sites.values():
            site.end()
        self._require_all_faults()

    def remove(self, member: str) -> None:
        """`run` no longer starts this site."""
        self._absent |= {member}

    @property
    def has_pending_faults(self) -> bool:
        """Whether there are faults that have not happened yet."""
        return bool(self._schedule.pending)

    @property
    def has_timed_faults(self) -> bool:
        """Whether any of these will happen even if no site makes another step."""
        return (next_s := self._schedule.next_s) is not None and next_s > self.clock.now_s

    def apply(self, fault: FaultConfig) -> None:
        """Inject `fault` now."""
        self._on_fault(self.clock.now_s, fault)
        if fault.kind in (*CUTS, "heal"):
            self._cuts.apply(fault)
            for ends, link in self.links.items():
                kinds = self._cuts.separate(*ends)
                link.block("partition" in kinds)
                link.darken("black-hole" in kinds)
        else:
            for name in fault.sites:
                self._befall(self.sites[name], fault)

    # --- inside ------------------------------------------------------------------------------------------------------

    def _join(self, a: str, b: str, shapes: Shapes) -> None:
        if (b, a) in shapes:
            shape = shapes[b, a][::-1]
        else:
            shape = shapes.get((a, b), (PERFECT, PERFECT))
        link = VirtualLink(self.clock, (a, b), shape, seed=f"{self.settings.seed}")
        self.links[a, b] = link
        for machines in (self.sites, self.impostors):
            for name, peer in ((a, b), (b, a)):
                if name in machines:
                    machines[name].links[peer] = link

    def _befall(self, site: VirtualNode, fault: FaultConfig) -> None:
        if site.name in self.hostile and fault.kind in ("kill", "leave", "replace", "hostile"):
            self.hostile.pop(site.name).end()
        match fault.kind:
            case "kill":
                site.kill()
            case "leave":
                site.leave()
            case "restart" | "join":
                site.start()
            case "replace":
                site.kill()
                site.forget()
                site.start()
            case "impostor":
                self.impostors[site.name].start()
            case "hostile":
                self._turn(site, fault)
            case "slow-down":
                assert fault.factor is not None
                site.ranks.slow_down(fault.factor)
            case "corrupt":
                site.ranks.corrupt()

    def _turn(self, site: VirtualNode, fault: FaultConfig) -> None:
        """Replace the site with a hostile one."""
        assert fault.does is not None
        site.kill()
        hostile = HostileSite.in_place_of(self._roles[site.name], site.store, fault.does, self.settings.seed)
        self.hostile[site.name] = HostileEndpoint(site.name, hostile, site.links, self.clock)
        self.hostile[site.name].start()

    def _require_all_faults(self) -> None:
        if pending := self._schedule.pending:
            raise GroupError(
                f"the fault {pending[0].kind!r} of {', '.join(map(named, pending[0].sites))} never "
                "happened: choose an earlier moment"
            )

    def _look_for_faults(self) -> None:
        for name, site in self.sites.items():
            self._max_steps[name] = max(self._max_steps.get(name, 0), site.ranks.num_steps)
        now_s = self.clock.now_s
        while (fault := self._schedule.pop_due(now_s, self._max_steps)) is not None:
            self.apply(fault)
        pending = self._schedule.pending
        if not pending:
            return
        next_s = self._schedule.next_s
        if next_s is None and not any(site.is_up for site in self.sites.values()):
            self._require_all_faults()  # nobody is left to reach their steps
        waits_for_step = any(fault.at_step is not None for fault in pending)
        # An overdue fault waits for earlier ones of its sites.
        if next_s is None or waits_for_step or next_s <= now_s:
            polled_s = now_s + self.settings.fault_poll_s
            next_s = polled_s if next_s is None or next_s <= now_s else min(next_s, polled_s)
        self.clock.call_at(next_s, self._look_for_faults)


class VerifyMemo:
    """`verify_manifest` for many sites in one process: checks each signature once, and none that was made here."""

    def __init__(self) -> None:
        self._verified: dict[tuple[bytes, bytes, bytes], SignedManifest] = {}

    def __call__(self, body: bytes, signature: bytes, public: PublicIdentity) -> SignedManifest:
        """See `checkpoint.manifest.verify_manifest`. Failures are not cached."""
        key = body, signature, public.signing_key
        known = self._verified.get(key)
        if known is None:
            known = verify_manifest(body, signature, public)
            self._keep(known, public)
        return known

    def sign(self, manifest: Manifest, identity: Identity) -> SignedManifest:
        """See `checkpoint.manifest.sign_manifest`."""
        signed = sign_manifest(manifest, identity)
        self._keep(signed, identity.public)
        return signed

    def _keep(self, signed: SignedManifest, public: PublicIdentity) -> None:
        self._verified[signed.body, signed.signature, public.signing_key] = signed
        if len(self._verified) > _MAX_VERIFIED:
            del self._verified[next(iter(self._verified))]


def seeded_identity(seed: int, name: str) -> Identity:
    """An identity that is always the same for the same seed and name. Its keys are not secret."""
    secrets = [
        hashlib.sha256(f"p2pcodistill-virtual/{use}/{seed}/{name}".encode()).digest()
        for use in ("sign", "curve")
    ]
    return Identity.from_secrets(*secrets)
