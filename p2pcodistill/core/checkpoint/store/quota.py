"""The disk quota of a site's checkpoint store, and a check that it suffices for large checkpoints, which are sent in
fragments.

The quota keeps other members from filling the disk, so it only depends on the site's own configuration and checkpoints.
"""

from __future__ import annotations

import math

from p2pcodistill.core.checkpoint.manifest import MAX_FRAME_BYTES

DEFAULT_MAX_STORE_BYTES = MAX_FRAME_BYTES
_FRAMES_PER_ORIGIN = 4
"""A chain may take almost twice the size of its keyframe, and the next keyframe comes before it is dropped."""
_OWN_SERIES_PER_ORIGIN = 12
"""In fp16: a chain of contributions takes up to eight, and the next one begins before it is dropped."""
_NEEDED_PER_TEACHER, _ADVISED_PER_TEACHER = 3, 6
"""In checkpoints in fp16: a keyframe, as many bytes of delta frames, and the next keyframe. In float32, it is more."""
_GIB = 1 << 30


def cap_bytes(max_frame_bytes: int, num_teachers: int) -> int:
    """The cap that follows from a site's file."""
    return max(DEFAULT_MAX_STORE_BYTES, _FRAMES_PER_ORIGIN * max_frame_bytes * (1 + num_teachers))


def beside_own_series_bytes(num_own_fp16_bytes: int, num_origins: int) -> int:
    """The room of a site whose own checkpoints are series of this size, whatever its cap."""
    return _OWN_SERIES_PER_ORIGIN * num_own_fp16_bytes * num_origins


def why_too_small(room_bytes: int, num_fp16_bytes: int, num_teachers: int) -> str | None:
    """What to do if a site with so many teachers has no room for the chains of origins whose checkpoints together have this
    size; None if it has."""
    if _NEEDED_PER_TEACHER * num_fp16_bytes <= room_bytes:
        return None
    num_gib = math.ceil(
        _ADVISED_PER_TEACHER * num_fp16_bytes / (_FRAMES_PER_ORIGIN * (1 + num_teachers) * _GIB)
    )
    needed_gib, room_gib = _NEEDED_PER_TEACHER * num_fp16_bytes / _GIB, room_bytes / _GIB
    return (
        f"the frames that it keeps will take at least {needed_gib:,.0f} GiB of the disk, and the store may hold "
        f"{room_gib:,.0f} GiB. Set max_frame_bytes = {num_gib * _GIB} in this site's file, which raises that cap"
    )
