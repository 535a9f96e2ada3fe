"""Notifies the training ranks of their teachers' checkpoints: those that are downloaded and ready (*offers*), and the
versions that have been announced."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES, cheapest_path
from p2pcodistill.core.checkpoint.manifest import FramePart, SignedManifest, Version
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.checkpoint.store.backend import FrameRecord
from p2pcodistill.core.checkpoint.store.store import AnyStore
from p2pcodistill.core.checkpoint.version_ages import VersionAges
from p2pcodistill.core.group.link_messages import ChainBroken, VersionKnown

_NUM_OFFERS_KEPT = 2
"""The offers kept of each teacher: the ranks may still be reading the checkpoint before the newest."""

_MAX_VERSIONS_KNOWN = 32
"""The versions kept of each teacher: all of them go into one message."""


class TeacherOffers:
    """The offers to one site's ranks. It begins with the checkpoints of `teachers` in `store`. Those of other sites,
    which are only relayed, are ignored.

    For a global model, the site itself is among the `teachers`: its ranks read what they have published. Only those ranks
    get the `steps_of_frames`. Other ranks get steps of training, which differ for a teacher in fragments. Of a log, only
    the `needed` part is offered.
    """

    def __init__(
        self,
        teachers: Collection[str],
        store: AnyStore,
        clock: Callable[[], float],
        *,
        steps_of_frames: bool,
        needed: Callable[[str, tuple[FrameRecord, ...]], tuple[FrameRecord, ...]],
    ) -> None:
        self._needed = needed
        self._store, self._steps_of_frames = store, steps_of_frames
        self._offered: dict[str, list[tuple[FrameRecord, ...]]] = {teacher: [] for teacher in teachers}
        self._ages = VersionAges(clock, max_versions=_MAX_VERSIONS_KNOWN)
        for teacher in teachers:
            if offer := self.extend(teacher):
                self._ages.hear({teacher: offer.version})

    def extend(self, teacher: str) -> CheckpointOffer | None:
        """Put the stored chain of `teacher` on offer; None if there is none, or if it only has initial weights."""
        chain = self._store.chain(teacher)
        if not chain or chain[-1].signed.manifest.start_footer_bytes:
            return None
        if chain[-1].log_length:
            chain = self._needed(teacher, chain)
        offer = self._describe(chain)
        if len(chain) > MAX_CHAIN_FRAMES and chain[-1].part is FramePart.WHOLE and not self._steps_of_frames:
            return None  # the ranks would pass all of it on to each other
        self._offered[teacher] = [*self._offered.get(teacher, ()), chain][-_NUM_OFFERS_KEPT:]
        self._ages.forget(teacher, offer.version)
        return offer

    def up_to(self, fragment: SignedManifest) -> CheckpointOffer | None:
        """The stored chain that ends with this `fragment` of a teacher, if the ranks may decode it before its record.

        A copy is left out: the ranks write it from the version that it repeats, which they have to keep until then."""
        origin = fragment.manifest.origin
        if self._steps_of_frames or fragment.log_length or fragment.manifest.copied is not None:
            return None
        chain = cheapest_path(self._store.frames(origin), None, fragment.version)
        return self._describe(chain) if chain else None

    def renew_logs(self) -> list[CheckpointOffer]:
        """Another part of each log is needed. Returns the offers that begin earlier than before."""
        renewed = []
        for origin, chains in self._offered.items():
            offer = self.extend(origin) if chains and chains[-1][-1].log_length else None
            if offer is not None and offer.frames[0].version < chains[-1][0].version:
                renewed.append(offer)
        return renewed

    def _describe(self, chain: Sequence[FrameRecord]) -> CheckpointOffer:
        offer = self._store.medium.describe(chain)
        if chain[-1].log_length:
            return replace(offer, is_log=True)
        return replace(offer, step=self._told_step(offer.step, chain[-1].signed.manifest.stride))

    def _told_step(self, step: int, stride: int) -> int:
        return step if self._steps_of_frames else step // stride

    def withdraw(self, origin: str) -> None:
        """Offer nothing of `origin`."""
        if origin in self._offered:
            self._offered[origin].clear()

    def hear(self, origin: str, version: Version, stride: int, part: FramePart) -> VersionKnown | None:
        """Note that `origin` has announced a frame. Returns the message about it for the ranks, if any."""
        if origin not in self._offered or (part is FramePart.FRAGMENT and not self._steps_of_frames):
            return None
        told = Version(version.incarnation, self._told_step(version.step, stride))
        self._ages.hear({origin: told})
        return VersionKnown(origin, *told)

    def newest(self) -> tuple[CheckpointOffer, ...]:
        """The newest checkpoint of each teacher, to offer to ranks that have just joined."""
        return tuple(self._describe(chains[-1]) for chains in self._offered.values() if chains)

    def has(self, teacher: str) -> bool:
        """Whether any checkpoint of `teacher` is on offer."""
        return bool(self._offered.get(teacher))

    def known(self) -> tuple[VersionKnown, ...]:
        """Each teacher's versions that are known here, from the one on offer to the newest, with their ages."""
        return tuple(
            VersionKnown(teacher, *version, age_s)
            for teacher in self._offered
            for version, age_s in self._ages.ages_s(teacher).items()
        )

    def loose(self, origin: str) -> tuple[VersionKnown, ...]:
        """The stored fragments of `origin` that follow on its checkpoint, and still lack their record."""
        chain = self._store.chain(origin)
        if not chain or origin not in self._offered:
            return ()
        path = cheapest_path(self._store.frames(origin), chain[-1].version)
        if not path or path[0].base is None:  # the fragments begin a new chain
            return ()
        return tuple(VersionKnown(origin, *stored.version) for stored in path)

    def frame_ids(self, origins: Iterable[str]) -> set[str]:
        """The frames of `origins` that the ranks may still read."""
        return {
            stored.signed.frame_id
            for origin in origins
            for chain in self._offered.get(origin, ())
            for stored in chain
        }

    def is_broken_by(self, broken: ChainBroken) -> bool:
        """Whether the checkpoint that the ranks could not decode belongs to the chain that is stored now."""
        chain = self._store.chain(broken.origin) if broken.origin in self._offered else ()
        return bool(chain) and chain[0].version <= (broken.incarnation, broken.step)
