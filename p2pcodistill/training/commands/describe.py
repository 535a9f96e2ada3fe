"""`node --describe`: the ranks only write Table 1, and the command prints it."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.regression.paper_table import (
    TABLE_ONE_FILE,
    TABLE_ONE_PAGE,
    read_table_one,
    terminal_lines,
)


def require_describable(config: NodeConfig) -> None:
    """Raise ConfigError unless the site has a table, and has agreed to sums."""
    if not config.uses_task or not isinstance(config.task, TableConfig):
        raise ConfigError("--describe is for sites whose node runs the task table itself: leave it out here")
    if config.sums is None or (config.peers and config.global_model is None):
        raise ConfigError(
            "--describe needs the tables [sums] and [global_model]: add them to the files of all members"
        )


def print_table_one(run_folder: Path) -> None:
    """Print the table that the ranks have written. Raises OSError."""
    print("", *terminal_lines(read_table_one(run_folder / TABLE_ONE_FILE)), sep="\n")
    print(
        f"This table is in the run folder, as {TABLE_ONE_FILE} and, laid out for a paper, as {TABLE_ONE_PAGE}."
    )
