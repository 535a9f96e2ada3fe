"""What a feature may add to the commands of others, above all to `node`."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.features import used_by

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.assembly.state import SiteState
    from p2pcodistill.core.runfolder import RunPaths


@dataclass(frozen=True, slots=True)
class Findings:
    """What `--check` tells of a feature: lines on what the site has, and on what it will do."""

    of_site: Sequence[str] = ()
    of_run: Sequence[str] = ()
    in_order: str = ""
    """What is in order, if the feature has checked more than the settings and the key."""


class CommandHooks:
    """Each method does nothing by default, and may raise UserError. Paths of a `config` start in `base_folder`."""

    def completed_table(self, table: dict[str, Any], base_folder: Path, source: str) -> dict[str, Any]:
        """The `table` of a site's file, with the settings that come from elsewhere."""
        return table

    def completed(self, config: NodeConfig, base_folder: Path) -> NodeConfig:
        """`config` as a node starts with it."""
        return config

    def requirements(
        self, config: NodeConfig, base_folder: Path, doubtful: Collection[str]
    ) -> Iterable[Callable[[], object]]:
        """For `--check`: functions that each raise UserError for one mistake. Those that depend on the `doubtful` tables
        are left out."""
        return ()

    def delays(self, config: NodeConfig) -> Iterable[str]:
        """A line that says why, if `findings` takes a while."""
        return ()

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """For `--check`, of a site that meets all `requirements`."""
        return Findings()

    def require_private_data(self, config: NodeConfig, base_folder: Path) -> None:
        """Refuse data of which one row decides how others are read, as far as they are there yet."""

    def run_instead(
        self, options: argparse.Namespace, config: NodeConfig, read: Callable[[], tuple[NodeConfig, Path]]
    ) -> int | None:
        """The exit status, if the feature has run the site in place of `node`. `read` reads its settings again."""
        return None

    def prepare(self, options: argparse.Namespace, config: NodeConfig, base_folder: Path) -> None:
        """Refuse, or warn of, what the site is about to be started with."""

    def launching(self, options: argparse.Namespace) -> contextlib.AbstractContextManager[None]:
        """The context in which the node runs."""
        return contextlib.nullcontext()

    def show_result(self, options: argparse.Namespace, state: SiteState, run_folder: Path) -> int | None:
        """Print what comes before the last screen of a finished run. An exit status ends the command without that."""
        return None

    def new_run_advice(
        self, run: str, config: NodeConfig, base_folder: Path, words: Sequence[str]
    ) -> str | None:
        """How the site gets a `run` of this name, unless `--run` does that. `words` are those of the command."""
        return None

    def export(self, run: RunPaths, digest: str, folder: Path) -> Path | None:
        """Write a checkpoint of the global model into a new `folder`, if the feature knows what model it is."""
        return None


def hooks_of(config: NodeConfig) -> list[CommandHooks]:
    """Those of the features that a site's file switches on."""
    return [each.command_hooks() for each in used_by(config) if each.command_hooks]
