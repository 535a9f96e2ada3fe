"""The *reference*: the decoded copy of a model's tensors, which is bit-identical at the sender and at all receivers.

Float parameters are fp16 here (or bf16 or fp32, as in their keyframe); everything else is exact. A delta frame updates
the reference in place, and its checksum verifies that both sides have the same result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.codec.measure import MIX, checksum_each
from p2pcodistill.core.checkpoint.snapshot import START, Schema, dtype_name, num_fp16_bytes
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.distributed.shards import Cut


@dataclass(slots=True)
class Reference:
    """A checkpoint as its receivers have decoded it.

    `tensors` are contiguous and have the dtypes in which they were sent (fp16, fp32, ...), while `dtypes` are those of
    the sender's model, to which they have to be cast. `aliases` maps the name of a tied tensor to the one in `tensors`
    that holds its values. Of the tensors in `whole_shapes`, only this rank's shard is here.
    """

    step: int
    tensors: dict[str, Tensor]
    dtypes: dict[str, torch.dtype]
    aliases: dict[str, str]
    checksum: int
    whole_shapes: dict[str, tuple[int, ...]] = field(default_factory=dict, kw_only=True)

    def shape_of(self, name: str) -> tuple[int, ...]:
        """The shape of a tensor at the origin."""
        return self.whole_shapes.get(name) or tuple(self.tensors[name].shape)

    def cut(self, cuts: Mapping[str, Cut]) -> Reference:
        """The same with views of these shards in place of their tensors."""
        names = cuts.keys() - self.whole_shapes.keys()
        return replace(
            self,
            tensors=self.tensors | {name: self.tensors[name][cuts[name]] for name in names},
            whole_shapes={name: self.shape_of(name) for name in cuts},
        )

    @property
    def schema(self) -> Schema:
        """The schema of the origin's snapshot."""
        return Schema.of(
            ((name, dtype_name(self.dtypes[name]), self.shape_of(name)) for name in self.tensors),
            self.aliases,
            BaseTag.read_from(self.tensors.get(START)),
        )

    @property
    def num_bytes(self) -> int:
        """Memory used by the tensors."""
        return sum(tensor.nbytes for tensor in self.tensors.values())

    @property
    def num_fp16_bytes(self) -> int:
        """The size of the same tensors with every floating-point number as raw fp16."""
        return sum(num_fp16_bytes(tensor) for tensor in self.tensors.values())


def checksum_tensors(tensors: Iterable[Tensor], copy_stream: CopyStream | None = None) -> int:
    """A 64-bit checksum of the tensors' bytes, in order. It detects accidents, not malice, which is what signatures are for.

    A tensor's bytes, padded with zeros, are rows of 128 little-endian 64-bit words w. Let m = w + (w >> 32) (an arithmetic
    shift, so that the high bits count everywhere), r_i the sum of m over row i, and c_j that over column j. Then a tensor's
    sum is s = sum (2i + 1) r_i + 0x9E3779B97F4A7C15 * sum (2j + 1) c_j, and over the tensors c = c * 0x9E3779B97F4A7C15 + s,
    all modulo 2^64. It uses only integers, so it is the same on every device.
    """
    return combine_checksums(checksum_each(tensors, copy_stream))


def combine_checksums(checksums: Iterable[int]) -> int:
    """The result of `checksum_tensors`, given the checksum of each tensor in order."""
    combined = 0
    for checksum in checksums:
        combined = (combined * MIX + checksum) % 2**64
    return combined


def raw_bytes(tensor: Tensor) -> Tensor:
    """The bytes of a contiguous tensor, as a flat uint8 view."""
    return tensor.reshape(-1).view(torch.uint8)
