"""The last screen of the command `node`."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.cli.new_run import after_replacement, another_training, earlier_training_lines
from p2pcodistill.cli.output import drop_output
from p2pcodistill.core.runfolder import BASELINE_FOLDER, EVENTS_FILE
from p2pcodistill.core.telemetry.state.ending import shows_finish
from p2pcodistill.core.words import whole
from p2pcodistill.report.federation import read_overview
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.model_files import earlier_lines, model_lines, task_model_lines, unsaved_lines
from p2pcodistill.report.part import estimates_of
from p2pcodistill.report.site_baseline import baseline_lines, compare_with_baseline
from p2pcodistill.report.site_result import figure_lines, gain_lines, site_warnings
from p2pcodistill.report.teaching import sources_in_words
from p2pcodistill.report.terminal.last_screen import LastScreen
from p2pcodistill.report.time_shares import time_lines
from p2pcodistill.report.unkept import (
    lacks_global_model,
    local_weights_lines,
    missing_steps_lines,
    set_aside_lines,
)

_MAX_ESTIMATE_LINES = 10
_UNMEASURED = "To measure the gain over local-only training, rerun with --baseline."


def show_result(
    config: NodeConfig,
    folder: Path,
    file: Path | None,
    *,
    has_model: bool = True,
    words: Sequence[str] = (),
    is_repeated: bool = False,
) -> None:
    """Print what has come of the run in `folder`. `file` is the site's, and `words` are those of the command. Without
    `has_model`, it only took sums. `is_repeated`: the run had finished before, and the command has made no step."""
    state = read_state(folder / EVENTS_FILE)
    tables, result = list[str](), list[str]()
    base_folder, aside = file.parent if file else Path(), [*set_aside_lines(folder, state)]
    is_replaced = bool(aside and state.set_aside and state.set_aside.cause == "replaced")
    if state.has_finished and has_model and not config.only_relays:
        result += [*figure_lines(state, str(file or "FILE")), *sources_in_words(state)]
        result += [] if is_repeated or is_replaced or config.uses_task else missing_steps_lines(state)
        result += time_lines(state, config)
        tables += filter(None, ["\n".join(estimates_of(state, _MAX_ESTIMATE_LINES))])
        if state.tested or state.consensus:
            overview = read_overview(folder, state)
            tables += ["\n".join(models.brief_lines())] if (models := overview.model_table) else []
            if state.consensus or config.has_cross_site or (config.cards and "test" in config.cards.fields):
                result += overview.table_notes  # other sites do not expect their members' figures
        result += _verdict_and_files(config, folder, state)
    warnings = site_warnings(state) if state.has_finished else []
    if not state.has_finished and (kept := state.kept_model) is not None and kept.step == state.step:
        # A stop has ended its wait for other sites.
        warnings = site_warnings(state)
        if lacks_global_model(state):
            result = local_weights_lines(state, kept.step, Path(kept.path), folder)
        else:
            result = [*model_lines(folder, state, None)]
    if result:
        warnings[:0] = earlier_training_lines(state, words, config, base_folder)
    headline = []
    if state.unsaved_model is not None and not config.uses_task:  # which has a file of its own
        headline = [*unsaved_lines(folder, state, config.run if config.consortium is None else None)]
        warnings = [each for each in warnings if not each.endswith(whole(state.unsaved_model.why))]
    if is_repeated and state.has_finished:
        result[:0] = [f"This run was already finished, so nothing was trained. {another_training(config)}"]
    if result or headline:
        named = Path(state.set_aside.path).name if aside and state.set_aside else ""
        (result or headline).extend(earlier_lines(folder, state, but=named))
    if state.state == "stopped" and config.trains and has_model and config.study is None:
        result += _going_on(state)
    result += [*aside, *(after_replacement(words, config, base_folder) if is_replaced else ())]
    try:
        LastScreen(tables, result, warnings, [_folder_line(config, folder)], headline).show(
            sys.stdout, sys.stderr
        )
    except OSError:  # nobody reads the output any more, which must not change the exit status
        drop_output()


def _going_on(state: SiteState) -> Iterator[str]:
    """What the same command does after a signal has stopped it."""
    if state.abandoned or not (state.owes_comparison if shows_finish(state) else state.is_interrupted):
        return
    stopped = f"{state.site} was stopped{f' at step {state.step}' if state.step else ''}."
    if state.has_checkpoints or shows_finish(state):
        yield f"{stopped} The same command resumes the run."
    elif state.step and state.counts_steps:
        yield f"{stopped} The same command restarts the script, which only resumes if it has saved a checkpoint."
    else:
        yield f"{stopped} The same command starts it again."


def lacks_result(config: NodeConfig, folder: Path) -> bool:
    """Whether the script's `finish` was to write a result into `folder`, and could not."""
    unsaved = read_state(folder / EVENTS_FILE).unsaved_model
    return unsaved is not None and not (unsaved.is_unwritable or config.uses_task)


def _verdict_and_files(config: NodeConfig, folder: Path, state: SiteState) -> Iterator[str]:
    entry = None
    if (folder / BASELINE_FOLDER).is_dir() and not config.uses_task:
        entry = compare_with_baseline(folder, SiteHistory.read(folder / EVENTS_FILE))
    if told := baseline_lines(entry) if entry else gain_lines(state):
        yield from told
    elif state.step and _could_compare(config):
        yield _UNMEASURED
    if config.uses_task:
        yield from task_model_lines(folder, state, config.task.name)
    else:
        yield from model_lines(folder, state, entry)


def _could_compare(config: NodeConfig) -> bool:
    """Whether the site has trained with others, and the same command with `--baseline` would only train it alone."""
    is_launched = config.job.listen is None and (config.uses_task or config.group.program is not None)
    is_accepted = config.privacy is None and config.study is None and not config.trains_baseline
    return is_launched and is_accepted and bool(config.peers)


def _folder_line(config: NodeConfig, folder: Path) -> str:
    here = Path.cwd()
    folder = folder.relative_to(here) if folder.is_relative_to(here) else folder
    hint = "" if config.only_relays else f" (for a report: p2pcodistill report {shlex.quote(str(folder))})"
    return f"run folder: {folder}{hint}"
