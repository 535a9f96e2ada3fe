"""Fixtures for tests that look at the results of simulations, not at processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, Any
from unittest import mock

import pytest
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

_RENDER = Figure.savefig


@pytest.fixture(scope="module", autouse=True)
def unrendered() -> Iterator[None]:
    """Figures are only rendered for tests that look at them, because each takes a third of a second, half of it to find room
    for every label."""

    def save(_figure: Figure, target: Path | IO[Any], **options: object) -> None:
        if isinstance(target, Path):
            target.write_bytes(b"")
        else:
            target.write(b"" if options["format"] == "png" else "<svg></svg>")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "savefig", save)
        patch.setattr(ConstrainedLayoutEngine, "execute", lambda *_: None)
        yield


@pytest.fixture(scope="session")
def rendering() -> Callable[[], AbstractContextManager[object]]:
    """Makes a context in which figures are rendered."""
    return lambda: mock.patch.object(Figure, "savefig", _RENDER)


@pytest.fixture
def rendered(rendering: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
    """Figures are rendered throughout this test."""
    with rendering():
        yield
