"""The command with which a site begins a new training, once its run has finished."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.core.words import next_run_name
from p2pcodistill.errors import GroupError

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig

_REPLACED = ("--run", "--run-folder")


@contextlib.contextmanager
def advising_new_run(
    words: Sequence[str], config: NodeConfig, base_folder: Path, is_refused: Callable[[], bool]
) -> Iterator[None]:
    """If the workers refuse a second training, add what to type in place of the command with these `words`."""
    try:
        yield
    except GroupError as error:
        if not is_refused():
            raise
        if config.consortium is not None:
            advice = "This run has a lead, who begins the new one with `p2pcodistill new`."
            raise GroupError(f"{error}. {advice}") from None
        run = next_run_name(config.run)
        kept = [
            word
            for before, word in zip(["", *words], words, strict=False)
            if before not in _REPLACED and word.partition("=")[0] not in _REPLACED
        ]
        folder = ["--run-folder", f"{base_folder / config.run_folder}-{run}"] if config.run_folder else []
        command = shlex.join(["p2pcodistill", *kept, "--run", run, *folder])
        raise GroupError(f"{error}. Here, that is:\n  {command}") from None
