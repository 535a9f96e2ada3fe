"""The plan of a job for `p2pcodistill topology`: its memory, its frames, and the interval that links and hosts allow.

Everything is calculated from the sizes of the model's tensors, with the figures by which `join` refuses a job.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pcodistill.core.checkpoint.fragments import (
    fragment_sizes,
    is_always_fragmented,
    owners_of,
    split_teacher,
)
from p2pcodistill.core.group.host_memory import member_bytes, teacher_bytes
from p2pcodistill.core.transport.rate_limit import MAX_FRAMES_PER_S
from p2pcodistill.errors import ConfigError

CONTRIBUTION_BITS = 2.0
"""For each weight of a contribution to a global model that is pre-trained; measured are a little fewer."""
_FIRST_CONTRIBUTION_BITS, _FEWER_BITS_PER_DOUBLING = 3.3, 0.28
"""Measured: the first contributions are larger, and their mean falls by so much as the number of exchanges doubles."""
MAX_RANKS = 65_536
USUAL_LINKS_MBIT = (100.0, 1000.0)
_TRAINED_BYTES = 16
"""A weight, its gradient and Adam's two moments, in float32."""
_FROZEN_BYTES = KEYFRAME_BYTES = 2
_TEACHER_BYTES = 4
_FRAGMENT_FRAME_BYTES = 3
_AVERAGING_BYTES = 8
"""A second snapshot and a backup, beside the published one."""
_HELD_BYTES = 2
"""The checkpoint of each neighbour, from which means are computed."""
_BUSY_SHARE, _BUSY_SHARE_IN_ONE_PIECE = 4 / 5, 1 / 3
"""Of an interval, on the link. A global model that is one fragment waits for frames that take longer."""
_NUM_ASSUMED_TENSORS = 256
_BITS_BY_DENSITY = {None: CONTRIBUTION_BITS, 0.03: 0.26, 0.01: 0.11}
"""With sparse steps, the entropy of places and signs, and a sixth more for the scales and the coder."""
_GOOD_INTERVAL_STEPS = 15
_HOST_S_PER_WEIGHT = 40e-9
"""What an exchange among four members costs the owning rank, without orthogonalising."""
_HOST_S_PER_FURTHER_MEMBER = 7e-9
_SPARSE_HOST_S_PER_WEIGHT = 17e-9
_SPARSE_HOST_S_PER_FURTHER_MEMBER = 1.5e-9
_CODING_S_PER_WEIGHT = {False: (9e-9, 4e-9), True: (14e-9, 6e-9)}
"""What the site's own frames cost their rank, and those of one teacher, by whether sites average. A GPU does the arithmetic.
Their sum is what `bus_traffic` counts: the time outside of PyTorch, and its bytes on a bus of 25 GB/s. A third of it goes to
the teacher, as on a CPU."""
_NODE_S_PER_BYTE = 2e-9
"""On the node's main thread, for what it sends and for what it receives, on a core that takes over twice as long as that of
`node_thread`."""


@dataclass(frozen=True, slots=True)
class PlannedJob:
    """What each site trains, and on how many ranks. Raises ConfigError for numbers that are out of range."""

    trained: Mapping[str, int]
    """The weights of each tensor that is trained and travels."""
    num_frozen: int
    ranks: Sequence[int]
    """The numbers of ranks that sites have."""
    has_global_model: bool
    link_mbit: float | None
    round_trip_ms: float | None = None
    averages: bool = False

    def __post_init__(self) -> None:
        if self.num_frozen < 0:
            raise ConfigError("--trained is more than the model's parameters: correct one of them")
        if self.link_mbit is not None and not 0 < self.link_mbit < math.inf:
            raise ConfigError(f"--link-mbit must be greater than 0, not {self.link_mbit:g}")
        if self.round_trip_ms is not None and not 0 <= self.round_trip_ms < math.inf:
            raise ConfigError(f"--round-trip-ms must be 0 or more, not {self.round_trip_ms:g}")

    @property
    def num_trained(self) -> int:
        """The weights that are trained."""
        return sum(self.trained.values())

    @property
    def fragments(self) -> list[int]:
        """The weights of each fragment."""
        if self.has_global_model or not is_always_fragmented(self.num_trained):
            return fragment_sizes(self.trained)
        cut = split_teacher(self.trained, dict.fromkeys(self.trained, _TEACHER_BYTES))
        return [sum(self.trained[name] for name in names) for names in cut]

    @property
    def num_frames(self) -> int:
        """Those of an exchange. Fragments are followed by a record."""
        return len(self.fragments) + (len(self.fragments) > 1)

    @property
    def max_frame_bytes_per_weight(self) -> int:
        """That of a frame which cannot be compressed."""
        return _FRAGMENT_FRAME_BYTES if self.has_global_model else self.keyframe_bytes_per_weight

    @property
    def keyframe_bytes_per_weight(self) -> int:
        """At most. Between sites that average, fp16 may be too coarse."""
        return _TEACHER_BYTES if self.averages else KEYFRAME_BYTES

    @property
    def busy_share(self) -> float:
        """The share of an interval for which the link may be busy."""
        is_in_one_piece = self.has_global_model and len(self.fragments) == 1
        return _BUSY_SHARE_IN_ONE_PIECE if is_in_one_piece else _BUSY_SHARE


