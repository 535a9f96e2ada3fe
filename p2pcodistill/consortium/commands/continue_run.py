"""`continue`: the next stage of a run, with new rows, more steps or new members, or a rollback to a checkpoint."""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.rollback import INITIAL, WayBack
from p2pcodistill.consortium.commands.signing import signing
from p2pcodistill.consortium.run_file import is_run_file
from p2pcodistill.consortium.settings import check_settings
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.runfolder import stage_of
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import RollbackConfig
from p2pcodistill.federated.global_model.rules import recorded_rollback


def continue_run(options: argparse.Namespace) -> None:
    """The command. Until the site's node has run again, a second call leads to the same stage or rollback."""
    if options.checkpoint is None and (options.rate_factor, options.rollback) != (None, None):
        raise ConfigError("--rate-factor and --rollback belong to a rollback: give --from DIGEST, too")
    table = load_toml(options.file)
    if is_run_file(table) or "consortium" in table:
        _as_the_lead(options)
        return
    if options.key is not None:
        raise ConfigError(f"{options.file} belongs to no lead's run, so nothing is signed: leave out --key")
    config = parse_model(NodeConfig, table, source=str(options.file))
    changes = _changes(options, config, has_folder=True)
    parse_model(NodeConfig, _with(table, changes), source=str(options.file))
    if options.checkpoint is not None:
        _roll_back_alone(options, config)
    for key, value in changes.items():
        set_key(options.file, key, value)
    if stage := changes.get("global_model.stage"):
        tell(
            f"{config.name} goes on in stage {stage}. Every site needs that stage; a new one gets it with --stage {stage}."
        )
    tell(f"To train, stop the node if it runs, and then: p2pcodistill node {shlex.quote(str(options.file))}")
    _tell_of_privacy(config)


def _roll_back_alone(options: argparse.Namespace, config: NodeConfig) -> None:
    """Without a lead, the rollback stands in each site's file."""
    present = RollbackConfig(
        **{key: getattr(config.global_model, key) for key in RollbackConfig.model_fields}
    )
    folder = run_folder_of(config, options.file.parent)
    way = WayBack(folder, present, config.roster.withdrawn)
    start = _next_rollback(options, way, present, folder, is_signed=False)
    for key, value in start:
        set_key(options.file, f"global_model.{key}", value)
    tell(f"{way.cost(start.checkpoint)} Every other site needs the same:")
    tell(
        f"  p2pcodistill continue FILE --from {start.checkpoint or INITIAL} --rollback {start.rollback} "
        f"--rate-factor {start.rate_factor:g}"
    )


def _next_rollback(
    options: argparse.Namespace,
    way: WayBack,
    present: RollbackConfig,
    folder: Path | None,
    *,
    is_signed: bool,
) -> RollbackConfig:
    """What follows the `present` rollback, which members may have followed if it `is_signed`. Raises ConfigError."""
    begun = present if folder is None else recorded_rollback(folder)[0]
    factor = present.rate_factor if options.rate_factor is None else options.rate_factor
    digest = way.named(options.checkpoint)
    is_repeated = present.rollback > begun.rollback and present.checkpoint == digest
    number = (
        max(present.rollback, begun.rollback) + (not is_repeated)
        if options.rollback is None
        else options.rollback
    )
    table = {"rollback": number, "checkpoint": digest, "rate_factor": factor}
    start = parse_model(RollbackConfig, table, source="the command line")
    for used in (begun, present) if is_signed else (begun,):
        if not number or number < used.rollback or (number == used.rollback and digest != used.checkpoint):
            raise ConfigError(f"the run has had {used.rollback} rollback(s) already: give a later --rollback")
    way.choose(digest)
    return start


def _as_the_lead(options: argparse.Namespace) -> None:
    with signing(options.file, options.key) as lead:
        settings = lead.run_file.settings
        config = lead.config or check_settings(settings, source=str(options.file))
        changes = _changes(options, config, has_folder=lead.config is not None)
        changed = _with(settings, changes)
        if options.checkpoint is not None:
            present = lead.former.start or RollbackConfig()
            way = WayBack(lead.run_folder, present, lead.revocations.applied_to(lead.former).withdrawn)
            start = _next_rollback(options, way, present, lead.run_folder, is_signed=True)
            lead.sign(settings=changed, start=start)
            tell(way.cost(start.checkpoint))
            tell(
                f"The learning rate is {start.rate_factor:g} times its schedule. To undo this, go back to the last "
                "checkpoint that `p2pcodistill checkpoints` then lists as abandoned, with "
                f"--rate-factor {present.rate_factor:g}."
            )
        elif changed != settings:
            lead.sign(settings=changed)
        if not changes:
            lead.spread()
            _tell_of_privacy(config)
            return
    origin = (
        "the last global model, or fits an exact regression anew" if options.checkpoint is None else "there"
    )
    tell(
        f"{lead.run_path} is signed for stage {changes['global_model.stage']}, which goes on from {origin}. "
        "Send it to all sites, and to new ones. Each puts its new rows into its data, and starts its node after this:"
    )
    tell(f"  p2pcodistill accept {shlex.quote(lead.run_path.name)} --name NAME")
    _tell_of_privacy(config)


def _changes(options: argparse.Namespace, config: NodeConfig, *, has_folder: bool) -> dict[str, int]:
    """The keys that the next stage sets. Raises ConfigError."""
    file: Path = options.file
    if config.study is not None:
        raise ConfigError("each run of a study begins anew: `p2pcodistill submit` queues or repeats one")
    if config.global_model is None:
        raise ConfigError(f"{file} has no [global_model] to go on from: begin a run with another name")
    if options.checkpoint is not None and options.stage is None and options.steps is None:
        return {}
    last = stage_of(run_folder_of(config, file.parent)) if has_folder else config.global_model.stage
    if options.stage is None and not last:
        raise ConfigError(
            f"{config.name} has no run folder that tells its last stage: give the stage that comes next, such as --stage 2"
        )
    stage = max(last + 1, config.global_model.stage) if options.stage is None else options.stage
    if stage <= last:
        raise ConfigError(f"{config.name} has been in stage {last} already: give a later --stage")
    if options.steps is None:
        return {"global_model.stage": stage}
    if config.global_model.num_tokens:
        raise ConfigError(
            "each stage trains on global_model.num_tokens: change that key, and leave out --steps"
        )
    if config.has_own_training:
        raise ConfigError("the script decides how many steps it makes: leave out --steps")
    if config.privacy is not None:
        raise ConfigError(
            "the privacy ledger fixes the steps of this run: leave out --steps, or begin another run"
        )
    has_passes = config.training.num_passes and "num_passes" in config.training.model_fields_set
    exactly = {"training.num_passes": 0} if has_passes else {}
    return {"global_model.stage": stage, "training.num_steps": options.steps, **exactly}


def _with(table: Any, changes: dict[str, int]) -> dict[str, Any]:
    changed = dict(table)
    for dotted_key, value in changes.items():
        name, key = dotted_key.split(".")
        changed[name] = {**changed.get(name, {}), key: value}
    return changed


def _tell_of_privacy(config: NodeConfig) -> None:
    if config.privacy is not None:
        tell(
            f"The privacy budget of {named(config.name)} is for the whole run, so it only makes the steps that are left of "
            "that. No stage or rollback gives any back."
        )
