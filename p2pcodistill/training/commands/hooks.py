"""What a built-in task adds to the commands `node`, `privacy` and `checkpoints`."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cli.hooks import CommandHooks, Findings
from p2pcodistill.cli.mirror import environment
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.errors import ConfigError, escaped
from p2pcodistill.federated.sums.config import EVALUATE_VARIABLE
from p2pcodistill.training.commands.check import check_task
from p2pcodistill.training.commands.describe import print_table_one, require_describable
from p2pcodistill.training.commands.evaluate_together import print_evaluation, require_evaluable
from p2pcodistill.training.config.common_keys import pretrained_of, trains_adapters
from p2pcodistill.training.config.table import DESCRIBE_VARIABLE
from p2pcodistill.training.tasks.data_summary import overview_of
from p2pcodistill.training.tasks.fine_tuning.hub import require_library
from p2pcodistill.training.tasks.preflight import require_own_data


class TaskHooks(CommandHooks):
    """See `CommandHooks`."""

    def requirements(
        self, config: NodeConfig, base_folder: Path, doubtful: Collection[str]
    ) -> Iterator[Callable[[], object]]:
        """The data, and the libraries that the task needs."""
        if config.uses_task and {"task", "group", "job"}.isdisjoint(doubtful):
            yield lambda: require_own_data(config, base_folder)
            if pretrained_of(config.task) is not None:
                yield lambda: require_library("transformers")
            if trains_adapters(config.task):
                yield lambda: require_library("peft")

    def delays(self, config: NodeConfig) -> Iterator[str]:
        """A pretrained model may have to be downloaded."""
        if config.uses_task and config.task.starts_alike:
            yield f"loading {pretrained_of(config.task) or 'the model'} and the data, which takes a while ..."

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """See `check_task`."""
        return check_task(config, plan) if config.uses_task else Findings()

    def require_private_data(self, config: NodeConfig, base_folder: Path) -> None:
        """An officer may want the statement before the data are there."""
        if not config.uses_task:
            return
        task = config.task.located_in(base_folder)
        if all(path.exists() for path in (*task.data, *task.held_out)):
            require_own_data(config, base_folder)
        else:
            from p2pcodistill.training.tasks.guesses import refuse_guesses  # late: a relay lacks the readers

            refuse_guesses(task, [path for path in task.data if path.exists()])

    def prepare(self, options: argparse.Namespace, config: NodeConfig, base_folder: Path) -> None:
        """Look at the data."""
        if options.describe:
            require_describable(config)
        if options.evaluate:
            require_evaluable(config, options.evaluate)
        elif config.uses_task:
            require_own_data(config, base_folder)
            for warning in overview_of(config.task.located_in(base_folder)).warnings:
                print(f"p2pcodistill: {escaped(warning)}", file=sys.stderr)

    @contextlib.contextmanager
    def launching(self, options: argparse.Namespace) -> Iterator[None]:
        """The ranks learn of `--describe` and `--evaluate`."""
        paths = [str(path.absolute()) for path in options.evaluate or ()]
        told = {DESCRIBE_VARIABLE: options.describe and "yes", EVALUATE_VARIABLE: paths and json.dumps(paths)}
        for name in told:  # a shell may have passed them on
            os.environ.pop(name, None)
        with environment({name: str(value) for name, value in told.items() if value}):
            yield

    def show_result(self, options: argparse.Namespace, state: SiteState, run_folder: Path) -> int | None:
        """The table of `--describe` or `--evaluate`."""
        if options.evaluate:
            print_evaluation(run_folder)
            lacking = state.sums and state.sums.rows_lacking
            for told in (*state.warnings, *([lacking.in_words] if lacking else ())):
                print(f"p2pcodistill: {escaped(told)}", file=sys.stderr)
            return 0 if lacking is None else ConfigError.exit_status
        if options.describe:
            print_table_one(run_folder)
        return None

    def export(self, run: RunPaths, digest: str, folder: Path) -> Path | None:
        """See `export_checkpoint`."""
        from p2pcodistill.training.trainer.export import export_checkpoint

        return export_checkpoint(run, digest, folder)