def contribution_bits(num_exchanges: int) -> float:
    """The mean size of a pre-trained global model's frames in a run of so many exchanges, in bits per weight."""
    early = _FIRST_CONTRIBUTION_BITS - _FEWER_BITS_PER_DOUBLING * math.log2(num_exchanges)
    return max(early, CONTRIBUTION_BITS)


def parse_ranks(text: str) -> list[int]:
    """The different numbers in the value of `--ranks`. Raises ConfigError."""
    words = [word.strip() for word in text.split(",")]
    if not all(word.isdecimal() and len(word) < 9 and 1 <= int(word) <= MAX_RANKS for word in words):
        raise ConfigError(
            f"--ranks takes numbers from 1 to {MAX_RANKS:,}, as in --ranks 8 or --ranks 8,4, not {text!r}"
        )
    return list(dict.fromkeys(map(int, words)))


def even_tensors(num_weights: float) -> dict[str, int]:
    """Stands in for tensors of which only the total is known."""
    size, rest = divmod(math.ceil(num_weights), _NUM_ASSUMED_TENSORS)
    return {f"{index:03}": size + (index < rest) for index in range(_NUM_ASSUMED_TENSORS)}


def plan(
    job: PlannedJob, *, num_others: int, num_node_bytes: float, exchanges_s: Mapping[float, float]
) -> dict[str, Any]:
    """All figures as one JSON object.

    Args:
        job: What is planned.
        num_others: The other members of a global model, or else the most teachers that a site has.
        num_node_bytes: What the busiest node sends and receives in an exchange.
        exchanges_s: How long an exchange takes on the link, by its rate in Mbit/s.
    """
    fragments = job.fragments
    ranks_s = {num_ranks: _rank_s(job, num_ranks, num_others) for num_ranks in job.ranks}
    limits_s = {
        "ranks": max(ranks_s.values()),
        "node": num_node_bytes * _NODE_S_PER_BYTE,
        "frames": job.num_frames / MAX_FRAMES_PER_S,
    }
    return {
        "num_parameters": job.num_trained + job.num_frozen,
        "num_trained": job.num_trained,
        "num_fragments": len(fragments),
        "largest_frame_bytes": max(fragments) * job.max_frame_bytes_per_weight,
        "keyframe_bytes": job.num_trained * job.keyframe_bytes_per_weight,
        "memory": [_memory(job, num_ranks, num_others) for num_ranks in job.ranks],
        "host_times": [{"num_ranks": num_ranks, "exchange_s": each} for num_ranks, each in ranks_s.items()],
        "node_s": limits_s["node"],
        "frames_s": limits_s["frames"],
        "shortest_intervals": [
            {"link_mbit": mbit} | _shortest_interval(job, {"link": exchange_s} | limits_s)
            for mbit, exchange_s in exchanges_s.items()
        ],
    }


def _shortest_interval(job: PlannedJob, limits_s: Mapping[str, float]) -> dict[str, Any]:
    """The stages overlap, so the slowest counts."""
    slowest = max(limits_s, key=limits_s.__getitem__)
    return {"interval_s": limits_s[slowest] / job.busy_share, "limited_by": slowest}


