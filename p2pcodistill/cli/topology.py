"""`p2pcodistill topology`: what a graph would mean for a run, as text, JSON or a picture.

Everything is calculated from the graph, the size of the model and that of its checkpoints; nothing is measured here.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from p2pcodistill.cli.job_plan import (
    KEYFRAME_BYTES,
    USUAL_LINKS_MBIT,
    PlannedJob,
    advise,
    contribution_bits,
    even_tensors,
    parse_ranks,
    plan,
)
from p2pcodistill.cli.link_time import transfer_s
from p2pcodistill.cli.model_sizes import read_tensor_sizes
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.identity import check_site_name
from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.core.topology.density import CODEC_BITS, adaptive_bits
from p2pcodistill.core.topology.flooded import undirected
from p2pcodistill.core.topology.graph import LinkAttributes, Topology
from p2pcodistill.core.topology.named import MAX_SITES
from p2pcodistill.core.topology.statistics import (
    diameter,
    hub_of,
    longest_way_s,
    measure_spread,
    num_flooded_uploads,
    num_students,
    num_teachers,
    num_teachers_at_once,
    spectral_gap,
)
from p2pcodistill.core.transport.rate_limit import MAX_FRAMES_PER_S
from p2pcodistill.core.transport.streams import MAX_STREAMS
from p2pcodistill.core.words import aligned_lines, counted
from p2pcodistill.errors import ConfigError, IdentityError, TopologyError

TEACHER_SHARE = 1 / 3
"""The cost of a teacher's forward pass, as a share of a training step's forward and backward pass."""
ADAPTED_TEACHER_SHARE = 1 / 2
"""The same if most weights are frozen: the backward pass computes no gradients for them."""
PICTURE_SUFFIXES = (".png", ".svg", ".pdf")
_FP32_BYTES = 4
_NOT_OF_A_GLOBAL_MODEL = (
    "spectral_gap",
    "spread_exchanges",
    "spread_mean_exchanges",
    "spread_s",
    "teacher_compute_ratio",
)
_LIMITS = {
    "link": "the link",
    "ranks": "the ranks' processor time",
    "node": "the node's processor time",
    "frames": "the limit on frames",
}


@dataclass(frozen=True, slots=True)
class Assumptions:
    """What the figures depend on besides the topology. Raises ConfigError for numbers that are not positive."""

    num_parameters: float = 100e6
    num_trained: float | None = None
    """The parameters that are trained, if only they travel; None: all."""
    bits: float = CODEC_BITS["adaptive"]
    """Bits per weight of a checkpoint in transit."""
    step_s: float = 0.1
    exchange_interval_steps: int = 50
    exchange_interval_s: float | None = None
    """None: `exchange_interval_steps` times `step_s`."""

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            if value is not None and not 0 < value < math.inf:
                flag = name.removeprefix("num_").replace("_", "-")
                raise ConfigError(f"--{flag} must be greater than 0, not {value:g}")

    @property
    def num_travelling(self) -> float:
        """The parameters in a checkpoint."""
        return self.num_trained or self.num_parameters

    @property
    def num_checkpoint_bytes(self) -> float:
        """The size of one checkpoint in transit."""
        return self.num_travelling * self.bits / 8

    @property
    def teacher_share(self) -> float:
        """The cost of a teacher, as a share of a training step."""
        is_adapted = self.num_trained is not None and self.num_trained < self.num_parameters / 2
        return ADAPTED_TEACHER_SHARE if is_adapted else TEACHER_SHARE

    @property
    def interval_s(self) -> float:
        """Seconds between two exchanges of a site."""
        if self.exchange_interval_s is not None:
            return self.exchange_interval_s
        return self.exchange_interval_steps * self.step_s

    @property
    def interval_steps(self) -> float:
        """Training steps between two exchanges of a site."""
        return self.interval_s / self.step_s


def members_for(spec: str, members: Sequence[str] | None, num_sites: int | None) -> tuple[str, ...]:
    """The sites to build `spec` over: `members` if given, else its `default_members`. Raises UserError."""
    if num_sites is not None and not 1 <= num_sites <= MAX_SITES:
        raise ConfigError(f"-n must be between 1 and {MAX_SITES:,}, not {num_sites:,}")
    if members is None and (members := default_members(spec, num_sites=num_sites)) is None:
        raise ConfigError(
            f"{spec} takes any number of sites: give the number, as in -n 8, or the names, as in --members a,b,c"
        )
    try:
        return tuple(check_site_name(member) for member in members)
    except IdentityError as error:
        raise TopologyError(f"{spec}: {error}") from None


def describe(options: argparse.Namespace) -> int:
    """Print the figures of the topology and the plan of any job, and draw the graph. Raises UserError or OSError."""
    assumptions, job = _assumed(options)
    spec, picture = options.spec, options.draw
    if picture is not None and picture.suffix not in PICTURE_SUFFIXES:
        raise ConfigError(f"--draw {picture}: the file must end in {', '.join(PICTURE_SUFFIXES)}")
    members = None if options.members is None else options.members.split(",")
    topology = build_topology(spec, members_for(spec, members, options.num_sites))
    for note in topology.notes(averages=bool(options.average), has_global_model=bool(options.global_model)):
        print(f"p2pcodistill: {note}", file=sys.stderr)
    if options.global_model:
        topology = undirected(topology)
    facts = figures(topology, assumptions, averages=bool(options.average))
    if job is not None:
        facts |= _job_figures(topology, facts, job, assumptions)
    if options.codec == "adaptive" and options.bits is None:
        max_bits = 8 * (KEYFRAME_BYTES if job is None else job.max_frame_bytes_per_weight)
        facts["max_traffic_bytes"] = _busiest_bytes(facts) * max_bits / assumptions.bits
    if picture is not None:
        from p2pcodistill.core.topology.drawing import save_picture  # late: matplotlib takes time

        save_picture(topology, picture, title=spec)
    if options.json:
        print(json.dumps({"topology": spec, **facts}, indent=2))
        return 0
    print(spec, *aligned_lines([*_rows(facts, assumptions, job).items()]), sep="\n  ")
    if picture is not None:
        print(f"drawn in {picture}")
    return 0


def _assumed(options: argparse.Namespace) -> tuple[Assumptions, PlannedJob | None]:
    bits = CODEC_BITS[options.codec] if options.bits is None else options.bits
    if options.codec == "adaptive" and options.bits is None:
        bits = adaptive_bits(
            options.exchanges, is_fine_tuned=options.trained is not None, is_averaged=options.average
        )
        if options.global_model and options.trained is None:
            bits = contribution_bits(options.exchanges)
    ranks = parse_ranks("1" if options.ranks is None else options.ranks)
    sizes = None if options.model is None else read_tensor_sizes(options.model)
    assumptions = Assumptions(
        num_parameters=options.parameters if sizes is None else sum(sizes.values()),
        num_trained=options.trained,
        bits=bits,
        step_s=options.step_s,
        exchange_interval_steps=options.exchange_interval_steps,
        exchange_interval_s=options.exchange_interval_s,
    )
    of_job = (options.ranks, options.link_mbit, options.round_trip_ms)
    if not (sizes or options.global_model or options.average or any(value is not None for value in of_job)):
        return assumptions, None
    trained = sizes if sizes and options.trained is None else even_tensors(assumptions.num_travelling)
    num_frozen = round(assumptions.num_parameters - assumptions.num_travelling)
    link = options.link_mbit, options.round_trip_ms
    return assumptions, PlannedJob(trained, num_frozen, ranks, options.global_model, *link, options.average)


def figures(topology: Topology, assumptions: Assumptions, *, averages: bool = False) -> dict[str, Any]:
    """All figures as one JSON object; None for those that are not known."""
    spread = measure_spread(topology)
    at_once, teachers = num_teachers_at_once(topology), num_teachers(topology)
    students = num_students(topology)
    num_bytes = assumptions.num_checkpoint_bytes
    count = len(topology.members)
    num_step_bytes = 2 * (count - 1) / count * _FP32_BYTES * assumptions.num_travelling
    slowest = _slowest_link(topology, num_bytes)
    return {
        "num_sites": count,
        "num_edges": sum(len(topology.teachers_of(member)) for member in topology.members),
        "hub": hub_of(topology),
        "period_exchanges": topology.period,
        "teachers_at_once": asdict(at_once),
        "teachers": asdict(teachers),
        "students": asdict(students),
        "diameter_hops": spread.most if topology.period == 1 and not spread.cut_off else diameter(topology),
        "spectral_gap": spectral_gap(topology, averages=averages),
        "spread_exchanges": None if spread.cut_off else spread.most,
        "spread_mean_exchanges": spread.mean,
        "spread_s": None if spread.cut_off else _spread_s(topology, spread.most, assumptions, slowest),
        "cut_off": spread.cut_off and {"origin": spread.cut_off[0], "never_reached": spread.cut_off[1]},
        "checkpoint_bytes": num_bytes,
        "upload_bytes": {key: value * num_bytes for key, value in asdict(students).items()},
        "download_bytes": {key: value * num_bytes for key, value in asdict(teachers).items()},
        "max_traffic_bytes": None,
        "all_reduce_bytes": num_step_bytes * assumptions.interval_steps,
        "has_losses": any(link.loss_ratio for link in topology.links.values()),
        "slowest_link": slowest and {"from": slowest[0][0], "to": slowest[0][1], "checkpoint_s": slowest[1]},
        "teacher_compute_ratio": {
            key: min(1, value) * assumptions.teacher_share for key, value in asdict(at_once).items()
        },
    }


def _busiest_bytes(facts: dict[str, Any]) -> float:
    """The most that any site sends or receives in an exchange."""
    return float(max(facts["upload_bytes"]["most"], facts["download_bytes"]["most"]))


def _job_figures(
    topology: Topology, facts: dict[str, Any], job: PlannedJob, assumptions: Assumptions
) -> dict[str, Any]:
    """The plan of the job, and those of the `facts` that are different for a global model."""
    changed: dict[str, Any] = {}
    num_others = facts["teachers"]["most"]
    if job.has_global_model:
        # Each member fetches the contributions of all others once, so on average it sends as much.
        num_others = facts["num_sites"] - 1
        num_bytes, uploads = facts["checkpoint_bytes"], asdict(num_flooded_uploads(topology))
        changed = {
            "teachers_at_once": dict.fromkeys(uploads, num_others),
            "upload_bytes": {key: count * num_bytes for key, count in uploads.items()},
            "download_bytes": dict.fromkeys(uploads, num_others * num_bytes),
        }
        changed |= dict.fromkeys(_NOT_OF_A_GLOBAL_MODEL)
    elif job.averages:
        changed = {"teacher_compute_ratio": dict.fromkeys(("least", "most", "mean"), 0.0)}
    each_way_bytes = [(facts | changed)[key]["most"] for key in ("upload_bytes", "download_bytes")]
    num_link_bytes = max(each_way_bytes)
    num_frames = len(job.fragments)
    num_frame_bytes = facts["checkpoint_bytes"] / num_frames
    slowest = _slowest_link(topology, num_frame_bytes)
    link = topology.links[slowest[0]] if slowest else LinkAttributes()
    if job.round_trip_ms is not None:
        link = replace(link, latency_ms=job.round_trip_ms / 2)
    known_mbit = job.link_mbit or link.bandwidth_mbit
    links_mbit = [known_mbit] if known_mbit else USUAL_LINKS_MBIT

    def exchange_s(mbit: float, bits: float) -> float:
        """All peers share the site's rate, and the frames of one follow each other."""
        scale = bits / assumptions.bits
        one_peer_s = num_frames * transfer_s(replace(link, bandwidth_mbit=mbit), scale * num_frame_bytes)
        return float(max(scale * num_link_bytes * 8 / (mbit * 1e6), min(num_others, 1) * one_peer_s))

    exchanges_s = {mbit: exchange_s(mbit, assumptions.bits) for mbit in links_mbit}
    planned = plan(job, num_others=num_others, num_node_bytes=sum(each_way_bytes), exchanges_s=exchanges_s)
    if job.has_global_model and not job.num_frozen:
        advice = functools.partial(advise, job, num_others=num_others, step_s=assumptions.step_s)
        planned["pretraining"] = [
            {"link_mbit": mbit} | advice(exchange_s=functools.partial(exchange_s, mbit))
            for mbit in links_mbit
        ]
    return changed | {"job": planned}


