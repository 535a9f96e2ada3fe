"""What `[privacy]` means for the rest of a site's file: the defaults that it brings, and the settings that it refuses."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.config import ledger_of
from p2pcodistill.cards.config import FIGURES
from p2pcodistill.core.config.strict import with_defaults
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.config import (
    MAX_STEPS,
    NO_LOCAL_TENSORS,
    PrivacyConfig,
    PrivacyPlan,
    PrivacySpec,
    without_private_paths,
)
from p2pcodistill.federated.privacy.ledger import read_current, require_plan

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan


def check(config: NodeConfig) -> None:
    """Give the site its defaults. Raises ConfigError for what the guarantee would not cover; `training` adds to both."""
    privacy = config.privacy
    assert privacy is not None, "it switches the feature on"
    if config.global_model is None:
        raise ConfigError(
            "[privacy] needs the table [global_model] at all sites, since teachers are judged and run on private data"
        )
    training = {
        "num_steps": 100,
        "batch_size": max(1, round(privacy.num_units / 10 / config.training.gradient_accumulation_steps)),
        "learning_rate": 0.02,
        "warmup_steps": 0,
        "checkpoint_interval_steps": 10,
        "precision": "float32",
    }
    tables: dict[str, Any] = config.__dict__
    tables["training"] = with_defaults(config.training, training)
    tables["codistillation"] = with_defaults(config.codistillation, {"exchange_interval_steps": 10})
    tables["global_model"] = without_private_paths(config.global_model, privacy.num_units)
    if why := next(_uncovered(config, privacy), None):
        raise ConfigError(f"with [privacy], {why}")
    if config.codistillation.local:
        raise ConfigError(NO_LOCAL_TENSORS)
    if config.trains_baseline:
        raise ConfigError("trains_baseline would save a model that [privacy] does not cover: remove it")
    if figures := [name for name in (config.cards.fields if config.cards else ()) if name in FIGURES]:
        raise ConfigError(
            f"cards.fields lists {', '.join(figures)}, but [privacy] does not cover figures of this site's data: "
            "list only progress, time_left, links, waiting, failure and script"
        )


def _uncovered(config: NodeConfig, privacy: PrivacyConfig) -> Iterator[str]:
    training = config.training
    if config.only_relays:
        yield "a site protects what it trains on, but this one only relays: remove the table"
    if config.global_model is not None and config.global_model.num_tokens:
        yield "the noise is made for a fixed number of steps: remove global_model.num_tokens"
    if config.job.listen is not None:
        yield "a job cannot be charged to the ledger: remove [job], and let the node launch group.script"
    if config.group.num_ranks > 1:
        yield "a site has one rank: remove group.num_ranks"
    if training.step_batch_size > privacy.num_units:
        yield f"a batch is drawn from {privacy.num_units} units: lower training.batch_size, or remove it"
    if _num_steps_of(config) > MAX_STEPS:
        times = " times study.max_runs" if config.study else ""
        yield f"training.num_steps{times} can be at most {MAX_STEPS}: make fewer steps with larger batches"


def plan(plan: SitePlan, config: NodeConfig) -> None:
    """See `Feature`."""
    plan.privacy = privacy_spec_of(config, plan.identity_file)


def require_current_ledger(plan: SitePlan, config: NodeConfig) -> None:
    """Raise ConfigError unless the site has the current ledger of this run."""
    assert plan.privacy is not None, "`plan` has set it"
    require_plan(read_current(plan.privacy.ledger, plan.run_folder), plan.privacy)


def privacy_spec_of(config: NodeConfig, identity_file: Path) -> PrivacySpec | None:
    """What follows from the site's `[privacy]`; None if it has none."""
    if (table := config.privacy) is None:
        return None
    plan = PrivacyPlan(
        **table.model_dump(exclude={"unit", "max_rows_at_once"}),
        batch_size=config.training.step_batch_size,
        num_steps=_num_steps_of(config),
    )
    ledger = ledger_of(identity_file, config.name, config.hello_run)
    num_charged = config.part_of_study.num_charged if config.part_of_study else 0
    share = (num_charged, config.training.num_steps) if config.study else None
    return PrivacySpec(plan=plan, ledger=ledger, max_rows_at_once=table.max_rows_at_once, share=share)


def _num_steps_of(config: NodeConfig) -> int:
    """The noise of a study is made for the steps of all its runs."""
    return config.training.num_steps * (config.study.max_runs if config.study else 1)
