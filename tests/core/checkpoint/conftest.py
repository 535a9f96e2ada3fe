"""The store of a site called berlin."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from core.checkpoint.stored_frames import (
    KEYS,
)

from p2pcodistill.core.checkpoint.store.store import FrameStore


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "store"


@pytest.fixture
def store(folder: Path) -> Iterator[FrameStore]:
    with closing(FrameStore(folder, site="berlin", keys=KEYS)) as store:
        yield store
