"""`continue`: the next stage of a run, which goes on from its global model with new rows, more steps or new members."""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig, run_folder_of
from p2pcodistill.cli.consortium.signing import signing
from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.run_file import is_run_file
from p2pcodistill.consortium.settings import check_settings
from p2pcodistill.consortium.site_file import set_key
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.runfolder import stage_of
from p2pcodistill.errors import ConfigError


def continue_run(options: argparse.Namespace) -> None:
    """The command. Until the site's node has run again, a second call leads to the same stage."""
    table = load_toml(options.file)
    if is_run_file(table) or "consortium" in table:
        _as_the_lead(options)
        return
    if options.key is not None:
        raise ConfigError(f"{options.file} belongs to no lead's run, so nothing is signed: leave out --key")
    config = parse_model(NodeConfig, table, source=str(options.file))
    changes = _changes(options, config, has_folder=True)
    parse_model(NodeConfig, _with(table, changes), source=str(options.file))
    for key, value in changes.items():
        set_key(options.file, key, value)
    stage = changes["global_model.stage"]
    tell(
        f"{config.name} goes on from its global model in stage {stage}. Every site needs that stage; a new one gets it with "
        f"--stage {stage}. To train: p2pcodistill node {shlex.quote(str(options.file))}"
    )
    _tell_of_privacy(config)


def _as_the_lead(options: argparse.Namespace) -> None:
    with signing(options.file, options.key) as lead:
        settings = lead.run_file.settings
        config = lead.config or check_settings(settings, source=str(options.file))
        changes = _changes(options, config, has_folder=lead.config is not None)
        if (changed := _with(settings, changes)) != settings:
            lead.sign(settings=changed)
    tell(
        f"{lead.run_path} is signed for stage {changes['global_model.stage']}, which goes on from the last global model, "
        "or fits an exact regression anew. "
        "Send it to all sites, and to new ones. Each puts its new rows into its data, and starts its node after this:"
    )
    tell(f"  p2pcodistill accept {shlex.quote(lead.run_path.name)} --name NAME")
    _tell_of_privacy(config)


def _changes(options: argparse.Namespace, config: NodeConfig, *, has_folder: bool) -> dict[str, int]:
    """The keys that the next stage sets. Raises ConfigError."""
    file: Path = options.file
    if config.global_model is None:
        raise ConfigError(f"{file} has no [global_model] to go on from: begin a run with another name")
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
            f"The privacy budget of {config.name} is for the whole run, so it only makes the steps that are left of that. "
            "What it has contributed stays."
        )
