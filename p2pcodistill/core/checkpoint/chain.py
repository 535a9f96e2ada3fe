"""Finds the compressed checkpoints (*frames*) that lead from the version that a receiver has to the newest one, and
decides which frames to keep.

A keyframe is a complete checkpoint. A delta frame is a difference from an earlier version, its *base*. Frames of one site
that lead to the same version decode to the same tensors, by whichever path. So a site's frames are the edges of a graph
whose nodes are versions (plus "nothing", where keyframes start), and catching up means finding the cheapest path in it.

A large checkpoint is a *series* of frames, each with the frame before it as its base, which ends with a *record* of
checksums. Only the first frame of a chain has no base. A series without its record is incomplete, and replaces no
checkpoint.

If a site's newest frame is part of a `log`, all frames of that log make its chain, wherever they begin.

All functions are pure, and concern the frames of a single publishing site (*origin*).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pcodistill.core.checkpoint.log import log_path, tail_start
from p2pcodistill.core.checkpoint.manifest import FramePart, Version

MAX_CHAIN_FRAMES = 64
"""The longest path that is used. It limits what one answer announces, what one offer to the ranks lists, and what a store
keeps."""
MAX_SERIES_CHAIN_FRAMES = 2048
"""The same for a chain of series."""


class ChainFrame(Protocol):
    """The attributes of a frame that this module reads. `Manifest` implements them."""

    @property
    def version(self) -> Version:
        """The version the frame leads to."""

    @property
    def base(self) -> Version | None:
        """The version a delta frame is applied to, lower than its own; None for a keyframe."""

    @property
    def num_bytes(self) -> int:
        """What it costs to fetch."""

    @property
    def part(self) -> FramePart:
        """What it holds of a checkpoint."""

    @property
    def log_length(self) -> int:
        """0 unless it is part of a log."""


def max_chain_frames(frame: ChainFrame) -> int:
    """The longest path that may end with `frame`."""
    return MAX_CHAIN_FRAMES if frame.part is FramePart.WHOLE else MAX_SERIES_CHAIN_FRAMES


def cheapest_path[T: ChainFrame](
    frames: Iterable[T], held: Version | None, target: Version | None = None
) -> list[T] | None:
    """The frames that lead to `target` in the fewest bytes (then the fewest frames), oldest first.

    The path starts at `held`, or with a keyframe. `target` defaults to the highest version among the frames. Returns [] if
    `held` is the target, and None if no path of at most `max_chain_frames` leads there.
    """
    ordered = sorted(frames, key=lambda frame: frame.version)
    if target is None:
        if not ordered:
            return None
        target = ordered[-1].version
    if held == target:
        return []
    if log := _log_in(ordered):
        return log_path(log, held, target) or None
    ways = _ways(ordered, held).get(target)
    return min(ways, key=_Way.rank).unroll() if ways else None


def shortest_chain[T: ChainFrame](frames: Iterable[T]) -> list[T]:
    """The fewest frames (then the fewest bytes) that lead from nothing to the highest checkpoint that can be reached."""
    ordered = sorted(frames, key=lambda frame: frame.version)
    if log := _log_in(ordered):
        return log[: tail_start(log, 0)]
    ways = _ways(ordered, None)
    ends = [
        frame.version for frame in ordered if frame.part is not FramePart.FRAGMENT and frame.version in ways
    ]
    if not ends:
        return []
    return min(ways[ends[-1]], key=lambda way: (way.num_frames, way.num_bytes)).unroll()


def reachable[T: ChainFrame](frames: Iterable[T]) -> Version | None:
    """The highest version that can be reached from nothing; None if there is no keyframe."""
    ordered = sorted(frames, key=lambda frame: frame.version)
    if log := _log_in(ordered):
        return log[-1].version
    return max(_ways(ordered, None), default=None)


def _log_in[T: ChainFrame](ordered: Sequence[T]) -> list[T]:
    if not (ordered and ordered[-1].log_length):
        return []
    return [frame for frame in ordered[-MAX_SERIES_CHAIN_FRAMES:] if frame.log_length]


def bypasses(path: Iterable[ChainFrame], held: Version | None) -> bool:
    """Whether `path` leads from before `held` to beyond it, without going through it. Then whoever holds that version has
    frames that the origin has lost, and cannot follow the path: a receiver never goes back."""
    return held is not None and any(
        frame.base is not None and frame.base < held < frame.version for frame in path
    )


def worth_keeping[T: ChainFrame](frames: Sequence[T], *, keyframe_bytes: int | None = None) -> list[T]:
    """The frames that their origin should go on serving, ordered by version.

    The newest frame stays. So do the delta frames that lead to it, newest first, as long as together they cost no more than
    a keyframe and number fewer than MAX_CHAIN_FRAMES: anyone further behind is better served by a keyframe. The newest
    keyframe stays if the delta frames after it do. A keyframe is taken to cost `keyframe_bytes`, by default as much as the
    newest one among `frames`; if neither is known, only the number of frames is limited.

    Of series, the whole chain of the newest frame stays, and that of the newest checkpoint.
    """
    if not frames:
        return []
    if any(frame.part is not FramePart.WHOLE for frame in frames):
        return _log_in(sorted(frames, key=lambda frame: frame.version)) or _newest_chains(frames)
    keyframes: dict[Version, T] = {}
    deltas: dict[Version, T] = {}
    for frame in frames:
        known = keyframes if frame.base is None else deltas
        if frame.version not in known or frame.num_bytes < known[frame.version].num_bytes:
            known[frame.version] = frame
    if keyframe_bytes is None and keyframes:
        keyframe_bytes = keyframes[max(keyframes)].num_bytes
    version = max(frame.version for frame in frames)
    kept_deltas: list[T] = []
    kept_keyframe: T | None = None
    num_bytes = 0
    while True:
        if kept_keyframe is None:
            kept_keyframe = keyframes.get(version)
        delta = deltas.get(version)
        if delta is None or delta.base is None or len(kept_deltas) == MAX_CHAIN_FRAMES - 1:
            break
        num_bytes += delta.num_bytes
        if kept_deltas and keyframe_bytes is not None and num_bytes > keyframe_bytes:
            break
        kept_deltas.append(delta)
        version = delta.base
    kept = [*kept_deltas, *([kept_keyframe] if kept_keyframe is not None else [])]
    return sorted(kept, key=lambda frame: frame.version)


def _newest_chains[T: ChainFrame](frames: Sequence[T]) -> list[T]:
    of_version = {frame.version: frame for frame in frames}
    checkpoints = (version for version, frame in of_version.items() if frame.part is not FramePart.FRAGMENT)
    kept: dict[Version, T] = {}
    for version in (max(of_version), max(checkpoints, default=None)):
        for _ in range(MAX_SERIES_CHAIN_FRAMES):
            if version is None or version not in of_version or version in kept:
                break
            kept[version] = of_version[version]
            version = kept[version].base
    starts = [version for version, frame in of_version.items() if frame.base is None]
    if starts and max(starts) not in kept:  # a relay is fetching the beginning of a chain whose end it has
        onward = sorted(version for version in of_version if version >= max(starts))
        kept |= {version: of_version[version] for version in onward[-MAX_SERIES_CHAIN_FRAMES:]}
    return [kept[version] for version in sorted(kept)]


@dataclass(frozen=True, slots=True)
class _Way[T: ChainFrame]:
    """One way to a version: its last frame, and the way to that frame's base. Paths start from a way without a frame."""

    num_bytes: int = 0
    num_frames: int = 0
    frame: T | None = None
    before: _Way[T] | None = None

    def rank(self) -> tuple[int, int]:
        return self.num_bytes, self.num_frames

    def then(self, frame: T) -> _Way[T]:
        return _Way(self.num_bytes + frame.num_bytes, self.num_frames + 1, frame, self)

    def unroll(self) -> list[T]:
        frames: list[T] = []
        way: _Way[T] | None = self
        while way is not None and way.frame is not None:
            frames.append(way.frame)
            way = way.before
        return frames[::-1]


def _ways[T: ChainFrame](ordered: Iterable[T], held: Version | None) -> dict[Version, list[_Way[T]]]:
    """For every version that can be reached, the ways there that no other way beats in both bytes and frames."""
    nothing: _Way[T] = _Way()
    ways: dict[Version, list[_Way[T]]] = {} if held is None else {held: [nothing]}
    for frame in ordered:  # by version, so all ways to a base are known before the frames that build on it
        for way in [nothing] if frame.base is None else ways.get(frame.base, []):
            longer = way.then(frame)
            rivals = ways.get(frame.version, [])
            is_beaten = any(
                rival.num_bytes <= longer.num_bytes and rival.num_frames <= longer.num_frames
                for rival in rivals
            )
            if longer.num_frames <= max_chain_frames(frame) and not is_beaten:
                ways[frame.version] = [
                    longer,
                    *(
                        rival
                        for rival in rivals
                        if rival.num_bytes < longer.num_bytes or rival.num_frames < longer.num_frames
                    ),
                ]
    return ways
