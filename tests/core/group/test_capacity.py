"""What `join` refuses because it would only fail later in the run."""

from __future__ import annotations

import io
import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from helpers.wording import Naming
from torch import nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import capacity_of, join
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group import capacity, host_memory
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging import owners
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model import joining
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.vectors import WeightDeltas

Launch = Callable[..., Path]


@pytest.fixture
def paired(spec: GroupSpec, launch: Launch) -> Launch:
    pair = {"teachers": ({"tokyo": 1.0},), "num_students": 1}
    return lambda **changes: launch(spec.model_copy(update=pair | changes))


@pytest.mark.parametrize(
    "changes", [{}, {"frames": FramesConfig(keyframe="fp32")}, {"global_model": GlobalModelConfig()}]
)
def test_the_bound_on_frames_holds_and_is_close(spec: GroupSpec, changes: dict[str, Any]) -> None:
    torch.manual_seed(0)
    spec, state = spec.model_copy(update=changes), ModelPart.of(nn.Linear(512, 512)).read()
    snapshot = state
    if spec.global_model is not None:
        layout = FlatLayout(state)
        amounts = torch.randn(layout.num_weights) * torch.rand(layout.num_weights)
        importance = (2 * torch.randn(layout.num_weights)).round().to(torch.int8)
        contribution = Contribution(ContributionMetadata(), WeightDeltas(amounts.half()), importance, {})
        snapshot = layout.to_snapshot(
            contribution, step=1, start=torch.zeros(1), is_exact=True, tolerances={}
        )
    frame = FrameEncoder(spec.frames).encode(snapshot, io.BytesIO())
    assert 0.8 < frame.num_bytes / capacity_of(state, spec).largest_frame_bytes() <= 1


def test_frames_that_can_outgrow_the_cap_are_refused_with_a_cap_that_works(paired: Launch) -> None:
    paired(max_frame_bytes=10_000)
    with pytest.raises(ConfigError, match="max_frame_bytes") as refusal:
        join(nn.Linear(100, 100))
    (advised,) = re.findall(r"max_frame_bytes = (\d+)", str(refusal.value))
    paired(max_frame_bytes=int(advised))
    join(nn.Linear(100, 100)).close()
    paired(max_frame_bytes=10_000, teachers=({},), num_students=0)
    join(nn.Linear(100, 100)).close()


@pytest.mark.parametrize(
    "changes", [{}, {"frames": FramesConfig(keyframe="fp32")}, {"global_model": GlobalModelConfig()}]
)
def test_no_frame_of_a_large_model_outgrows_the_usual_cap(spec: GroupSpec, changes: dict[str, Any]) -> None:
    spec = spec.model_copy(update=changes | {"num_students": 1})
    weights = {str(index): torch.empty(4096, 14336, device="meta") for index in range(2000)}
    state = Snapshot(0, dict([*weights.items()][:140]), {})
    assert capacity_of(state, spec).largest_frame_bytes() < 256e6
    capacity_of(state, spec).require_frames_fit()
    with pytest.raises(ConfigError, match="2000 fragments"):
        capacity_of(Snapshot(0, weights, {}), spec).require_frames_fit()


@pytest.mark.parametrize(("keyframe", "num_bytes"), [("fp16", 160e6), ("fp32", 256e6)])
def test_a_teacher_of_eighty_million_weights_stays_within_the_bound(
    spec: GroupSpec, keyframe: str, num_bytes: float
) -> None:
    state = Snapshot(0, {str(index): torch.empty(1000, 1000, device="meta") for index in range(80)}, {})
    spec = spec.model_copy(update={"frames": FramesConfig(keyframe=keyframe)})
    assert capacity_of(state, spec).largest_frame_bytes() == pytest.approx(num_bytes, rel=0.011)


def test_teachers_that_would_fill_the_store_are_refused_with_a_cap_that_works(spec: GroupSpec) -> None:
    small = ModelPart.of(nn.Linear(2, 2)).read()
    large = Snapshot(0, {str(index): torch.empty(4096, 14336, device="meta") for index in range(140)}, {})
    spec = spec.model_copy(update={"teachers": ({"lima": 1.0, "tokyo": 1.0},), "num_students": 1})
    capacity_of(large, spec).require_store_room({})
    capacity_of(small, spec).require_store_room({"lima": large})
    with pytest.raises(ConfigError, match="store"):
        capacity_of(large, spec.model_copy(update={"num_students": 0})).require_store_room({})
    with pytest.raises(ConfigError, match="store") as refusal:
        capacity_of(small, spec).require_store_room({"lima": large, "tokyo": large})
    (advised,) = re.findall(r"max_frame_bytes = (\d+)", str(refusal.value))
    raised = spec.model_copy(update={"max_frame_bytes": int(advised)})
    capacity_of(small, raised).require_store_room({"lima": large, "tokyo": large})