def _slowest_link(topology: Topology, num_bytes: float) -> tuple[tuple[str, str], float] | None:
    """The edge over which a checkpoint takes longest, and its time in seconds; None if nothing is known about the links."""
    if not topology.links:
        return None
    ends = max(topology.links, key=lambda ends: transfer_s(topology.links[ends], num_bytes))
    return ends, transfer_s(topology.links[ends], num_bytes)


def _spread_s(
    topology: Topology,
    num_exchanges: int,
    assumptions: Assumptions,
    slowest: tuple[tuple[str, str], float] | None,
) -> float:
    if slowest is None:
        return num_exchanges * assumptions.interval_s
    # In a schedule, it is not the quickest path that counts, but who teaches when: assume the slowest link at each exchange.
    if topology.period > 1:
        return num_exchanges * (assumptions.interval_s + slowest[1])
    num_bytes = assumptions.num_checkpoint_bytes
    return longest_way_s(
        topology, lambda a, b: assumptions.interval_s + transfer_s(topology.links.get((a, b)), num_bytes)
    )


# --- text --------------------------------------------------------------------------------------------------------------


def _global_model_rows(facts: dict[str, Any]) -> dict[str, str]:
    return {
        "links": f"{facts['num_edges'] // 2:,}: a global model ignores directions, weights and schedules",
        "neighbours per site": _range(facts["teachers"]),
        "peers per exchange": f"{_range(facts['teachers_at_once'])}: all other members, whose frames the neighbours pass on",
        "diameter": counted(facts["diameter_hops"], "hop"),
    }


