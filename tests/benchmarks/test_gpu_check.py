"""The checks for GPUs, on the CPU with tiny models: they run, they pass, and they notice what is wrong."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from benchmarks.gpu_check import __main__ as gpu_check
from benchmarks.gpu_check import values
from benchmarks.gpu_check.student import TINY
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.losses import outputs
from p2pcodistill.core.losses.distillation import distillation_loss
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.federated.global_model.finishing import Finisher
from p2pcodistill.training.trainer import resuming


def read(capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    """The findings that have been printed. None of them is an exception."""
    findings = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert findings and "error" not in {finding["name"] for finding in findings}, findings
    return findings


@pytest.mark.parametrize("name", gpu_check.CHECKS)
def test_every_check_passes(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    has_passed, findings = gpu_check.run(name, TINY), read(capsys)
    assert has_passed, findings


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
        ("reference_loop", resuming, "restore_weights", lambda *_, **__: None),
        ("global_model", Finisher, "_adopt", lambda *_: None),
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
    assert any(finding["passed"] is False for finding in read(capsys))


def test_a_check_ends_at_its_time_limit(capsys: pytest.CaptureFixture[str]) -> None:
    assert not gpu_check.run_apart("device", 0.01)
    assert [finding["value"] for finding in read(capsys)] == ["exceeded"]


@pytest.mark.parametrize(
    ("num_gpus", "expected", "status", "said"),
    [
        (0, [*gpu_check.RANK_CHECKS], 2, "no GPU"),
        (1, [*gpu_check.VALUE_CHECKS, *gpu_check.SPEED_CHECKS], 0, "left out"),
        (2, [*gpu_check.VALUE_CHECKS, *gpu_check.RANK_CHECKS, *gpu_check.SPEED_CHECKS], 0, "27 of 27"),
    ],
)
def test_a_machine_gets_the_checks_that_suit_it_and_values_come_first(
    num_gpus: int,
    expected: list[str],
    status: int,
    said: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names: list[str] = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: num_gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    monkeypatch.setattr(gpu_check, "run_apart", lambda name: not names.append(name))
    assert gpu_check.main([]) == status and names == expected
    assert said in capsys.readouterr().err
    monkeypatch.setattr(gpu_check, "run_apart", lambda name: name != expected[1])
    assert gpu_check.main([]) == 1 and expected[1] in capsys.readouterr().err
