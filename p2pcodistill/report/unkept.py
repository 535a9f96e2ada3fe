"""What the last screen says of training that is not in the result: where its weights are, and how to go on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.words import counted, printable, whole
from p2pcodistill.report.model_files import file_lines


def set_aside_lines(folder: Path, state: SiteState) -> Iterator[str]:
    """Of the weights that the last command has trained in the run `folder`, and that are no result."""
    if (aside := state.set_aside) is None:
        return
    if aside.cause == "replaced":
        if aside.step < state.step:  # the training has gone on from that result
            return
        yield "This run had finished before, so its earlier result stays, and lacks the training of this launch."
    elif aside.cause == "error" and state.state != "stopped":
        unfinished = "" if state.is_fixed else ", so the run has not finished"
        yield f"{printable(aside.error)} has ended the training after step {aside.step}{unfinished}."
    if aside.failure:
        yield f"The weights of step {aside.step} could not be saved: {whole(aside.failure)}."
    else:
        file = folder / Path(aside.path).name
        yield from file_lines(f"The weights of step {aside.step} are in", file, file)


def missing_steps_lines(state: SiteState) -> Iterator[str]:
    """Of a finished script whose loop has ended before its declared length."""
    ended = state.loop_ended
    if ended is None or not ended.step or not 0 < (share := ended.done_share or 0) < 1:
        return
    num_missing = max(1, round(ended.step / share) - ended.step)
    missing = f"{counted(num_missing, 'step')} {'is' if num_missing == 1 else 'are'} missing"
    length = f"{ended.step + num_missing} steps"
    if ended.has_budget:
        length, missing = "number of tokens", f"about {missing}"
    yield (
        f"The loop ended after step {ended.step}, before the declared {length}: {missing}. If the script did not stop "
        "early on purpose, look for an error in group.log."
    )