def _teaching_rows(facts: dict[str, Any], assumptions: Assumptions, *, averages: bool) -> dict[str, str]:
    period, gap, hops = facts["period_exchanges"], facts["spectral_gap"], facts["diameter_hops"]
    slowest, interval_s = facts["slowest_link"], assumptions.interval_s
    rows = {"edges, teacher -> student": f"{facts['num_edges']:,}"}
    if period > 1:
        rows["schedule"] = f"repeats after {period:,} exchanges"
        rows["peers per exchange" if averages else "teachers at a time"] = _range(facts["teachers_at_once"])
    rows["teachers per site"] = _range(facts["teachers"])
    rows["students per site"] = _range(facts["students"])
    rows["diameter"] = (
        "none: some sites cannot learn from some others" if hops is None else counted(hops, "hop")
    )
    if period > 1 and gap is not None:
        rows["spectral gap per exchange"] = (
            _gap(gap) if gap < 1 else "1.000: averages are exact within a period"
        )
    else:
        rows["spectral gap"] = "not computed for this many sites" if gap is None else _gap(gap)

    if ends := facts["cut_off"]:
        rows["knowledge reaches everyone"] = (
            f"never: {ends['never_reached']} learns nothing of {ends['origin']}"
        )
    else:
        most, mean = counted(facts["spread_exchanges"], "exchange"), facts["spread_mean_exchanges"]
        rows["knowledge reaches everyone"] = f"after {most}, mean {mean:.1f}"
        pace = f"{_seconds(interval_s)} per exchange"
        if assumptions.exchange_interval_s is None:
            pace += f" ({assumptions.exchange_interval_steps} steps of {assumptions.step_s:g} s)"
        on_links = ", plus the time on the links" if slowest else ""
        rows["  which takes"] = f"{_seconds(facts['spread_s'])}, at {pace}{on_links}"
    return rows


