"""Reads the binary version of CIFAR-100. Each record has a coarse label, a fine label, and three planes of 32 x 32 bytes."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.unpacking import opened
from p2pcodistill.training.tasks.images.idx import Bytes

CIFAR_FILES = ("train.bin", "test.bin")
"""They have no header, so only their names tell them from other files."""
_RECORD_BYTES = 2 + 3 * 32 * 32
_MAX_IMAGES = 50_000
_NUM_CLASSES = (20, 100)


def read_cifar(path: Path) -> tuple[Bytes, Bytes]:
    """Read (images_NHWC, labels_N), with the fine labels. Raises DataError."""
    with opened(path) as file:
        content = file.read(_MAX_IMAGES * _RECORD_BYTES + 1)
    if content and len(content) % _RECORD_BYTES == 0:
        records = np.frombuffer(content, np.uint8).reshape(-1, _RECORD_BYTES)
        if (records[:, :2] < _NUM_CLASSES).all():
            return records[:, 2:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1), records[:, 1]
    raise DataError(f"{path} is damaged, or no file of CIFAR-100: take it from cifar-100-binary.tar.gz")
