"""What a lead, a study and `last_day` change about the command `node`."""

from __future__ import annotations

import argparse
import asyncio
import shlex
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.hooks import CommandHooks, Findings
from p2pcodistill.cli.parsing import command_with
from p2pcodistill.consortium.last_day import require_not_over
from p2pcodistill.consortium.membership import MembershipState, among_members, with_run_file
from p2pcodistill.consortium.study.membership import StudyMembership, require_placed
from p2pcodistill.core.config.strict import flags_of
from p2pcodistill.errors import ConfigError


class ConsortiumHooks(CommandHooks):
    """See `CommandHooks`."""

    def completed_table(self, table: dict[str, Any], base_folder: Path, source: str) -> dict[str, Any]:
        """With the settings of the run's file."""
        return with_run_file(table, base_folder, source=source)

    def completed(self, config: NodeConfig, base_folder: Path) -> NodeConfig:
        """With the members of the newest list as its peers."""
        return among_members(config, base_folder)

    def requirements(
        self, config: NodeConfig, base_folder: Path, doubtful: Collection[str]
    ) -> Iterator[Callable[[], object]]:
        """The run is not over, and the script gets the parameters of a study."""
        yield lambda: require_not_over(config)
        yield lambda: require_placed(config)

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """The members, and whether this site is one."""
        if config.consortium is None:
            return Findings()
        membership = MembershipState(config, base_folder)
        names = ", ".join(member.name for member in membership.listed.members)
        lines = [f"members, by list {membership.statement.serial} of {membership.listed.lead_name}: {names}"]
        return Findings(lines if membership.awaited is None else [*lines, f"it {membership.awaited}"])

    def run_instead(
        self, options: argparse.Namespace, config: NodeConfig, read: Callable[[], tuple[NodeConfig, Path]]
    ) -> int | None:
        """Follow a study."""
        if not options.follow and config.study is None:
            return None
        from p2pcodistill.consortium.commands.follow import Following

        following = Following(
            lambda: _study_config(options, *read()), options.file or Path(), tees=options.tee
        )
        return asyncio.run(following.run())

    def new_run_advice(
        self, run: str, config: NodeConfig, base_folder: Path, words: Sequence[str]
    ) -> str | None:
        """The lead names the run."""
        return None if config.consortium is None else _with_a_lead(run, config, base_folder, words)


def _study_config(options: argparse.Namespace, config: NodeConfig, base_folder: Path) -> NodeConfig:
    """Raises ConfigError unless the site can follow a study, and is asked to."""
    if config.study is None or config.consortium is None:
        raise ConfigError(
            "--follow and [study] need a study that a lead has signed: the lead begins one by adding --max-runs to "
            "`p2pcodistill new --lead`"
        )
    if options.describe or options.evaluate:
        raise ConfigError("a study makes no sums: leave out --describe and --evaluate")
    if not options.follow:
        command = command_with(options.words, "--follow")
        raise ConfigError(f"{config.run} is a study, whose runs the lead submits. To take part: {command}")
    is_moved = options.run_folder is not None or ("run_folder",) in flags_of(options.set)
    if is_moved and StudyMembership(config, base_folder).listed.lead_name == config.name:
        raise ConfigError(
            "`submit` has to find the lead's folder: set run_folder in its file, and not by a flag"
        )
    require_placed(config)
    return config


def _with_a_lead(run: str, config: NodeConfig, base_folder: Path, words: Sequence[str]) -> str:
    """How the same members get a run with this name."""
    membership = MembershipState(config, base_folder)
    listed, copy = membership.listed, membership.path
    folder = "This site then needs another run_folder. " if config.run_folder else ""
    if listed.lead_name != config.name:
        command = shlex.join(["p2pcodistill", "accept", copy.name, "--name", config.name])
        return f"{folder}Save the new file of {listed.lead_name} as {copy}, and in that folder, run:\n  {command}"
    file = next((word for word in words if word.endswith(".toml")), str(base_folder / f"{config.name}.toml"))
    key = "" if listed.keys[-1] == membership.identity.public else " --key KEY_FILE"
    return (
        f'{folder}Set run = "{run}" in {copy}. Sign that file as follows, and send it to the sites, which accept it '
        f"again:\n  p2pcodistill invite {shlex.quote(file)}{key}"
    )
