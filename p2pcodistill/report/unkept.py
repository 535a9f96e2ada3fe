"""What the last screen says of training that is not in the result: where its weights are, and how to go on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.words import counted, printable, whole
from p2pcodistill.report.model_files import file_lines, short_path


def set_aside_lines(folder: Path, state: SiteState) -> Iterator[str]:
    """Describes the weights that the last command has trained in the run `folder`, and that are not its result. The line
    that loads them is left out if resuming the run gives newer ones."""
    if (aside := state.set_aside) is None:
        return
    file, is_behind = folder / Path(aside.path).name, aside.step < state.step
    if aside.cause == "replaced":
        if is_behind:  # the training has gone on from that result
            return
        yield "This run was already finished, so its result is unchanged and does not include this launch's training."
    elif aside.cause == "uncontributed":
        yield "The weights had changed since this site's last contribution, and finish() replaced them by the global model."
    elif is_behind and state.is_set_aside_earlier:
        if not aside.failure:
            yield (
                f"Training has continued since an earlier launch saved the weights of step {aside.step}, so "
                f"{short_path(file)} is outdated."
            )
        return
    elif aside.cause == "error" and state.state != "stopped":
        unfinished = "" if state.is_fixed else ", so the run has not finished"
        yield f"{printable(aside.error)} has ended the training after step {aside.step}{unfinished}."
    if aside.failure:
        yield f"The weights of step {aside.step} could not be saved: {whole(aside.failure)}."
    elif aside.cause in ("error", "stop") and lacks_global_model(state):
        yield from local_weights_lines(state, aside.step, file, file)
    else:
        yield from file_lines(f"The weights of step {aside.step} are in", file, file)


def lacks_global_model(state: SiteState) -> bool:
    """Whether the site's last launch was to end with a global model, and has not."""
    return state.global_model is not None and state.global_model.finished is None


def local_weights_lines(state: SiteState, step: int, file: Path, loaded: Path) -> list[str]:
    """Describes a `file` with the weights of a site that `lacks_global_model`, which `load_weights` finds from `loaded`."""
    named, *loading = file_lines(f"This site's local weights of step {step} are in", file, loaded)
    lacking = "They are not the final global model, and may lack other members' training"
    if state.has_checkpoints:
        return [named, f"{lacking}: resume the run to get that model."]
    return [named, *loading, f"{lacking}."]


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
