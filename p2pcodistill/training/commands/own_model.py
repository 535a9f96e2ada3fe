"""The command `own-model`: codistil a site's own model from a global one that is done."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.cli.parsing import Commands, add_set
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.errors import ConfigError, escaped
from p2pcodistill.training.commands.model_and_data import add_device, data_of, tell_of_local_base

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import GroupSpec
    from p2pcodistill.assembly.config.tasks import TaskConfig
    from p2pcodistill.core.telemetry.event import Event

_EPILOG = """\
examples:
  p2pcodistill own-model runs/trial-berlin
  p2pcodistill own-model received/model patients.csv --out ours

A node does this automatically once the global model is trained. After Ctrl-C,
run the same command to resume.
"""


def add_own_model(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "own-model",
        description="Train a personalised model: fine-tune a copy of the global model on this site's data, while "
        "distilling from the global model. An exact regression is personalised by partial pooling instead. "
        "The command saves the result as own-model, and recommends which model to use at this site. It needs "
        "no peers and sends nothing.",
        epilog=_EPILOG,
    )
    parser.add_argument(
        "model",
        metavar="RUN_OR_MODEL",
        type=Path,
        help="a site's run folder, or the folder of a global model",
    )
    parser.add_argument(
        "data",
        metavar="DATA",
        type=Path,
        nargs="*",
        default=[],
        help="this site's training data (default: the data of the run)",
    )
    parser.add_argument(
        "--out", metavar="FOLDER", type=Path, help="with DATA: where to save the personalised model"
    )
    parser.add_argument(
        "--steps",
        metavar="N",
        type=int,
        help="number of optimizer steps (default: the run's steps times global_model.own_model_share)",
    )
    add_set(parser, "override a key of [task] or [training], such as training.learning_rate=0.01")
    add_device(parser)
    parser.set_defaults(call=_own_model)


def _own_model(options: argparse.Namespace) -> int:
    from p2pcodistill.core.runfolder import BASELINE_FOLDER, RECOMMENDATION_FILE, lock_folder, require_own
    from p2pcodistill.training.tasks.model_folder import find_model

    if options.steps is not None and options.steps < 1:
        raise ConfigError("--steps has to be at least 1")
    if bool(options.data) != (options.out is not None):
        raise ConfigError(
            "DATA and --out go together: give both, or neither for the data and folder of a run"
        )
    if others := [key for key in options.set if not key.startswith(("task.", "training."))]:
        raise ConfigError(f"--set {others[0]}: only keys of [task] and [training] count here")
    task, model = find_model(options.model, [key for key in options.set if key.startswith("task.")])
    is_exact = (model / "regression.json").is_file()
    if is_exact and (options.steps or any(key.startswith("training.") for key in options.set)):
        raise ConfigError(
            f"{model} is an exact regression, which makes no steps: leave out --steps and [training]"
        )
    spec = _spec_of(options, task, model, is_exact=is_exact)
    if not spec.task.is_built_in:  # the folder may be a stranger's, and its class would be imported
        raise ConfigError(
            f"{options.model} names a custom task, and this command only runs built-in tasks: if it is this site's run, "
            "run its node again with global_model.own_model_share above 0"
        )
    if options.out is not None:
        written = (
            "own-model*",
            "own-predictions.*",
            RECOMMENDATION_FILE,
            BASELINE_FOLDER,
            spec.training_folder.name,
        )
        require_own(options.out, written)
    make_folder(spec.training_folder)
    with lock_folder(spec.model_path.parent, "node or command"):
        report = partial(_show, spec, is_run=options.out is None)
        if not is_exact:
            return _codistil(options, spec, model, report)
        from p2pcodistill.training.trainer.exact.later import pool_saved

        pool_saved(spec, model, report, is_run=options.out is None)
        return 0


def _spec_of(options: argparse.Namespace, task: TaskConfig, model: Path, *, is_exact: bool) -> GroupSpec:
    """That of the run around `model`, or for other data, one with the defaults of its task."""
    from p2pcodistill.assembly.config import GroupSpec, NodeConfig
    from p2pcodistill.core.config.strict import flags_of, override, parse_model
    from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths
    from p2pcodistill.federated.privacy.config import PrivacySpec
    from p2pcodistill.training.tasks.model_folder import read_json

    paths = RunPaths(options.out or model.parent)
    run = RunPaths(model.parent)
    table = read_json(run.group_spec) if run.group_spec.is_file() else {}
    if options.out is None:
        if not table.get("global_model"):
            raise ConfigError(
                f"{options.model} is not the run folder of a site with a global model: name one, or add DATA and --out"
            )
        if model.stem != run.model.stem:
            raise ConfigError(f"{model} is not the global model of its run: name the run folder, {run.path}")
        spec = parse_model(
            GroupSpec, override(table, options.set), source=str(run.group_spec), flags=flags_of(options.set)
        )
        places = {
            "training_folder": paths.training,
            "model_path": paths.model,
            "error_path": paths.group_error,
        }
        group = spec.group.model_copy(update={"device": options.device})
        return spec.model_copy(update={**places, "group": group, "task": spec.task.located_in(Path())})
    if (paths.path / CONFIG_FILE).exists() or model.resolve() in (
        paths.path.resolve(),
        *paths.path.resolve().parents,
    ):
        raise ConfigError(f"--out {options.out} is a run's or the model's folder: name a new one")
    keys = task.model_dump(mode="json", exclude_none=True, exclude={"held_out", "shards", "num_shards"})
    site: dict[str, Any] = {"name": "site", "global_model": {}, "group": {"device": options.device}}
    site["task"] = keys | _own_files(task, model) | {"data": [*map(str, data_of(options))]}
    site |= {"sums": {}} if is_exact else {}
    tell_of_local_base(task, model, options.set)
    config = parse_model(NodeConfig, override(site, options.set), source="--set")
    privacy = table.get("privacy")  # a private site's own model must not leave it, wherever it is saved
    return GroupSpec.without_node(
        config,
        paths,
        task=config.task.located_in(Path()),
        training=config.training,
        global_model=config.global_model,
        privacy=parse_model(PrivacySpec, privacy, source=str(run.group_spec)) if privacy else None,
    )


def _own_files(task: TaskConfig, model: Path) -> dict[str, str]:
    """The keys by which `task` reads no more than `predict` would: the folder `model`, and for adapters, their base at the
    commit that they record."""
    from p2pcodistill.training.config.common_keys import pretrained_of
    from p2pcodistill.training.tasks.model_folder import read_json

    if not pretrained_of(task):
        return {}
    if not (adapters := model / "adapter_config.json").is_file():
        return {"pretrained": str(model.absolute())}
    keys = {"revision": revision} if (revision := read_json(adapters).get("revision")) else {}
    if task.name == "chat" and (template := model / "chat_template.jinja").is_file():
        keys["chat_template"] = str(template)
    return keys


def _show(spec: GroupSpec, event: Event, *, is_run: bool) -> None:
    from p2pcodistill.assembly.events import from_record
    from p2pcodistill.cards.advice import Advice
    from p2pcodistill.cards.card import gain_of
    from p2pcodistill.cards.overview import evidence_of, verdict_of
    from p2pcodistill.core.runfolder import EVENTS_FILE
    from p2pcodistill.core.telemetry.log import EventLog
    from p2pcodistill.core.telemetry.records import to_record
    from p2pcodistill.own_model.events import ModelsCompared, OwnModelAdvanced

    folder = spec.model_path.parent
    if isinstance(event, OwnModelAdvanced) and sys.stderr.isatty():
        end = "\n" if event.step == event.num_steps else ""
        print(f"\rstep {event.step}/{event.num_steps}", end=end, file=sys.stderr, flush=True)
    elif isinstance(event, ModelsCompared):
        logged = from_record(to_record(event))
        assert isinstance(logged, ModelsCompared)
        if (gain := gain_of(logged)) is not None:
            print(escaped(f"{folder}: against training alone: {verdict_of(gain)}: {evidence_of(gain)}"))
        print(escaped(f"{folder}: {Advice(logged, is_private=spec.privacy is not None).in_words}"))
        if is_run:  # for `status` and `report`
            with contextlib.closing(EventLog(folder / EVENTS_FILE)) as log:
                log.write(event)


def _codistil(
    options: argparse.Namespace, spec: GroupSpec, model: Path, report: Callable[[Event], None]
) -> int:
    from p2pcodistill.federated.global_model.config import GlobalModelConfig
    from p2pcodistill.own_model.choice import GLOBAL, LONE, OWN
    from p2pcodistill.own_model.own_training import own_steps
    from p2pcodistill.own_model.recommendation import digest_in
    from p2pcodistill.training.trainer.home.baseline import finished_baseline
    from p2pcodistill.training.trainer.home.later import codistil_saved, has_open_length, with_its_length
    from p2pcodistill.training.trainer.home.verdict import announce, choose, measure

    folder, is_run = spec.model_path.parent, options.out is None
    if is_run and not any(key.startswith("training.num_steps") for key in options.set):
        spec = with_its_length(spec)
        if has_open_length(spec) and not options.steps:
            raise ConfigError(
                f"{spec.training_folder} has no checkpoint that tells how long the run was: say with --steps how long "
                "to train, such as a third of that"
            )
    share = (spec.global_model and spec.global_model.own_model_share) or GlobalModelConfig().own_model_share
    if not (num_steps := options.steps or own_steps(share, spec.training.num_steps)):
        raise ConfigError("this run has made no steps: say with --steps how long to train the own model")
    made_from = hashlib.sha256(json.dumps([spec.model_dump(mode="json"), *_stamps(spec, model)]).encode())
    learner, own = codistil_saved(
        spec, model, num_steps=num_steps, report=report, made_from=made_from.hexdigest()
    )
    if own is None:
        return 1
    measured = {GLOBAL: measure(learner, learner.model), OWN: own}
    if is_run and (lone := finished_baseline(learner)) is not None:
        measured[LONE] = lone
    digest = digest_in(model, folder) if is_run else ""
    announce(choose(learner, measured), folder, digest, report, global_model=model)
    return 0


def _stamps(spec: GroupSpec, model: Path) -> Iterator[tuple[str, int, int]]:
    """What changes with the model or the data."""
    for path in (model, *spec.task.data):
        for file in sorted(path.rglob("*")) if path.is_dir() else filter(Path.exists, [path]):
            status = file.stat()
            yield str(file), status.st_size, status.st_mtime_ns