def _rank_s(job: PlannedJob, num_ranks: int, num_others: int, density: float | None = None) -> float:
    """The processor time of an exchange at the busiest of so many ranks."""
    num_owned = max(_owned(job, num_ranks))
    if job.has_global_model:
        return num_owned * _host_s_per_weight(density, num_others)
    encoding_s, decoding_s = _CODING_S_PER_WEIGHT[job.averages]
    return num_owned * (encoding_s + num_others * decoding_s)


def _owned(job: PlannedJob, num_ranks: int) -> list[int]:
    """The weights whose frames each rank makes."""
    fragments, owned = job.fragments, [0] * num_ranks
    for size, owner in zip(fragments, owners_of(fragments, num_ranks), strict=True):
        owned[owner] += size
    return owned


def advise(
    job: PlannedJob, *, num_others: int, step_s: float, exchange_s: Callable[[float], float]
) -> dict[str, Any]:
    """The interval and the density for pre-training, if an exchange with so many bits a weight takes `exchange_s`.

    For the same bytes, sparse steps at a short interval learn more, but at the same interval, denser ones do. So this takes
    the densest steps with which link and host allow about the shortest interval.
    """
    intervals = {}
    for density, bits in _BITS_BY_DENSITY.items():
        busy_s = max(_rank_s(job, min(job.ranks), num_others, density), exchange_s(bits))
        intervals[density] = max(_GOOD_INTERVAL_STEPS, math.ceil(busy_s / job.busy_share / step_s))
    # If the delay of the link sets the interval, fewer bits hardly shorten it.
    density = next(each for each, steps in intervals.items() if steps <= 1.5 * min(intervals.values()))
    return {"exchange_interval_steps": intervals[density], "density": density}


def _host_s_per_weight(density: float | None, num_others: int) -> float:
    num_further = max(0, num_others - 3)
    if density is None:
        return _HOST_S_PER_WEIGHT + num_further * _HOST_S_PER_FURTHER_MEMBER
    return _SPARSE_HOST_S_PER_WEIGHT + num_further * _SPARSE_HOST_S_PER_FURTHER_MEMBER


def _memory(job: PlannedJob, num_ranks: int, num_others: int) -> dict[str, Any]:
    """Bytes at a site with so many ranks, without activations and libraries."""
    num_teachers = min(1, num_others) if job.has_global_model else num_others * (not job.averages)
    training = _TRAINED_BYTES * job.num_trained + _FROZEN_BYTES * job.num_frozen
    teachers = _TEACHER_BYTES * job.num_trained * num_teachers
    memory: dict[str, Any] = {"num_ranks": num_ranks}
    for way, num_shards in (("ddp", 1), ("fsdp2", num_ranks)):
        on_host = _host_bytes(job, num_ranks, num_others, is_sharded=num_shards > 1)
        memory[way] = {
            "device_training_bytes": training / num_shards,
            "device_teachers_bytes": teachers / num_shards,
            "host_fullest_rank_bytes": max(on_host),
            "host_all_ranks_bytes": sum(on_host),
        }
    if job.has_global_model:
        on_host = _host_bytes(job, num_ranks, num_others, is_sharded=False, is_sparse=True)
        memory["sparse"] = {"host_fullest_rank_bytes": max(on_host), "host_all_ranks_bytes": sum(on_host)}
    return memory


def _host_bytes(
    job: PlannedJob, num_ranks: int, num_others: int, *, is_sharded: bool, is_sparse: bool = False
) -> list[float]:
    """What the exchange takes at each rank."""
    fragments, averaging = job.fragments, _AVERAGING_BYTES if job.averages and num_others else 0

    held = _HELD_BYTES * num_others * job.averages

    def per_weight(*, has_rank_zero: bool) -> float:
        if job.has_global_model:
            return member_bytes(num_others, has_momentum=True, is_sparse=is_sparse)
        return teacher_bytes(
            num_others=num_others,
            num_ranks=1,
            encodes_on_host=True,
            has_rank_zero=has_rank_zero,
            shard_share=1 / num_ranks if is_sharded else 1.0,
            is_cut=len(fragments) > 1,
        )

    if job.has_global_model or len(fragments) > 1:
        return [size * (per_weight(has_rank_zero=True) + averaging + held) for size in _owned(job, num_ranks)]
    return [
        job.num_trained
        * (
            per_weight(has_rank_zero=not rank)
            + averaging / num_ranks
            + held / (num_ranks if is_sharded else 1)
        )
        for rank in range(num_ranks)
    ]
