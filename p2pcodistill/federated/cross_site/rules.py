"""What `cross_site` and `only_tests` mean for the rest of a site's file, and for its plan."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.cross_site.folder import CrossSiteSpec
from p2pcodistill.federated.cross_site.standing import MAX_MEMBERS

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan


def check(config: NodeConfig) -> None:
    """Raise ConfigError for the keys that do not go with these."""
    if config.only_tests and config.trains_baseline:
        raise ConfigError("with only_tests, nothing trains here: remove trains_baseline (--baseline)")
    key = "only_tests" if config.only_tests else "cross_site"
    if config.privacy is not None:
        raise ConfigError(f"[privacy] does not cover the tests and files of {key}: set {key} = false")
    if len(config.peers) >= MAX_MEMBERS:
        raise ConfigError(f"{key} is for at most {MAX_MEMBERS} members, since each stores all models")


def plan(plan: SitePlan, config: NodeConfig) -> None:
    """See `Feature`."""
    plan.cross_site = CrossSiteSpec(
        run_folder=plan.run_folder.resolve(),
        members=plan.training_members,
        has_testing_members=bool(config.testing_members),
    )
