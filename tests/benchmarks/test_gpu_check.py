"""The checks for GPUs, on the CPU with tiny models: they run, they pass, and they notice what is wrong."""

from __future__ import annotations

import functools
import json
import math
import pkgutil
import re
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from helpers.patience import GENEROUS_S
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from benchmarks import summary
from benchmarks.cost import gpu_sites
from benchmarks.cost.gpu_sites import Cost
from benchmarks.gpu_check import __main__ as gpu_check
from benchmarks.gpu_check import values
from benchmarks.gpu_check.habits.catalogue import HABITS, Habit
from benchmarks.gpu_check.habits.trial import Outcome, judge
from benchmarks.gpu_check.real_nodes import readme_flags
from benchmarks.gpu_check.side_by_side import side_by_side
from benchmarks.gpu_check.student import TINY
from benchmarks.origin import ROOT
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


@pytest.mark.soak  # in CI, `make test-gpu-bundle` runs all of them
@pytest.mark.parametrize("name", gpu_check.VALUE_CHECKS)
def test_every_check_passes(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    has_passed, findings = gpu_check.run(name, TINY), read(capsys)
    assert has_passed, findings


def damaged(*arguments: Any, **options: Any) -> Reference:
    reference = decode_frame(*arguments, **options)
    next(iter(reference.tensors.values())).view(-1)[-1] += 1
    return reference


def not_copied(state: Snapshot, **_: Any) -> Snapshot:
    return state


def partly_frozen(model: Any, mesh: DeviceMesh) -> nn.Module:
    model.blocks.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    ("name", "owner", "attribute", "broken"),
    [
        ("frames", values, "decode_frame", damaged),
        ("frames", values, "checksum_tensor", lambda tensor: tensor.data_ptr() % 8),
        ("snapshots", values, "copy_state", not_copied),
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


COST = Cost(1.04, 70.0, 0.5, 20.0, 1.5, 2.0, 3, 0, 124, 32, "NVIDIA H200", "compiled bfloat16", [1.04])


class Machine:
    """Stands in for the GPUs and for the checks, and notes which of these are run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.num_gpus, self.free_bytes, self.failing = 1, 140e9, ""
        self.names: list[str] = []
        monkeypatch.setattr(torch.cuda, "is_available", lambda: self.num_gpus > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: self.num_gpus)
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (self.free_bytes, self.free_bytes))
        monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=128e9, available=128e9))
        monkeypatch.setattr(gpu_check, "run_apart", lambda name, *_, **__: self._run(name))
        monkeypatch.setattr(gpu_check, "print_findings", lambda name, _: self._run(name))
        monkeypatch.setattr(gpu_check, "_LIBRARIES", {"timm-ema": ("no_such_library",)})
        monkeypatch.setattr(
            gpu_sites,
            "measure",
            lambda cases: ((case, COST if self._run(case) else RuntimeError("it hung")) for case in cases),
        )

    def _run(self, name: str) -> bool:
        self.names.append(name)
        return name != self.failing


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(monkeypatch)


@pytest.mark.parametrize(
    ("num_gpus", "free_bytes", "left_out", "said"),
    [
        (2, 140e9, [], "it needs no_such_library: timm-ema"),
        (1, 140e9, [*gpu_check.RANK_CHECKS], "it needs two GPUs: teachers_on_ranks"),
        (2, 7.6e9, ["1B-waiting", "1B-teaching"], "GB of free memory on the GPU: 1B-waiting, 1B-teaching"),
    ],
)
def test_a_machine_gets_the_checks_that_suit_it_and_costs_come_last(
    machine: Machine,
    num_gpus: int,
    free_bytes: float,
    left_out: list[str],
    said: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    machine.num_gpus, machine.free_bytes = num_gpus, free_bytes
    expected = [
        name for group in gpu_check.GROUPS.values() for name in group if name not in ("timm-ema", *left_out)
    ]
    assert gpu_check.main([]) == 0 and sorted(machine.names) == sorted(expected)
    cases = [name for name in expected if name in gpu_sites.CASES]
    assert machine.names[-len(cases) :] == cases
    told = capsys.readouterr().err
    assert said in told and f"{len(expected)} of {len(expected)} checks" in told


def test_without_a_gpu_only_the_ranks_are_checked(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.num_gpus = 0
    assert gpu_check.main([]) == 2 and machine.names == [*gpu_check.RANK_CHECKS]
    assert "no GPU" in capsys.readouterr().err


@pytest.mark.parametrize("failing", ["frames", "lstm", "readme", "124M-teaching"])
def test_the_end_names_what_has_failed_and_what_joining_costs(
    machine: Machine, failing: str, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.failing = failing
    assert gpu_check.main([failing, "124M-waiting"]) == 1
    passed, heading, waiting = capsys.readouterr().err.splitlines()[-3:]
    assert "1 of 2" in passed and failing in passed
    assert "NVIDIA H200" in heading and "124 million" in heading
    assert re.search(r"teachers wait.*1\.04 .*0\.5 GB.*GPU.*1\.5 GB.*host", waiting)


def test_each_cost_is_stored_with_its_gpu(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(summary, "FOLDER", tmp_path)
    monkeypatch.setattr(summary, "WATCH_S", 0.01)
    machine.failing = "124M-teaching"
    assert gpu_check.main(["124M-waiting"]) == 0 and not summary.stored("gpu_sites")
    assert gpu_check.main(["--store", "124M-waiting", "124M-teaching", "1B-waiting"]) == 1
    figures = {name: line for run in summary.stored("gpu_sites") for name, line in run.figures.items()}
    assert [*figures] == ["gpu_sites 124M-waiting", "gpu_sites 1B-waiting"]
    assert [(line["value"], line["gpu"]) for line in figures.values()] == [(1.04, "NVIDIA H200")] * 2


def test_jobs_share_the_places_and_one_that_needs_all_runs_alone() -> None:
    running: set[str] = set()
    both_run = threading.Barrier(2, timeout=GENEROUS_S)

    def job(name: str) -> set[str]:
        running.add(name)
        if name in "ab":
            both_run.wait()
        seen = {*running}
        if name in "ab":
            both_run.wait()
        running.remove(name)
        return seen

    places = {"a": 3, "b": 1, "c": 9, "d": 1}
    jobs = {name: (count, functools.partial(job, name)) for name, count in places.items()}
    *shared, last = side_by_side(jobs, 4)
    beside = dict(shared)
    assert beside["a"] == beside["b"] == {"a", "b"} and beside["d"] != {"a", "b", "d"}
    assert last == ("c", {"c"})


SOUND = Outcome(2.3, 0.2, 0.2, "bits", num_means=3, num_arrivals=5)


@pytest.mark.parametrize(
    ("way", "changes", "failing"),
    [
        ("average", {}, None),
        ("average", {"num_means": 0}, "means"),
        ("average", {"loss": 0.3, "saved_loss": 0.3}, "test loss"),
        ("average", {"first_loss": 0.2}, "test loss"),
        ("average", {"loss": math.nan}, "losses of the saved"),
        ("average", {"printed": "skipping cudagraphs due to mutated inputs"}, "PyTorch's warnings"),
        ("global", {}, None),
        ("global", {"digest": "others"}, "the saved weights"),
        ("global", {"num_arrivals": 0}, "checkpoints"),
        ("taught", {}, "steps taught"),
        ("untaught", {}, None),
        ("untaught", {"digest": "others"}, "the saved weights"),
        ("untaught", {"num_taught_steps": 1}, "steps taught"),
        ("cramped", {}, "steps taught"),
        ("cramped", {"warnings": ("a teacher does not fit into the GPU's memory",)}, None),
    ],
)
def test_a_habit_fails_for_what_is_wrong(way: Any, changes: dict[str, Any], failing: str | None) -> None:
    findings = judge(Habit("", way), replace(SOUND, **changes), SOUND, SOUND)
    failed = [finding.name for finding in findings if finding.passed is False]
    assert [name.startswith(failing or "?") for name in failed] == [True] * bool(failing), failed


def test_each_habit_has_its_script() -> None:
    scripts = [
        pkgutil.resolve_name(f"benchmarks.gpu_check.habits.{habit.script}") for habit in HABITS.values()
    ]
    assert len({*scripts}) == len(HABITS) and all(callable(script.run) for script in scripts)


def test_the_check_types_the_command_of_the_readme() -> None:
    command = re.search(r"(?s)```sh\n(p2pcodistill node .*?)```", (ROOT / "README.md").read_text())[1]
    flags = re.sub(r"--(name|listen) \S+|--peers|'\S+'|\\", "", command).split()[2:]
    assert flags == [flag.removeprefix(f"{ROOT}/") for flag in readme_flags(8)]