def _rows(facts: dict[str, Any], assumptions: Assumptions, job: PlannedJob | None) -> dict[str, str]:
    """What there is to say, by its heading."""
    slowest, interval_s = facts["slowest_link"], assumptions.interval_s
    has_global_model, averages = bool(job and job.has_global_model), bool(job and job.averages)
    rows = {"sites": f"{facts['num_sites']:,}"} | ({"hub": facts["hub"]} if facts["hub"] else {})
    rows |= (
        _global_model_rows(facts)
        if has_global_model
        else _teaching_rows(facts, assumptions, averages=averages)
    )

    what = "parameters" if assumptions.num_trained is None else "trained parameters"
    size = f"{_scaled(assumptions.num_travelling)} {what} at {assumptions.bits:.3g} bits"
    rows["checkpoint size"] = f"{_bytes(facts['checkpoint_bytes'])}: {size}"
    rows["upload per site and exchange"] = _range_of_bytes(facts["upload_bytes"])
    if has_global_model and facts["upload_bytes"]["least"] != facts["upload_bytes"]["most"]:
        rows["upload per site and exchange"] += (
            "; the range is a bound for frames of this size on the shortest paths"
        )
    rows["download per site and exchange"] = _range_of_bytes(facts["download_bytes"])
    if facts["period_exchanges"] > 1:
        rows["  also out of turn"] = "a site fetches from all its teachers, since frames build on each other"
    if facts["max_traffic_bytes"]:
        rows["  upper bound"] = (
            f"{_bytes(facts['max_traffic_bytes'])} each way: the sizes above are estimates, and depend on the training"
        )
    all_reduce = facts["all_reduce_bytes"]
    if all_reduce and (most_bytes := _busiest_bytes(facts)):
        rows["  fp32 ring all-reduce"] = (
            f"{_bytes(all_reduce)} each way in these {assumptions.interval_steps:,.0f} steps, "
            f"{all_reduce / most_bytes:,.0f} times as much"
        )
    if slowest:
        rows["slowest link"] = _link_line(slowest, interval_s)
    if facts["has_losses"]:
        rows["  links with losses"] = (
            f"up to {MAX_STREAMS} times as slow through a proxy, under gVisor or on macOS"
        )

    if (compute := facts["teacher_compute_ratio"]) is not None and not averages:
        share = f"+{compute['mean']:.0%} of a training step"
        if compute["least"] != compute["most"]:
            share += f" ({compute['least']:+.0%} to {compute['most']:+.0%})"
        rows["teachers' forward passes"] = (
            f"{share}, as they take turns; with a fixed weight, so much for each"
        )
        part = "" if assumptions.teacher_share == TEACHER_SHARE else ", of what is trained"
        rows["copies of teachers in memory"] = _range(facts["teachers"]) + part
    return rows if job is None else rows | _job_rows(facts["job"], job, assumptions.step_s)


