"""How a site goes on or begins a new training, once its run has finished, has failed, or holds earlier training."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.cli.hooks import hooks_of
from p2pcodistill.cli.parsing import command_with
from p2pcodistill.core.telemetry.state.waits import names_in_words
from p2pcodistill.core.words import named, next_run_name
from p2pcodistill.errors import GroupError, UserError

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.state import SiteState
    from p2pcodistill.core.telemetry.records import Record

_REPLACED = ("--run", "--run-folder")


@contextlib.contextmanager
def advising_new_run(
    words: Sequence[str], config: NodeConfig, base_folder: Path, is_refused: Callable[[], bool]
) -> Iterator[None]:
    """If the workers refuse to train in this run, add what to type in place of the command with these `words`."""
    try:
        yield
    except GroupError as error:
        if not is_refused():
            raise
        raise GroupError(f"{error}. {_new_run(words, config, base_folder)}") from None


@contextlib.contextmanager
def naming_saved_weights(folder: Path, read: Callable[[], SiteState]) -> Iterator[None]:
    """If the node ends with an error, add what has become of the script's weights. `read` returns the site's state."""
    try:
        yield
    except UserError as error:
        from p2pcodistill.report.unkept import set_aside_lines  # late: a node starts sooner without it

        if not (state := read()).is_refused and (lines := [*set_aside_lines(folder, state)]):
            if state.is_fixed:
                lines.append("A new training needs a new run.")
            else:
                start = (
                    "resumes from the script's last checkpoint"
                    if state.has_checkpoints
                    else "starts the script again"
                )
                lines.append(f"To continue, fix the cause and run the same command: it {start}.")
            error.args = ("\n".join([str(error), *lines]),)
        raise


def earlier_training_lines(
    state: SiteState, words: Sequence[str], config: NodeConfig, base_folder: Path
) -> list[str]:
    """What the last screen of the command with these `words` says if the result contains earlier training."""
    if (found := state.earlier_training) is None:
        return []
    causes = []
    if config.name in found.changed:
        causes.append(
            "from before the script or its arguments changed at this site"
            if state.has_changed_program
            else "from before this site was stopped with Ctrl-C and restarted at step 0"
        )
    if others := [name for name in found.changed if name != config.name]:  # they do not send the cause
        causes.append(
            f"from before a restart at {names_in_words(others)}, either after Ctrl-C or with another script or "
            "other arguments"
        )
    what = ", and ".join(causes) or "from an earlier attempt, which all of its sites have abandoned"
    return f"Warning: the result contains training {what}. {_clean_start(words, config, base_folder)}".split(
        "\n"
    )


def tell_what_comes_back(record: Record, words: Sequence[str], config: NodeConfig, base_folder: Path) -> None:
    """If this is an `EarlierTrainingAhead`, print it with what to type in place of the command with these `words`."""
    if record.get("event") != "earlier-training-ahead":
        return
    why = (
        "begins at step 0 after Ctrl-C"
        if record["was_interrupted"]
        else "has another script or other arguments"
    )
    who = " and ".join(map(named, record["holders"])) or "the global model"
    with contextlib.suppress(OSError):  # nobody reads the output
        print(
            f"Warning: this site {why}, but its earlier training will come back from {who}, including training on "
            f"examples that you have removed or corrected. {_clean_start(words, config, base_folder)}",
            flush=True,
        )


def after_replacement(words: Sequence[str], config: NodeConfig, base_folder: Path) -> list[str]:
    """How to go on if a finished run has kept its result in place of a new training."""
    stage = ["To continue training from the global model instead, see `p2pcodistill continue --help`."]
    return [*_clean_start(words, config, base_folder).split("\n"), *stage * bool(config.global_model)]


def another_training(config: NodeConfig) -> str:
    """What a new training needs, once the run has finished."""
    return f"A new training needs another {'--run' if config.consortium is None else 'name, which the lead gives'}."


def _clean_start(words: Sequence[str], config: NodeConfig, base_folder: Path) -> str:
    if config.study is not None:
        return "For a clean start, the lead submits the run again."
    who = "all sites begin" if config.peers else "begin"
    advice = f"For a clean start, {who} a new run, without the script's old checkpoints."
    return f"{advice} {_new_run(words, config, base_folder)}"


def _new_run(words: Sequence[str], config: NodeConfig, base_folder: Path) -> str:
    """It ends with a command, on a line of its own."""
    run = next_run_name(config.run)
    for hooks in hooks_of(config):
        if advice := hooks.new_run_advice(run, config, base_folder, words):
            return advice
    end = words.index("--") if "--" in words else len(words)
    kept = [
        word
        for before, word in zip(["", *words], words[:end], strict=False)
        if before not in _REPLACED and word.partition("=")[0] not in _REPLACED
    ]
    folder = ["--run-folder", f"{base_folder / config.run_folder}-{run}"] if config.run_folder else []
    return f"At this site, run:\n  {command_with([*kept, *words[end:]], '--run', run, *folder)}"
