"""The day after which a run exchanges nothing any more."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from datetime import time as time_of_day

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.errors import ConfigError


def is_over(config: NodeConfig) -> bool:
    """Whether the run's last day has ended, in UTC and by this machine's clock."""
    if config.last_day is None:
        return False
    return time.time() > datetime.combine(config.last_day, time_of_day.max, UTC).timestamp()


def require_not_over(config: NodeConfig) -> None:
    """Raise ConfigError if the last day of the run of `config` has ended."""
    if is_over(config):
        how = (
            "change last_day"
            if config.consortium is None
            else "the lead has to sign a later last_day, and each site to accept it (and to change its own, if it has one)"
        )
        raise ConfigError(
            f"the last day of the run {config.run} was {config.last_day} (UTC), so {config.name} neither trains nor sends "
            f"anything. What it has saved stays. To go on, {how}"
        )
