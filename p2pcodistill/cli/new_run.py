"""The command with which a site begins a new training, once its run has finished."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.cli.parsing import command_with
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
        run = next_run_name(config.run)
        if config.consortium is not None:
            raise GroupError(f"{error}. {_with_a_lead(run, config, base_folder, words)}") from None
        end = words.index("--") if "--" in words else len(words)
        kept = [
            word
            for before, word in zip(["", *words], words[:end], strict=False)
            if before not in _REPLACED and word.partition("=")[0] not in _REPLACED
        ]
        folder = ["--run-folder", f"{base_folder / config.run_folder}-{run}"] if config.run_folder else []
        command = command_with([*kept, *words[end:]], "--run", run, *folder)
        raise GroupError(f"{error}. Here, that is:\n  {command}") from None


def _with_a_lead(run: str, config: NodeConfig, base_folder: Path, words: Sequence[str]) -> str:
    """How the same members get a run with this name."""
    from p2pcodistill.consortium.membership import MembershipState

    membership = MembershipState(config, base_folder)
    listed, copy = membership.listed, membership.path
    folder = "This site then needs another run_folder. " if config.run_folder else ""
    if listed.lead_name != config.name:
        command = shlex.join(["p2pcodistill", "accept", copy.name, "--name", config.name])
        return f"{folder}Save the new file of {listed.lead_name} as {copy}, and in that folder, run:\n  {command}"
    file = next((word for word in words if word.endswith(".toml")), str(base_folder / f"{config.name}.toml"))
    key = "" if listed.keys[-1] == membership.identity.public else " --key KEY_FILE"
    return (
        f'{folder}Set run = "{run}" in {copy}. Sign that file as follows, and send it to the sites, which accept it '
        f"again:\n  p2pcodistill invite {shlex.quote(file)}{key}"
    )
