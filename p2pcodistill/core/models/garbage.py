"""Makes Python's garbage collector run full collections less often, since they take time and free almost nothing. It
raises their threshold, skips the one at exit, and pauses the collector around code that creates many objects."""

from __future__ import annotations

import atexit
import contextlib
import gc
import sys
import threading
from collections.abc import Iterator

_FULL_COLLECTION_THRESHOLD = 200
"""Python's is 10, with which it searches all objects eight times while the libraries of a pretrained model are imported.
That takes a second, and frees next to nothing. Young objects are collected as often as ever."""


def collect_rarely() -> None:
    """Search old objects less often, and not at exit, where that takes another second once PyTorch has been imported.

    Only for processes that are the package's own: a user's script may rely on that last search to close its files.
    """
    gc.set_threshold(*gc.get_threshold()[:2], _FULL_COLLECTION_THRESHOLD)
    atexit.register(_freeze)


def _freeze() -> None:
    if "triton" not in sys.modules:  # it would report its frozen objects as leaks
        gc.freeze()


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """For work that makes several objects for each tensor of a model. Some ten thousand objects that outlive a few young
    collections start a full one, which searches all that PyTorch has imported. Most of them are gone by the end of such
    work.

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
