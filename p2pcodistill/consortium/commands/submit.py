"""The command `submit`: the lead of a study queues, repeats and cancels runs."""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import shlex
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.signing import signing
from p2pcodistill.consortium.membership import MembershipState, require_fit
from p2pcodistill.consortium.study.config import StudyConfig, Value, read_value
from p2pcodistill.consortium.study.decisions import OVER, Board, outcome_in_words, pause_in_words
from p2pcodistill.consortium.study.documents import MAX_ENTRIES, Queue, QueueEntry, run_name
from p2pcodistill.consortium.study.folder import StudyFolder
from p2pcodistill.consortium.study.runs import is_study, read_study
from p2pcodistill.core.runfolder import is_locked
from p2pcodistill.errors import ConfigError, UserError

_LOOK_INTERVAL_S = 1.0


def submit(options: argparse.Namespace) -> None:
    """The command. Nothing is signed unless all of it is in order."""
    if options.cancel and (options.values or options.repeat or options.without or options.wait):
        raise ConfigError("--cancel takes nothing but the numbers of runs: submit others in a second command")
    if options.repeat and options.values:
        raise ConfigError("a repeated run keeps its values: leave them out, or leave out --repeat")
    if options.resume and options.without and not (options.values or options.repeat):
        raise ConfigError("queued runs keep their members: give --repeat open in place of --resume")
    with signing(options.file, options.key) as lead:
        config, membership = MembershipState.of_file(options.file)
        if (study := config.study) is None:
            raise ConfigError(
                f"the run {config.run} is no study: add a table [study] to {lead.run_path}, and sign it with "
                f"`p2pcodistill invite {shlex.quote(str(options.file))}`"
            )
        folder = StudyFolder(config, options.file)
        follower = folder.follower(membership.identity, membership.newest.listed)
        board = follower.board
        named = _numbers(options.cancel or options.repeat, config.run, board, folder.path)
        cancelled = [number for number in named if board.state(number) not in OVER]
        if options.cancel and not cancelled:
            raise ConfigError("nothing is cancelled, as none of these runs is queued or under way")
        if options.repeat:
            entries = board.queue.numbered
            added = [
                _entry(study.checked(entries[one].values), membership, options, one, entries[one].without)
                for one in named
            ]
        else:
            adds_none = options.cancel or (options.resume and not options.values)
            grid = [] if adds_none else _grid(options.values, study)
            added = [_entry(values, membership, options) for values in grid]
        failed = sorted({last for _, last in board.failing().values()}) if options.resume else []
        if options.resume and not (failed or added or cancelled):
            raise ConfigError("the queue is not paused, so there is nothing to resume")
        queue = _extended(board, added, [*cancelled, *failed], study)
        follower.submit(queue, lead.key)
        if not (is_following := is_locked(folder.path)) or not is_study(folder.path):
            folder.restore(follower)
    numbers = [*queue.numbered][len(board.queue.entries) :]
    for number in cancelled:
        tell(f"Cancelled {run_name(config.run, number)}. The sites keep what it has written so far.")
    runs = [
        {"number": n, "name": run_name(config.run, n), "values": queue.numbered[n].values} for n in numbers
    ]
    if options.json:
        print(json.dumps({"runs": runs, "cancelled": cancelled, "folder": str(folder.path)}), flush=True)
    else:
        for number in numbers:
            print(f"{run_name(config.run, number)}  {queue.numbered[number]}", flush=True)
    if failed:
        tell("The queue goes on. It pauses again if the next run fails at the same site.")
    elif (pauses := follower.board.pauses()) and not options.wait:
        tell(pause_in_words(pauses, options.file))
    if not is_following:
        tell(
            f"The sites hear of it once this one follows: p2pcodistill node {_quoted(options.file)} --follow"
        )
    tell(f"To see all runs: p2pcodistill status {_quoted(folder.path)}")
    if options.wait:
        _wait(
            folder.path,
            numbers or [one for one in queue.numbered if board.state(one) not in OVER],
            options.file,
        )


def _quoted(path: Path) -> str:
    return shlex.quote(os.path.relpath(path))


