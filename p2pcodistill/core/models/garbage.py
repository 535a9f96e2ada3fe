"""Keeps Python's garbage collector out of work that makes several objects for each tensor of a model."""

from __future__ import annotations

import contextlib
import gc
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Some ten thousand objects that outlive a few young collections start a full one, which searches all that PyTorch has
    imported. Most of them are gone by the end of such work.

    The switch is the whole process's. So only the main thread uses it, and not around the script's training or validation.
    """
    pauses = gc.isenabled() and threading.current_thread() is threading.main_thread()
    if pauses:
        gc.disable()
    try:
        yield
    finally:
        if pauses:
            gc.enable()
