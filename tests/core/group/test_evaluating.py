"""A site that only evaluates publishes the mean of its teachers' predictions, and nothing else."""

from __future__ import annotations

import io
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.patience import GENEROUS_S
from torch import Tensor, nn

import p2pcodistill
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE
from p2pcodistill.core.group.link_messages import (
    FrameOffered,
    StopRequested,
    TeachersFinished,
    TrustChanged,
    VersionKnown,
)
from p2pcodistill.core.telemetry.training_events import EvaluatingStarted, TeacherRefused

EXAMPLES = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))


def offer_of(teacher: str, model: nn.Module, folder: Path) -> CheckpointOffer:
    frame = io.BytesIO()
    FrameEncoder(FramesConfig()).encode(take_snapshot(model, 5), frame)
    (folder / teacher).write_bytes(frame.getvalue())
    return CheckpointOffer(teacher, 0, 5, str(folder), (ChainFile(0, 5, teacher),))


def forward(model: nn.Linear, inputs: Tensor, state: Any) -> tuple[Tensor, Any]:
    logits = model(inputs)
    return logits.where(model.bias.abs().max() < 100, torch.nan), state  # as a ruined model may


def test_the_mean_of_the_newest_checkpoints_is_published(
    spec: GroupSpec, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    models = {name: nn.Linear(3, 2) for name in ("lima", "tokyo", "ruined")}
    nn.init.constant_(models["ruined"].bias, 1000.0)
    spec_path = tmp_path / "group.json"
    teachers, exact = (dict.fromkeys(models, 1 / 3),), FramesConfig(delta="lossless")
    spec = spec.model_copy(update={"teachers": teachers, "frames": exact})
    spec_path.write_text(spec.model_dump_json())
    monkeypatch.setenv(GROUP_SPEC_VARIABLE, str(spec_path))
    offers = [offer_of(name, model, tmp_path) for name, model in models.items()]
    stub_node.offers = (offers[0],)
    site = threading.Thread(
        target=p2pcodistill.evaluate_teachers,
        args=(nn.Linear(3, 2), p2pcodistill.Shared(EXAMPLES)),
        kwargs={"forward": forward, "quiet_s": 60.0},
    )
    site.start()
    stub_node.wait_for(lambda: len(stub_node.frames) == 1)
    news = [FrameOffered(offers[1]), FrameOffered(offers[2]), TrustChanged("lima", False)]
    for num_frames, message in enumerate(news, 2):
        stub_node.send(message)
        stub_node.wait_for(lambda number=num_frames: len(stub_node.frames) == number)
    stub_node.send(StopRequested())
    site.join()
    reference = None
    sound = [["lima"], ["lima", "tokyo"], ["lima", "tokyo"], ["tokyo"]]
    # The encoder may add a keyframe of the same step, for students that come late.
    frames = [frame for frame in stub_node.frames if not frame.path.endswith(".keyframe")]
    for frame, taught in zip(frames, sound, strict=True):
        reference = decode_frame(Path(frame.path).read_bytes(), reference, max_bytes=1 << 20)
        [(name, predictions)] = reference.tensors.items()
        assert name.startswith("shared_predictions_2_")
        expected = torch.stack([models[name](EXAMPLES).softmax(1) for name in taught]).mean(0)
        torch.testing.assert_close(predictions.float().softmax(1), expected, atol=2e-3, rtol=0)


def test_it_ends_once_the_last_checkpoints_of_finished_teachers_are_published_or_refused(
    spec: GroupSpec, stub_node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec_path = tmp_path / "group.json"
    teachers = (dict.fromkeys(("lima", "tokyo", "other", "mute"), 1 / 4),)
    spec = spec.model_copy(update={"teachers": teachers, "codistillation": CodistillationConfig()})
    spec_path.write_text(spec.model_dump_json())
    monkeypatch.setenv(GROUP_SPEC_VARIABLE, str(spec_path))
    stub_node.offers = (offer_of("other", nn.Linear(3, 5), tmp_path),)
    stub_node.known = (VersionKnown("tokyo", 0, 5),)
    arguments = (nn.Linear(3, 2), p2pcodistill.Shared(EXAMPLES))
    site = threading.Thread(target=p2pcodistill.evaluate_teachers, args=arguments, daemon=True)
    site.start()
    stub_node.wait_for_event(TeacherRefused)
    assert stub_node.events[0] == EvaluatingStarted()
    stub_node.send(FrameOffered(offer_of("lima", nn.Linear(3, 2), tmp_path)))
    stub_node.send(TeachersFinished(tuple(teachers[0])))
    stub_node.wait_for(lambda: len(stub_node.frames) == 1)
    stub_node.send(FrameOffered(offer_of("tokyo", nn.Linear(3, 2), tmp_path)))
    site.join(GENEROUS_S)
    assert not site.is_alive()
    # The stub answers a frame before it records it, so the site may have ended first.
    stub_node.wait_for(lambda: len({frame.step for frame in stub_node.frames}) == 2)


def test_without_a_node_there_is_nobody_to_evaluate(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv(GROUP_SPEC_VARIABLE, raising=False)
    p2pcodistill.evaluate_teachers(nn.Linear(3, 2), p2pcodistill.Shared(EXAMPLES))
    assert "there is nobody to evaluate" in caplog.text
