"""Converts a site's state into Prometheus metrics. They are read from the state at each scrape, so this module keeps no
counters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.state.throughput import blocking_wait, current_wait, throughput_of

PREFIX = "p2pcodistill_"


@dataclass(frozen=True, slots=True)
class _Collected:
    metrics: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return (metric for metric in self.metrics if metric.samples)


def render(metrics: Iterable[Metric]) -> str:
    """The metrics in text format 0.0.4."""
    return generate_latest(_Collected(metrics)).decode()


def _metric(
    name: str, text: str, labels: list[str], values: Mapping[tuple[str, ...], float | None]
) -> Metric:
    """A counter if its name says so, and otherwise a gauge. Values that are not known (None) are left out."""
    family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    metric = family(PREFIX + name, text, labels=labels)
    for keys, value in values.items():
        if value is not None:
            metric.add_metric(keys, value)
    return metric


def metrics_of(
    state: CoreState, *, run: str, version: str, now_s: float, free_bytes: int | None
) -> Iterator[Metric]:
    """The metrics of a site. `now_s` is the time since the epoch, `free_bytes` what its disk has left."""

    def single(name: str, text: str, value: float | None) -> Metric:
        return _metric(name, text, [], {(): value})

    def for_each(label: str, name: str, text: str, values: Mapping[str, float | None]) -> Metric:
        return _metric(name, text, [label], {(key,): value for key, value in values.items()})

    about = (state.site, run, version)
    yield _metric("info", "The site, its run and its release.", ["site", "run", "version"], {about: 1})
    yield for_each("state", "state", "1 for what the site is doing now.", {state.state: 1})
    yield single("step", "Steps trained.", state.step)
    yield single("planned_steps", "Steps after which training ends.", state.num_steps)
    throughput, wait = throughput_of(state, now_s), current_wait(state)
    yield single("steps_per_second", "Speed of training, while the site makes steps.", throughput.steps_per_s)
    yield single("time_left_seconds", "Estimated time until the last step.", throughput.time_left_s)
    is_blocked = blocking_wait(state, now_s) is not None
    yield single("blocked", "Whether training is blocked by other sites (1) or not (0).", float(is_blocked))
    if wait is not None:
        awaited: dict[tuple[str, ...], float] = {(peer, wait.reason): 1 for peer in wait.members}
        yield _metric("waits_for", "1 for each site that this one waits for.", ["peer", "reason"], awaited)
        yield single("gives_up_in_seconds", "Time until that wait times out.", wait.left_s(now_s))
    yield single("loss", "Training loss, averaged since the last report.", state.loss)
    yield single("held_out_loss", "Validation loss.", state.val_loss)
    yield for_each("activity", "time_seconds_total", "Time of the run, across restarts.", state.times.seconds)
    yield for_each("activity", "time_share", "The same, as fractions of the total.", state.times.shares)
    peers = {
        peer: float(peer in state.peers.connected) for peer in {*state.neighbours, *state.peers.connected}
    }
    yield for_each("peer", "peer_connected", "Whether the peer is connected (1) or not (0).", peers)
    yield _metric(
        "member_trouble",
        "1 for each member that does not contribute as it should.",
        ["member", "trouble"],
        dict.fromkeys(state.troubles.items(), 1),
    )
    teachers = state.learning.teachers
    in_use = {name: teacher for name, teacher in teachers.items() if teacher.in_use is not None}
    yield for_each(
        "teacher",
        "teacher_step",
        "Step of the teacher's checkpoint in use.",
        {name: teacher.in_use[1] for name, teacher in in_use.items() if teacher.in_use},
    )
    yield for_each(
        "teacher",
        "teacher_staleness_steps",
        "Steps between that checkpoint and the newest one announced.",
        dict(state.staleness_steps),
    )
    ages_s = {
        name: max(0.0, now_s - teacher.in_use_since_s)
        for name, teacher in in_use.items()
        if teacher.in_use_since_s is not None
    }
    yield for_each(
        "teacher", "teacher_age_seconds", "Time since the checkpoint in use was announced here.", ages_s
    )
    is_resting = {name: float(teacher.resting is not None) for name, teacher in in_use.items()}
    yield for_each(
        "teacher", "teacher_resting", "Whether the teacher is left out of the loss now.", is_resting
    )
    num_means = {name: teacher.num_averaged or None for name, teacher in in_use.items()}
    yield for_each("teacher", "teacher_means_total", "Averaging steps with its weights.", num_means)
    for name, text, factor, key in (
        ("link_upload_bits_per_second", "What the link carried to the peer recently.", 1e6, "upload_mbit"),
        ("link_download_bits_per_second", "What it carried from there.", 1e6, "download_mbit"),
        ("link_round_trip_seconds", "Round trip to the peer.", 1e-3, "round_trip_ms"),
    ):
        measured = {peer: getattr(link, key) for peer, link in state.links.items()}
        scaled = {peer: None if value is None else factor * value for peer, value in measured.items()}
        yield for_each("peer", name, text, scaled)
    yield single("sent_bytes_total", "Bytes sent to other sites, across restarts.", state.num_bytes_sent)
    yield single(
        "received_bytes_total", "Bytes received from other sites, across restarts.", state.num_bytes_received
    )
    yield single("checkpoints_published_total", "Checkpoints published.", state.num_published)
    refused = {reason: float(count) for reason, count in state.refusals.by_reason.items()}
    yield for_each("reason", "refusals_total", "What the site refused, or was refused.", refused)
    yield single("disk_free_bytes", "Space left on the disk with the run folder.", free_bytes)
