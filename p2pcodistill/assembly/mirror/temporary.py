"""A temporary folder for each site, as it has one on a machine of its own."""

from __future__ import annotations

import contextlib
import getpass
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.core.group.link import SOCKETS_VARIABLE


@contextlib.contextmanager
def own_temporary_folder(parent: str | None = None) -> Iterator[dict[str, str]]:
    """The variables with which a site uses a new folder in `parent`, which lasts as long as this context.

    The cache of `torch.compile` stays common, since its entries are named by their content. A node's socket stays in
    the usual folder, since the length of its path is limited."""
    folder = tempfile.mkdtemp(prefix="", dir=parent)  # short, as the paths of sockets have to be
    try:
        variables = {"TMPDIR": folder, SOCKETS_VARIABLE: tempfile.gettempdir()}
        with contextlib.suppress(OSError):  # the account has no name
            cache = Path(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
            cache.mkdir(exist_ok=True)
            Path(folder, cache.name).symlink_to(cache)  # for precompiled headers, which ignore the variable
            variables["TORCHINDUCTOR_CACHE_DIR"] = os.environ.get("TORCHINDUCTOR_CACHE_DIR", str(cache))
        yield variables
    finally:
        shutil.rmtree(folder, ignore_errors=True)
