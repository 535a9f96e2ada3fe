"""Names the files that hold a site's results, and the line that loads each."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.exports import read_exports
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.runfolder import (
    BASELINE_FOLDER,
    EARLIER_FOLDER,
    EVENTS_FILE,
    INTERRUPTED_MODEL_FILE,
    REPLACED_MODEL_FILE,
    RunPaths,
)
from p2pcodistill.core.words import counted, next_run_name, whole
from p2pcodistill.report.sample import lone_advice
from p2pcodistill.results.writing import earlier_results

_MAX_EARLIER = 6
_NO_RESULTS = {
    INTERRUPTED_MODEL_FILE: "The weights of an interrupted training are",
    REPLACED_MODEL_FILE: "The weights that finish() has replaced are",
}


def model_lines(folder: Path, state: SiteState, entry: Mapping[str, Any] | None) -> Iterator[str]:
    """Of a script's site with this run `folder`. With the `entry` of a baseline, the model to use comes first."""
    verdict = entry["verdict"] if entry else None
    lone = read_state(folder / BASELINE_FOLDER / EVENTS_FILE).kept_model if verdict else None
    advice = lone_advice(entry)
    has_gained = verdict is not None and verdict.endswith("better")
    if advice and lone is not None:
        yield from file_lines(f"Use {advice}:", Path(lone.path), folder, "alone")
    elif advice:
        yield f"Use {advice}. The files that its script saved are in {short_path(folder / BASELINE_FOLDER)}"
    if (kept := state.kept_model) is not None:
        words = "Use the run's model:" if has_gained else "The run's model is in"
        yield from file_lines(words, Path(kept.path), Path(kept.path).parent)
        if kept.has_changed:
            yield "finish() changed the weights, so files that the script saved earlier are outdated."
    elif has_gained and state.unsaved_model is None:
        yield "Use the run's model."
    if not (state.unsaved_model and state.unsaved_model.has_diverged):
        yield from _export_lines(read_exports(folder, kept.step if kept else state.step))
    if lone is not None and not (advice or has_gained):
        yield from file_lines("The local-only baseline is in", Path(lone.path), folder, "alone")
    if state.consensus is not None:
        yield from file_lines("The consensus model is in", Path(state.consensus.path), folder, "consensus")


def _export_lines(places: Mapping[str, Path]) -> Iterator[str]:
    """The models in the formats of transformers or Lightning, which a colleague can load without p2pcodistill."""
    names = {
        "kept": "The trainer has saved the run's model in",
        "own": "This site's personalised model is in",
    }
    if "script" in places:  # unlike a checkpoint, it has nothing but the model
        names = {"script": "The script has saved its model in", "own": names["own"]}
    for which, words in names.items():
        if (place := places.get(which)) is not None:
            is_pretrained = any((place / name).is_file() for name in ("config.json", "adapter_config.json"))
            yield f"{words} {short_path(place)}{' (for from_pretrained)' if is_pretrained else ''}"


def unsaved_lines(folder: Path, state: SiteState, run: str | None) -> Iterator[str]:
    """If the kept model is not in the run `folder`: that, and what can be done. The `run` is None if a lead names it."""
    if (unsaved := state.unsaved_model) is None:
        return
    yield f"The run folder has no file of the trained model: {whole(unsaved.why)}."
    anew = (
        f"start all sites with --run {next_run_name(run)}" if run else "have the lead give the run a new name"
    )
    if unsaved.has_diverged:
        yield f"To train again, for example with a lower learning rate, {anew}."
    else:
        resumes = "rerun this command if the script resumes from its checkpoint, or else "
        yield f"Unless the script has saved the model itself, fix the cause and {resumes * state.has_checkpoints}{anew}."


def earlier_lines(folder: Path, state: SiteState, *, but: str = "") -> Iterator[str]:
    """The earlier results in the run `folder`, and beside the models that a trainer has saved, `but` for the file of this
    name."""
    step = state.kept_model.step if state.kept_model else state.step
    homes = dict.fromkeys(
        each.resolve() for each in (folder, *(each.parent for each in read_exports(folder, step).values()))
    )
    for home in homes:
        found = [each for each in earlier_results(home) if each != home / but]
        if (num_more := len(found) - _MAX_EARLIER) > 0:
            yield f"{counted(num_more, 'earlier result')} more: see {short_path(home / EARLIER_FOLDER)}"
        for each in found[-_MAX_EARLIER:]:
            yield f"{_NO_RESULTS.get(each.name, 'An earlier result is')} in {short_path(each)}"


def task_model_lines(folder: Path, state: SiteState, task: str) -> list[str]:
    """Of a built-in task: the model that the site's comparison recommends, or else that of the run."""
    compared, saved = state.scores.compared, RunPaths(folder).model
    files = [folder / compared.place] if compared and compared.place else [saved.with_suffix(""), saved]
    if (file := next(filter(Path.exists, files), None)) is None:
        return []
    words = "The recommended model is in" if compared and compared.place else "The model is in"
    if task == "custom":  # only its own code can load that
        return [f"{words} {short_path(file)}"]
    return [f"{words} {short_path(file)}", f"  p2pcodistill.load_model({short_path(file)!r})"]


def file_lines(words: str, file: Path, folder: Path, which: str = "kept") -> list[str]:
    """`words` and the `file`, and how `load_weights` finds it from the run `folder`."""
    more = "" if which == "kept" else f", {which!r}"
    return [
        f"{words} {short_path(file)}",
        f"  p2pcodistill.load_weights(model, {short_path(folder)!r}{more})",
    ]


def short_path(path: Path) -> str:
    """The shorter of `path` and its form relative to the working folder."""
    return min(str(path), os.path.relpath(path), key=len)
