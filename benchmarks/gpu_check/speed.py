"""The checks on speed: what teachers and exchanges cost a training step."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import math
import statistics
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch.autograd import DeviceType  # type: ignore[attr-defined]
from torch.profiler import ProfilerActivity

from benchmarks.gpu_check.student import Finding, Loopback, Scale, Size, Student, find_waits
from benchmarks.large_models import large_exchange, rehearsal
from benchmarks.large_models.codec_gpu import time_codec
from benchmarks.large_models.large_model import change_weights
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.losses import distillation as losses

_NUM_SLOWEST = 15
_WAITS = (
    "cudaDeviceSynchronize",  # once by the profiler itself
    "cudaEventSynchronize",
    "cudaHostAlloc",
    "cudaMemcpyAsync",
    "cudaStreamSynchronize",
)


def step_times(scale: Scale) -> Iterator[Finding]:
    """A step with 0, 1 and 3 teachers: its time relative to that of the student alone, and the memory that it takes."""
    for name, size, max_ratio in (("large", scale.large, 1.5), ("small", scale.small, 1.1)):
        yield from _compare(scale, size, name, max_ratio, (0, 1, 3))
    yield from _compare(scale, scale.large, "large, without targets", 1.5, (0, 1), has_targets=False)
    if scale.compiles:
        yield from _compare(scale, scale.large, "large, compiled", 1.5, (0, 1), wrap=torch.compile)


def _compare(
    scale: Scale, size: Size, name: str, max_ratio: float, counts: tuple[int, ...], **options: Any
) -> Iterator[Finding]:
    alone_s = 0.0
    for num_teachers in counts:
        student = Student(scale, size, [f"teacher-{index}" for index in range(num_teachers)], **options)
        if scale.is_gpu:
            torch.cuda.reset_peak_memory_stats(scale.device)
        step_s = scale.time_s(student.step)
        alone_s = alone_s or step_s
        ratio = step_s / alone_s
        value = {"ratio": ratio, "ms": 1e3 * step_s}
        if scale.is_gpu:
            value["peak_gb"] = torch.cuda.max_memory_allocated(scale.device) / 1e9
        expected = f"a ratio of at most {max_ratio}" if num_teachers == 1 else ""
        on_target = ratio <= max_ratio if num_teachers == 1 else None
        yield Finding(f"{name}: {num_teachers} teachers", value, expected, None, on_target)
        del student
        if scale.is_gpu:
            gc.collect()  # frees its memory before there is another


def loss_parts(scale: Scale) -> Iterator[Finding]:
    """Would steps be faster if the loss worked on fewer logits at a time, which stay in the GPU's cache?"""
    student = Student(scale, scale.large, ("tokyo",))
    now, of_cpu = losses._PART_NUMBERS
    step_ms = {}
    for numbers in (now, now // 4, now // 16):
        with mock.patch.object(losses, "_PART_NUMBERS", (numbers, of_cpu)):
            step_ms[numbers] = 1e3 * scale.time_s(student.step)
    is_best = step_ms[now] <= 1.03 * min(step_ms.values())
    yield Finding(
        "ms of a step, by logits at a time", step_ms, f"{now} within 3% of the fastest", None, is_best
    )


def teacher_stream(scale: Scale) -> Iterator[Finding]:
    """Would it pay to run teachers on a stream of their own, beside the student?"""
    student = Student(scale, scale.large)
    teacher = scale.large.make_model(scale.device, seed=1).eval()
    stream = torch.cuda.Stream(scale.device) if scale.is_gpu else None  # type: ignore[no-untyped-call]

    def predict() -> None:
        with torch.no_grad(), student.autocast():
            teacher(student.inputs, None)

    def in_turn() -> None:
        predict()
        student.step()

    def side_by_side() -> None:
        if stream is not None:
            stream.wait_stream(torch.cuda.current_stream(scale.device))
        with torch.cuda.stream(stream):
            predict()
        student.step()
        if stream is not None:
            torch.cuda.current_stream(scale.device).wait_stream(stream)

    gain = 1 - scale.time_s(side_by_side) / scale.time_s(in_turn)
    yield Finding("time saved", gain, "under 0.1: one stream will do", None, gain < 0.1)


def exchange_stall(scale: Scale) -> Iterator[Finding]:
    """How much longer training takes for each checkpoint that is published, comes back and is loaded."""
    step_s = scale.time_s(Student(scale, scale.large, ("tokyo",)).step)
    gc.collect()  # frees that student's memory
    with _exchanging(scale) as student:
        stalls_s = [
            _interval_s(scale, student) - scale.interval_steps * step_s for _ in range(scale.num_exchanges)
        ]
        median_s = statistics.median(stalls_s)
        value = {"median_ms": 1e3 * median_s, "largest_ms": 1e3 * max(stalls_s), "step_ms": 1e3 * step_s}
        yield Finding(
            "time lost per exchange", value, "a median under half a step", None, median_s < step_s / 2
        )
        if scale.is_gpu:
            waits = find_waits(functools.partial(_interval_s, scale, student))
            training = [line for line in waits if line.startswith("codistill/")]
            yield Finding(
                "lines that wait for the GPU in an exchange", waits, "none in codistill/", not training
            )


@contextlib.contextmanager
def _exchanging(scale: Scale) -> Iterator[Student]:
    """A student that its own checkpoints have begun to teach."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(Loopback(Path(folder), scale)) as exchange,
    ):
        student = Student(
            scale, scale.large, (Loopback.teacher,), exchange=exchange, interval_steps=scale.interval_steps
        )
        while not student.codistiller.teacher_versions:
            student.step()
        yield student


def _interval_s(scale: Scale, student: Student) -> float:
    """Seconds of an interval, with one exchange."""
    scale.synchronize()
    start_s = time.perf_counter()
    for _ in range(scale.interval_steps):
        student.step()
    scale.synchronize()
    return time.perf_counter() - start_s


def member_exchange(scale: Scale) -> Iterator[Finding]:
    """`large_exchange` with two members and 100 million weights: how long the device stands still."""
    size = scale.large.config.num_layers, math.isqrt(scale.num_elements)
    with tempfile.TemporaryDirectory() as folder:
        cost = large_exchange.measure(Path(folder), *size, 2, scale.device)
    num_copies = cost.training_s / cost.copy_s
    yield Finding(
        "copies to the host for which an exchange holds training",
        num_copies,
        "at most 5",
        None,
        num_copies <= 5,
    )
    yield Finding("seconds for which it does", cost.training_s, "", None)
    yield Finding("processor seconds of the other threads", cost.all_s - cost.training_s, "", None)


def rehearse(scale: Scale) -> Iterator[Finding]:
    """The benchmark `rehearsal` with 100 million weights: for how long an exchange of real nodes stalls the GPU."""
    costs = rehearsal.measure(12 * scale.num_elements, torch.cuda.device_count() if scale.is_gpu else 0)
    for site, cost in costs.items():
        name = "two DDP ranks" if rehearsal.NUM_RANKS[site] > 1 else "one rank"
        yield Finding(
            f"{name}: ms for which an exchange stalls the device", 1e3 * cost.stall_wall_s, "", None
        )
        yield Finding(f"{name}: processor seconds of an exchange", cost.processor_s, "", None)
        yield Finding(f"{name}: seconds of each phase", cost.phases_s, "", None)
        memory = cost.peaks | {"estimate": cost.estimate}
        yield Finding(f"{name}: bytes a weight on the host, without pinned memory", memory, "", None)


def codec(scale: Scale) -> Iterator[Finding]:
    """How fast frames are encoded and decoded, and how much that slows training down."""
    for on_device in (False, True):
        encode_mb_s, decode_mb_s, stall_s = time_codec(
            scale.large.make_model(scale.device), on_device=on_device
        )
        value = {"encode_mb_s": encode_mb_s, "decode_mb_s": decode_mb_s, "stall_ms": 1e3 * stall_s}
        place = "device" if on_device else "host"
        is_fast = encode_mb_s >= 400 and decode_mb_s >= 1000
        yield Finding(
            f"reference on the {place}", value, "at least 400 and 1000 MB of fp16 a second", None, is_fast
        )
    student = Student(scale, scale.large)
    alone_s = scale.time_s(student.step)
    model = scale.large.make_model(scale.device)
    snapshots = []
    for _ in range(2):
        change_weights(model)
        snapshots.append(take_snapshot(model, 0))
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(Loopback(Path(folder), scale)) as exchange,
    ):
        numbers = itertools.count(1)

        def step() -> None:
            student.step()
            number = next(numbers)
            exchange.publish(replace(snapshots[number % 2], step=number))

        slowdown = scale.time_s(step) / alone_s - 1
    yield Finding("slowdown while frames are encoded", slowdown, "at most 0.05", None, slowdown <= 0.05)


def profile(scale: Scale) -> Iterator[Finding]:
    """Where the time of an exchange goes, once three intervals have allocated what it needs."""
    with _exchanging(scale) as student:
        for _ in range(3):
            _interval_s(scale, student)
        while (student.codistiller.num_steps + 1) % scale.interval_steps:
            student.step()
        published_step = student.codistiller.num_steps + 1
        activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if scale.is_gpu else [])]
        with torch.profiler.profile(activities=activities) as profiler:
            for _ in range(scale.interval_steps):  # as few as possible: there are thousands of events in each
                student.step()
                if student.codistiller.teacher_versions[Loopback.teacher].step >= published_step:
                    break
            scale.synchronize()
    # Without what ran on the GPU itself: its time is that of the operation that has queued it.
    events = [event for event in profiler.key_averages() if event.device_type == DeviceType.CPU]
    time_of = "self_device_time_total" if scale.is_gpu else "self_cpu_time_total"
    slowest = sorted(events, key=lambda event: -getattr(event, time_of))[:_NUM_SLOWEST]
    yield Finding("slowest, ms", {event.key: getattr(event, time_of) / 1e3 for event in slowest}, "", None)
    parts = {
        event.key: event.device_time_total / 1e3 for event in events if event.key.startswith("codistiller.")
    }
    yield Finding("parts on the GPU, ms", parts, "", None)
    calls = {event.key: event.count for event in events if event.key.startswith(_WAITS)}
    is_settled = not any(call.startswith("cudaHostAlloc") for call in calls)
    yield Finding("calls that may wait", calls, "no cudaHostAlloc", None, is_settled if calls else None)
