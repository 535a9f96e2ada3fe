"""An *offer* lists the files from which a teacher's downloaded checkpoint can be decoded. The node sends it to rank 0,
which broadcasts it, and every rank reads the files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pcodistill.core.checkpoint.manifest import Version


class ChainFile(NamedTuple):
    """One frame of a chain: the version it leads to, and the name of its file."""

    incarnation: int
    step: int
    file_name: str

    @property
    def version(self) -> Version:
        """The version it leads to."""
        return Version(self.incarnation, self.step)


@dataclass(frozen=True, slots=True)
class CheckpointOffer:
    """A teacher's checkpoint that is ready to be decoded: a chain of verified frames, which is a keyframe and the delta
    frames that follow it.

    The files are in `folder`, which every rank can read. They never change, and stay at least until two newer offers of the
    same teacher have been made.
    """

    teacher: str
    incarnation: int
    step: int
    folder: str
    frames: tuple[ChainFile, ...]
    num_repairs: int = 0
    """How often this version has been offered again because its files were damaged and had to be fetched again."""
    is_log: bool = False
    """Whether the frames are part of a `log`, and so need not begin with a keyframe."""

    @property
    def version(self) -> Version:
        """Orders the offers of one teacher: the highest is the newest."""
        return Version(self.incarnation, self.step)

    @property
    def is_series(self) -> bool:
        """Whether this is a teacher in fragments. Its `step` counts updates, and its frames have higher steps."""
        return bool(self.frames) and self.frames[-1].step != self.step


def offer_fields(offer: CheckpointOffer) -> tuple[object, ...]:
    """What `read_offer` takes."""
    return (
        offer.teacher,
        offer.incarnation,
        offer.step,
        offer.folder,
        offer.frames,
        offer.num_repairs,
        offer.is_log,
    )


def read_offer(
    teacher: str,
    incarnation: int,
    step: int,
    folder: str,
    frames: Sequence[tuple[int, int, str]],
    num_repairs: int,
    is_log: bool = False,
) -> CheckpointOffer:
    """The offer with these fields, as they arrive in a message. Raises ValueError or TypeError for frames that are none."""
    chain = tuple(ChainFile(int(number), int(frame_step), str(name)) for number, frame_step, name in frames)
    return CheckpointOffer(teacher, incarnation, step, folder, chain, num_repairs, is_log)
