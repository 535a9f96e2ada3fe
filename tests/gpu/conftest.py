"""Tests in this folder run on a pretended GPU: see `pretended.py`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch._dynamo  # noqa: F401  # it lists PyTorch's functions when it is imported, and must find the real ones
from gpu.hardware import Machine
from gpu.pretended import pretended_cuda
from gpu.sites import Sites

from p2pcodistill.core.distributed.gpu_memory import SidePool


@pytest.fixture
def gpu() -> Iterator[Machine]:
    """A machine with two pretended GPUs, for the whole test."""
    with pretended_cuda() as machine:
        yield machine


@pytest.fixture
def nothing_borrowed(monkeypatch: pytest.MonkeyPatch) -> None:
    """An exchange takes free memory of the device for a moment, which would hide what a site needs."""
    monkeypatch.setattr(SidePool, "claim", lambda *_: False)


@pytest.fixture
def sites(
    gpu: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Sites]:
    """Two sites on it. The threads of their exchange survive any error, but it fails the test."""
    made = Sites(gpu, tmp_path, monkeypatch)
    yield made
    made.close()
    assert not [record.exc_info for record in caplog.get_records("call") if record.exc_info]
    for wire in made.wires.values():
        assert "TeacherRefused" not in wire.names_of_events(), wire.events
        # On a busy machine, a newer snapshot may replace one that still waits. That is no error.
        skipped = [event for event in wire.events if type(event).__name__ == "SnapshotSkipped"]
        assert all(event.reason == "busy" for event in skipped), skipped