def test_a_global_model_that_the_host_cannot_hold_is_refused(
    paired: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_memory, "_cgroup_limits", lambda: [200_000])
    paired()
    join(nn.Linear(100, 100)).close()
    paired(global_model=GlobalModelConfig())
    with pytest.raises(ConfigError, match="host memory"):
        join(nn.Linear(100, 100), weight=1)


@pytest.mark.parametrize(("spare_share", "is_warned"), [(0.99, True), (1.01, False)])
def test_what_may_not_fit_is_only_warned_of(
    spec: GroupSpec, paired: Launch, monkeypatch: pytest.MonkeyPatch, spare_share: float, is_warned: bool
) -> None:
    changes = {"codistillation": CodistillationConfig(averaging_share="auto"), "teachers": ({"tokyo": 1.0},)}
    part, told = ModelPart.of(model := nn.Linear(1000, 1000)), list[str]()
    planned = capacity_of(part.read(), spec.model_copy(update=changes))
    num_bytes = planned.peak_host_bytes(part, Ranks(), validates=False) + model.weight.nbytes
    monkeypatch.setattr(host_memory, "_cgroup_limits", lambda: [17_000_000])
    monkeypatch.setattr(host_memory, "spare_bytes", lambda: spare_share * num_bytes)
    monkeypatch.setattr(capacity, "warn", lambda why, topic: told.append(why))
    paired(**changes)
    join(model).close()
    assert told == [Naming("host memory", "--mem")] * is_warned


@pytest.mark.parametrize(("dtype", "least"), [(torch.float32, 18), (torch.bfloat16, 12)])
def test_eight_replicas_of_a_billion_weights_need_their_snapshots_once(
    spec: GroupSpec, monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype, least: int
) -> None:
    """That is two snapshots and a backup, the references of the site and its teacher, and the checkpoint that is held."""
    layers = (nn.Linear(5000, 5000, bias=False, device="meta", dtype=dtype) for _ in range(40))
    model, ranks = nn.Sequential(*layers), Ranks()
    state = Snapshot(0, dict(model.state_dict()), {})
    part = SimpleNamespace(module=model, read=lambda: state, cuts=dict, is_sharded=False)
    changes = {"codistillation": CodistillationConfig(averaging_share="auto"), "teachers": ({"tokyo": 1.0},)}
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(ranks, "world_size", 8)
    monkeypatch.setattr(owners, "_can_broadcast", lambda *_: True)
    num_bytes = capacity_of(part.read(), spec.model_copy(update=changes)).peak_host_bytes(part, ranks)
    assert least < num_bytes / 1e9 < 4 / 3 * least


def test_the_momentum_counts(paired: Launch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_memory, "_cgroup_limits", lambda: [280_000])
    paired(global_model=GlobalModelConfig(outer_optimizer="nesterov"))
    with pytest.raises(ConfigError, match="host memory"):
        join(nn.Linear(100, 100), weight=1)
    paired(global_model=GlobalModelConfig())
    join(nn.Linear(100, 100), weight=1).close()


def test_teachers_that_the_device_cannot_hold_are_refused(
    paired: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 30_000)
    paired()
    join(nn.Linear(100, 100)).close()  # it may fit halved
    paired(codistillation=CodistillationConfig(written_text_weight=1.0))
    with pytest.raises(ConfigError, match="teacher_precision"):
        join(nn.Linear(100, 100))
    paired(codistillation=CodistillationConfig(teacher_precision="bfloat16"))
    join(nn.Linear(100, 100)).close()


@pytest.mark.parametrize(
    ("width", "is_asked_for", "share"), [(3, False, 0.3), (30, False, 0.0), (30, True, 0.3)]
)
def test_a_large_model_only_makes_an_own_model_if_asked(
    paired: Launch, monkeypatch: pytest.MonkeyPatch, width: int, is_asked_for: bool, share: float
) -> None:
    monkeypatch.setattr(joining, "MAX_OWN_MODEL_WEIGHTS", 100)
    paired(global_model=GlobalModelConfig(), asks_for_own_model=is_asked_for)
    codistiller = join(nn.Linear(width, 4), weight=1)
    codistiller.close()
    assert codistiller.own_model_share == share