def _numbers(words: Sequence[str], study: str, board: Board, folder: Path) -> list[int]:
    """The runs that the user means, by their numbers or names, or as `open` or `incomplete`."""
    states, numbers = {number: board.state(number) for number in board.queue.numbered}, []
    if "incomplete" in ",".join(words) and is_study(
        folder
    ):  # a member with a new key knows nothing of its earlier runs
        states |= {run.number: run.state for run in read_study(folder).runs if run.state == "complete"}
    repeated = {entry.repeats for entry in board.queue.entries}
    for word in filter(None, ",".join(words).split(",")):
        if word == "open":
            found = [one for one in states if states[one] not in OVER]
        elif word == "incomplete":
            found = [one for one in states if states[one] == "incomplete" and one not in repeated]
        else:
            found = [one for one in states if word.lstrip("0") == str(one) or word == run_name(study, one)]
        if not found:
            known = f"give a number from 1 to {len(states)}" if states else "none has been submitted"
            raise ConfigError(f"no run of the study is {word[:70]!r}: {known}")
        numbers += found
    if words and not numbers:
        raise ConfigError("an option has an empty value: is a variable of your shell not set?")
    return [*dict.fromkeys(numbers)]


def _grid(assignments: Sequence[str], study: StudyConfig) -> list[dict[str, Value]]:
    """All combinations of the values. The last parameter varies fastest."""
    axes: dict[str, list[Value]] = {}
    for assignment in assignments:
        name, _, listed = assignment.partition("=")
        texts = [text.strip() for text in listed.split(",")]
        if not all(texts) or name in axes:
            raise ConfigError(f"{assignment[:70]!r}: give each parameter once, as fold=0 or as fold=0,1,2")
        read = study.parameters[name].read if name in study.parameters else read_value
        axes[name] = [*map(read, texts)]
        if len({*axes[name]}) < len(texts):
            raise ConfigError(f"{assignment[:70]!r} has a value twice: remove one")
    if (count := math.prod(map(len, axes.values()))) > study.max_runs:
        raise ConfigError(
            f"these would be {count} runs, but the sites have agreed to {study.max_runs} in all"
        )
    return [study.checked(dict(zip(axes, row, strict=True))) for row in itertools.product(*axes.values())]


def _entry(
    values: dict[str, Value],
    membership: MembershipState,
    options: argparse.Namespace,
    repeats: int | None = None,
    left_out: Sequence[str] = (),
) -> QueueEntry:
    """A run among today's members. Those that were `left_out` of the run that it `repeats` stay out."""
    listed, without = membership.listed, ",".join(options.without).split(",") if options.without else []
    names = [member.name for member in listed.members if not member.only_relays]
    if unknown := [name for name in without if name not in names]:
        raise ConfigError(f"--without {unknown[0][:70]!r} is none of the sites, which are {', '.join(names)}")
    without += left_out
    listed = listed.model_copy(update={"members": [one for one in listed.members if one.name not in without]})
    if len(listed.training_names) < 2:
        raise ConfigError(
            f"a run needs two sites that train: {'leave out fewer' if without else 'admit them first'}"
        )
    if (giver := membership.run_file.settings.get("global_model", {}).get("initial_weights_from")) in without:
        raise ConfigError(f"{giver} gives the initial weights, so no run can do without it")
    require_fit(membership.run_file.settings, listed)
    return QueueEntry(
        values=values,
        members=tuple(name for name in names if name not in without),
        without=tuple(name for name in names if name in without),
        repeats=repeats,
    )


def _extended(
    board: Board, added: Sequence[QueueEntry], cancelled: Sequence[int], study: StudyConfig
) -> Queue:
    queue = Queue(entries=board.queue.entries, cancelled=(*board.queue.cancelled, *cancelled))
    if len(queue.entries) + len(added) > MAX_ENTRIES:
        raise ConfigError(f"a queue holds {MAX_ENTRIES} runs, with the cancelled ones: begin another study")
    if len(added) > (num_left := max(0, study.max_runs - replace(board, queue=queue).num_used())):
        raise ConfigError(
            f"the sites have agreed to {study.max_runs} runs, which leaves room for {num_left} more, not {len(added)}: "
            "cancel queued runs, or raise study.max_runs in the run's file, which each site then has to accept again"
            " (one with [privacy] cannot, once it has trained)"
        )
    return Queue(entries=(*queue.entries, *added), cancelled=queue.cancelled)


def _wait(folder: Path, numbers: Sequence[int], file: Path) -> None:
    """Return when these runs are complete. Raises UserError if the queue pauses, or they have ended otherwise."""
    while True:
        time.sleep(_LOOK_INTERVAL_S)
        study = read_study(folder)
        runs = [run for run in study.runs if run.number in numbers]
        if all(run.state in OVER for run in runs):
            break
        if study.pauses and not any(run.state == "running" for run in runs):
            raise UserError(pause_in_words(study.pauses, file))
    if told := [
        outcome_in_words(run.name, run.state, run.failures) for run in runs if run.state != "complete"
    ]:
        raise UserError("; ".join(told))
