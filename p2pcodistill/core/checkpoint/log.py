"""Append-only *logs* of compressed updates (*frames*). The frames of a log are summed, so no later frame replaces an
earlier one. The global model publishes its sparse steps in this way.

A log has no complete checkpoints (*keyframes*). Instead, a site's ranks periodically store one *checkpoint* of the sum of
all members' logs, and the node then prunes the old frames that it covers. So a stored log may begin anywhere, and a peer
that is too far behind only receives its newest versions, the *tail*. The node accepts such a gap. The ranks detect it,
and request another site's checkpoint.

The store keeps the checkpoint as a series of frames under the site name `CHECKPOINT`, with a `LogCoverage` as its last
frame. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

from pydantic import BaseModel, Field, ValidationError

from p2pcodistill.core.checkpoint.manifest import FramePart, Version
from p2pcodistill.errors import MalformedError

if TYPE_CHECKING:
    from p2pcodistill.core.checkpoint.chain import ChainFrame

MAGIC = b"P2PS\x01"
"""What a frame of a log begins with. The last byte is the version of its format."""
CHECKPOINT = "(checkpoint)"
"""No site can have this name. It is also the encoding by which the ranks mark the frames of a checkpoint."""
FETCHED = "(fetched)"
"""The origin of another site's checkpoint. It lies beside the site's own until the ranks have checked it, and store one."""


class LogFrame(NamedTuple):
    """A frame as the ranks pass it to the node: its bytes, and the fields of its manifest. `base_step` is None if the
    frame invalidates all earlier frames of the log."""

    data: bytes
    step: int
    base_step: int | None
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int


class LogCoverage(BaseModel, frozen=True, strict=True):
    """Up to which step of each log a checkpoint reaches, or has to reach."""

    epoch: Annotated[str, Field(max_length=64)]
    """It differs whenever the logs have begun again."""
    steps: Annotated[dict[str, int], Field(max_length=1024)]
    """For each origin, the step of the last record that has been added."""

    def encode(self) -> bytes:
        """As JSON."""
        return self.model_dump_json(exclude_defaults=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> LogCoverage:
        """The inverse of `encode`, for untrusted bytes. Raises MalformedError."""
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            raise MalformedError("the index of a checkpoint cannot be read") from None

    def num_met(self, needed: LogCoverage) -> int:
        """For how many origins this reaches as far as `needed`."""
        if self.epoch != needed.epoch:
            return 0
        return sum(self.steps.get(origin, -1) >= step for origin, step in needed.steps.items())


def tail_start(log: Sequence[ChainFrame], num_versions: int) -> int:
    """The index at which the last so many versions of a `log` begin."""
    ends = [index + 1 for index, frame in enumerate(log) if frame.part is not FramePart.FRAGMENT]
    return ends[-num_versions - 1] if len(ends) > num_versions else 0


def num_covered(log: Sequence[ChainFrame], step: int | None) -> int:
    """How many frames of a `log` are in a checkpoint that reaches to this `step`."""
    for index in reversed(range(len(log))):
        if log[index].version.step == step:
            return index + 1
    return 0


def log_path[T: "ChainFrame"](log: Sequence[T], held: Version | None, target: Version) -> list[T]:
    """The frames that lead from `held` to the `target`, or else the tail that ends there."""
    by_version = {frame.version: frame for frame in log}
    path: list[T] = []
    version: Version | None = target
    while version is not None and version != held and version in by_version:
        path.append(by_version[version])
        version = path[-1].base
    path.reverse()
    if not path or (held is not None and version == held):
        return path
    return path[tail_start(path, path[-1].log_length) :]
