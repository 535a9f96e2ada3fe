"""Checks that the rest of a site's configuration is compatible with `[global_model]`, and adapts the site's plan to it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.core.runfolder import CONFIG_FILE
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.federated.global_model.config import MAX_MEMBERS, RollbackConfig

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan


def check(config: NodeConfig) -> None:
    """Raise ConfigError for the keys that do not go with a global model."""
    assert config.global_model is not None, "it switches the feature on"
    if config.codistillation.written_text_weight:
        raise ConfigError(
            "codistillation.written_text_weight needs teachers, and [global_model] has none: remove one"
        )
    if config.codistillation.wait_s:
        raise ConfigError(
            "with [global_model], wait_s belongs into that table: move it from [codistillation]"
        )
    if len(config.peers) >= MAX_MEMBERS:
        raise ConfigError(
            f"a global model can have at most {MAX_MEMBERS} members, since each holds the contributions of all: for "
            "more sites, remove [global_model], and let neighbours codistil or average"
        )
    giver = config.global_model.initial_weights_from
    if config.global_model.shares_initial_weights and giver != config.name:
        raise ConfigError(
            f'global_model.shares_initial_weights needs initial_weights_from = "{config.name}" at all sites: add that'
        )
    asks_for_share = "averaging_share" in config.codistillation.model_fields_set  # a task may suggest one
    unfit = {
        "task.shared": config.uses_task and config.task.exchanges_predictions,
        "training.average_decay": config.uses_task and config.training.average_decay > 0,
        "codistillation.published_average_decay": config.codistillation.published_average_decay > 0,
        "codistillation.averaging_share (--average)": asks_for_share
        and config.codistillation.averaging_share,
        "the task of a peer": any(peer.task is not None for peer in config.peers),
    }
    for key, is_set in unfit.items():
        if is_set:
            raise ConfigError(
                f"{key} is for sites that keep models of their own, but with [global_model], all have the same: remove "
                "one of the two"
            )


def plan(plan: SitePlan, config: NodeConfig) -> None:
    """See `Feature`."""
    if config.global_model is not None and not config.only_tests:
        plan.stage = config.global_model.stage
        plan.logged_at_start["has_global_model"] = True
        plan.revocable_students = ()  # withholding frames is not enough here; see `assembly.plan.SitePlan._digest_of`


def require_start(plan: SitePlan, config: NodeConfig) -> None:
    """Raise UserError if nobody would give the initial weights, or if the file has missed a rollback."""
    table = config.global_model
    assert table is not None, "it switches the feature on"
    giver = table.initial_weights_from
    if giver == config.name and not table.shares_initial_weights:
        raise ConfigError(
            f"all members are to get the initial weights of {named(giver)}: to allow that, set shares_initial_weights = "
            "true under [global_model] in this site's own file"
        )
    if giver not in (None, *plan.training_members) and not config.may_gain_members:
        raise ConfigError(
            f"global_model.initial_weights_from has to be one of {', '.join(plan.training_members)}"
        )
    last = recorded_rollback(plan.run_folder)[0]
    is_other = (table.rollback, table.checkpoint) != (last.rollback, last.checkpoint)
    if is_other and table.rollback <= last.rollback:
        raise RunFolderError(
            f"{plan.run_folder} has followed a rollback that the file lacks. To go on, the lead, or else this site, "
            f"runs: p2pcodistill continue FILE --from {last.checkpoint or 'initial'} --rollback {last.rollback}"
        )


def recorded_rollback(folder: Path) -> tuple[RollbackConfig, list[str]]:
    """The rollback and the withdrawals with which a run folder was last used; none if it does not say."""
    try:
        described = json.loads((folder / CONFIG_FILE).read_bytes())
        rollback = RollbackConfig(rollback=described["rollback"], checkpoint=described["checkpoint"])
        return rollback, [*described["withdrawals"]]
    except OSError, ValueError, TypeError, KeyError, RecursionError:
        return RollbackConfig(), []
