"""The checks for GPUs, on the CPU with tiny models: they run, they pass, and they notice what is wrong."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from benchmarks.gpu_check import __main__ as gpu_check
from benchmarks.gpu_check import speed, values
from benchmarks.gpu_check.student import TINY
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.teachers import outputs
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.losses import distillation_loss
from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.training.trainer import loop


def read(capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    """The findings that have been printed. None of them is an exception."""
    findings = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert findings and "error" not in {finding["name"] for finding in findings}, findings
    return findings


@pytest.mark.parametrize("name", gpu_check.CHECKS)
def test_every_check_runs_and_only_misses_bounds_on_speed(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    has_passed, findings = gpu_check.run(name, TINY), read(capsys)
    is_on_speed = gpu_check.CHECKS[name][0].__module__ == speed.__name__
    assert has_passed or is_on_speed, findings


def damaged(*arguments: Any, **options: Any) -> Reference:
    reference = decode_frame(*arguments, **options)
    next(iter(reference.tensors.values())).view(-1)[-1] += 1
    return reference


def not_copied(model: nn.Module, step: int, *, on_device: bool) -> Snapshot:
    return Snapshot(step, dict(model.state_dict()), {})


def partly_frozen(model: Any, mesh: DeviceMesh) -> nn.Module:
    model.blocks.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("name", "owner", "attribute", "broken"),
    [
        ("frames", values, "decode_frame", damaged),
        ("frames", values, "scan_tensor", lambda tensor: tensor.data_ptr() % 8),
        ("snapshots", values, "take_snapshot", not_copied),
        ("teachers", TeacherBank, "load", lambda *_: None),
        (
            "losses",
            outputs,
            "distillation_loss",
            lambda *args, **kw: 1.001 * distillation_loss(*args, **kw),
        ),
        ("reference_loop", loop, "restore_weights", lambda *_, **__: None),
        ("global_model", GlobalModel, "_adopt", lambda *_: None),
        ("process_groups", values, "fully_shard", partly_frozen),
    ],
)
def test_what_is_wrong_does_not_pass(
    name: str,
    owner: Any,
    attribute: str,
    broken: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(owner, attribute, broken)
    assert not gpu_check.run(name, TINY)
    assert not all(finding["passed"] for finding in read(capsys))


@pytest.mark.parametrize(("limit_s", "rest_s"), [(0.01, 60.0), (60.0, 0.01), (60.0, -60.0)])
def test_a_check_ends_at_its_time_limit_and_at_that_for_all(
    limit_s: float, rest_s: float, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(gpu_check.CHECKS, "device", (values.device, limit_s))
    assert not gpu_check.run_apart("device", time.monotonic() + rest_s)
    assert [finding["value"] for finding in read(capsys)] == ["exceeded"]


def test_without_a_gpu_only_the_ranks_are_checked(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not torch.cuda.is_available()
    names: list[str] = []
    monkeypatch.setattr(gpu_check, "run_apart", lambda name, _: not names.append(name))
    assert gpu_check.main([]) == 2 and names == [*gpu_check.RANK_CHECKS]
    assert "no GPU" in capsys.readouterr().err


@pytest.mark.soak
@pytest.mark.parametrize("name", gpu_check.RANK_CHECKS)
def test_a_check_of_two_ranks_passes_under_torchrun(name: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert gpu_check.main([name]) == 0
    assert any(finding["passed"] for finding in read(capfd))
