"""The checks of `make gpu-check`, with the branches that only a GPU takes. Like a T4, this one lacks bfloat16."""

from dataclasses import replace

import pytest
import torch
from gpu import hardware

from benchmarks.gpu_check import global_model, values
from benchmarks.gpu_check.__main__ import VALUE_CHECKS
from benchmarks.gpu_check.student import TINY
from benchmarks.large_models import large_exchange
from p2pcodistill.core.checks import erased_writes
from p2pcodistill.federated.global_model import vectors

NEED_CUDA = ("process_groups", "cuda_graph", "compiled_term", "side_streams", "room")
"""They ask NCCL, the compiler or the driver. `make test-gpu-bundle` runs their other branches."""


@pytest.mark.parametrize("name", [name for name in VALUE_CHECKS if name not in NEED_CUDA])
def test_a_check_passes(name, gpu, monkeypatch):
    def find_waits(run):
        gpu.waits.clear()
        run()
        return [
            wait for wait in gpu.waits if "is synchronised" not in wait
        ]  # which PyTorch does not warn of either

    for module in (global_model, values):
        monkeypatch.setattr(module, "find_waits", find_waits)
    for function, answer in {
        "get_device_name": lambda: "pretended",
        "nccl.version": lambda: (2, 0),
        "_sleep": lambda _: None,
        "memory_stats": lambda *_, **__: {"requested_bytes.all.current": gpu.num_bytes["cuda:0"]},
        "reset_peak_memory_stats": lambda *_: gpu.reset_peaks(),
    }.items():
        monkeypatch.setattr(f"torch.cuda.{function}", answer)
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # which a check would set for good
    findings = list(VALUE_CHECKS[name](replace(TINY, device=torch.device("cuda", 0))))
    assert findings and not [finding for finding in findings if finding.passed is False]


def test_a_large_member_copies_on_a_stream_of_its_own_and_never_waits_for_that(gpu, monkeypatch, tmp_path):
    monkeypatch.setattr(vectors, "LARGE", 0)
    monkeypatch.setattr(erased_writes, "_MIN_NUMBERS", 10_000)  # its samples would outweigh so small a model
    copy, waits, streams = gpu.copy, [], set()

    def noted(source, target, *, non_blocking):
        if source.numel() >= 40 * 40 and source.is_floating_point():  # weights, and no samples or importance
            streams.add(gpu.current_stream())
        copy(source, target, non_blocking=non_blocking)

    def seconds_of(work, _device):
        gpu.waits.clear()
        with monkeypatch.context() as patch:
            if work.__name__ == "step":
                patch.setattr(gpu, "copy", noted)
            work()
        waits.extend(gpu.waits)
        return 1.0

    monkeypatch.setattr(large_exchange, "_seconds_of", seconds_of)
    monkeypatch.setattr(large_exchange, "INTERVAL_STEPS", 6)
    large_exchange.measure(tmp_path, 2, 40, 2, torch.device("cuda", 0))
    assert not waits
    assert streams and gpu.current_stream() not in streams
    assert 0 < gpu.peak_bytes[hardware.PINNED] / (2 * 40 * 40) <= 4 + 4 + 5 * 2 + 2, (
        "the correction, the start, contributions and importance"
    )