def _job_rows(planned: dict[str, Any], job: PlannedJob, step_s: float) -> dict[str, str]:
    largest = f"up to {_bytes(planned['largest_frame_bytes'])}"
    if planned["num_fragments"] > 1:
        largest += f", for one of {planned['num_fragments']:,} fragments"
    if planned["largest_frame_bytes"] * 1.01 > CoreSpec.model_fields["max_frame_bytes"].default:
        largest += ": raise max_frame_bytes at all sites"
    at_ranks = ", ".join(
        f"{_seconds(each['exchange_s'])} at the busiest of {each['num_ranks']:,} ranks"
        if each["num_ranks"] > 1
        else f"{_seconds(each['exchange_s'])} at a single rank"
        for each in planned["host_times"]
    )
    at_limit = f"{_seconds(planned['frames_s'])} at the limit of {MAX_FRAMES_PER_S:g} a second"
    rows = {
        "largest frame": largest,
        "a late start fetches": f"up to {_bytes(planned['keyframe_bytes'])} for each other site that it learns from",
        "processor time of an exchange": f"{at_ranks} with a GPU, and {_seconds(planned['node_s'])} at the node",
        "frames of an exchange": f"{job.num_frames:,}, or {at_limit}",
    }
    for each in planned["shortest_intervals"]:
        steps = f"{counted(max(1, math.ceil(each['interval_s'] / step_s)), 'step')} of {step_s:g} s"
        interval = f"{_seconds(each['interval_s'])}, or {steps}, because of {_LIMITS[each['limited_by']]}"
        rows[f"shortest interval at {each['link_mbit']:g} Mbit/s"] = interval
    for each in planned.get("pretraining", ()):
        density = f"density = {each['density']}" if each["density"] else "no density"
        keys = f"exchange_interval_steps = {each['exchange_interval_steps']} and {density}"
        rows[f"to pre-train at {each['link_mbit']:g} Mbit/s"] = f"{keys}, if a step takes {step_s:g} s"

    teachers = "the teacher for absent members" if job.has_global_model else "teachers"
    for memory in planned["memory"]:
        num_ranks, ranks = memory["num_ranks"], counted(memory["num_ranks"], "rank")
        sites = {"ddp": ranks} if num_ranks == 1 else {"ddp": f"{ranks}, DDP", "fsdp2": f"{ranks}, FSDP2"}
        for way, site in sites.items():
            held = {key.removesuffix("_bytes"): _bytes(num_bytes) for key, num_bytes in memory[way].items()}
            more = "nothing for averaging" if job.averages else f"{held['device_teachers']} for {teachers}"
            if way == "ddp" and not (job.averages or job.has_global_model):
                more += ", or down to half of that under autocast"
            rows[f"{site}: each device"] = f"{held['device_training']} with Adam, and {more}"
            rows[f"{site}: host"] = _on_host(memory[way], num_ranks)
        if any(each["density"] for each in planned.get("pretraining", ())):
            rows[f"{ranks}: host, with a density"] = _on_host(memory["sparse"], num_ranks)
    further = "teachers in bfloat16 take half"
    if job.averages:
        further = "the copy of the weights in which a site without a validation tries means"
    return rows | {"not counted": f"activations; {further}"}


