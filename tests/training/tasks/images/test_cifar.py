"""The binary version of CIFAR-100 is read with its colours and fine labels, or refused in one line."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.tasks.images import cifar
from p2pcodistill.training.tasks.images.data import load_site_images

PIXELS = bytes(index % 251 for index in range(3072))
RECORD = bytes([19, 99]) + PIXELS


def test_planes_rows_and_fine_labels_arrive_as_they_were_stored(tmp_path: Path) -> None:
    train, test = tmp_path / "train.bin", tmp_path / "test.bin"
    train.write_bytes(bytes([4, 10]) + bytes(3072) + bytes([1, 2]) + bytes(3072))
    test.write_bytes(RECORD)
    images = load_site_images(ImagesConfig(name="images", data=(train,), held_out=(test,)))
    assert sorted(images.train.labels_N.tolist()) == [2, 10]
    assert (images.held_out.labels_N.tolist(), len(images.class_names)) == ([99], 100)
    assert torch.equal(
        images.held_out.images.read(torch.tensor([0])), torch.tensor([*PIXELS]).view(1, 3, 32, 32)
    )


@pytest.mark.parametrize(
    "content",
    [b"", RECORD + RECORD[:9], RECORD[1:], bytes([20, 0]) + PIXELS, bytes([0, 100]) + PIXELS, 3 * RECORD],
    ids=["empty", "cut", "CIFAR-10", "coarse label", "fine label", "too long"],
)
def test_other_content_is_refused(content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cifar, "_MAX_IMAGES", 2)
    (tmp_path / "train.bin").write_bytes(content)
    with pytest.raises(DataError, match=r"train\.bin .*cifar-100-binary"):
        cifar.read_cifar(tmp_path / "train.bin")
