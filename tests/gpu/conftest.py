"""Tests in this folder run on a pretended GPU: see `pretended.py`."""

from collections.abc import Iterator

import pytest
import torch._dynamo  # noqa: F401  # it lists PyTorch's functions when it is imported, and must find the real ones
from gpu.hardware import Machine
from gpu.pretended import pretended_cuda


@pytest.fixture
def gpu() -> Iterator[Machine]:
    """A machine with two pretended GPUs, for the whole test."""
    with pretended_cuda() as machine:
        yield machine