def _on_host(memory: dict[str, float], num_ranks: int) -> str:
    at_all = _bytes(memory["host_all_ranks_bytes"])
    if num_ranks == 1:
        return at_all
    return f"{_bytes(memory['host_fullest_rank_bytes'])} at the fullest rank, {at_all} at all"


def _gap(gap: float) -> str:
    return f"{gap:.3f}" if gap >= 0.001 or gap == 0 else f"{gap:.2g}"


def _link_line(link: dict[str, Any], interval_s: float) -> str:
    line = f"{link['from']} -> {link['to']}, {_seconds(link['checkpoint_s'])} per checkpoint"
    if link["checkpoint_s"] <= interval_s:
        return line
    return f"{line}: longer than an exchange interval, so its student lags behind (exchange less often, or send fewer bits)"


def _range(counts: dict[str, float]) -> str:
    if counts["least"] == counts["most"]:
        return str(counts["most"])
    return f"{counts['least']} to {counts['most']}, mean {counts['mean']:.1f}"


def _range_of_bytes(counts: dict[str, float]) -> str:
    if counts["least"] == counts["most"]:
        return _bytes(counts["most"])
    return f"{_bytes(counts['least'])} to {_bytes(counts['most'])}, mean {_bytes(counts['mean'])}"


def _bytes(num_bytes: float) -> str:
    return "0 B" if num_bytes == 0 else f"{_scaled(num_bytes, units=(' B', ' kB', ' MB', ' GB', ' TB'))}"


def _scaled(number: float, units: Sequence[str] = ("", " k", " M", " G", " T")) -> str:
    scale = min(len(units) - 1, max(0, int(math.log10(number) / 3))) if number >= 1 else 0
    scaled = number / 1000**scale
    return f"{scaled:.0f}{units[scale]}" if scaled >= 100 else f"{scaled:.3g}{units[scale]}"


def _seconds(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.3g} min" if seconds < 7200 else f"{seconds / 3600:.3g} h"
