"""The command `job`: one rank of a site that trains its built-in task on several machines."""

from __future__ import annotations

import argparse
import logging
import os
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands
from p2pcodistill.errors import UserError

_EPILOG = """\
example, on each machine, with its own --node-rank:
  export P2PCODISTILL_NODE=tcp://head:5610 P2PCODISTILL_JOB_KEY=berlin.job
  torchrun --nnodes 2 --node-rank 0 --master-addr gpu1 --nproc-per-node 8 \\
      -m p2pcodistill job berlin.toml
"""


def add_job(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "job",
        description="Run one rank of a built-in task under torchrun, for a site that trains on several machines. The "
        "site's file needs the tables [task] and [job]. Every machine needs that file, the data, and the same "
        "--folder.",
        epilog=_EPILOG,
    )
    parser.add_argument("file", metavar="FILE", type=Path, help="the site's configuration file (TOML)")
    parser.add_argument(
        "--folder",
        metavar="FOLDER",
        type=Path,
        help="folder for training checkpoints and the model (default: $P2PCODISTILL_RUN_FOLDER, or else the run "
        "folder's name followed by -job)",
    )
    parser.set_defaults(call=_job)


def _job(options: argparse.Namespace) -> int:
    from p2pcodistill.cli.site_file import read_site_file
    from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE, run_folder_of
    from p2pcodistill.training.trainer.job import prepare_job
    from p2pcodistill.training.trainer.main import run_and_exit, train

    config, base_folder = read_site_file(options.file), options.file.parent
    folder = (
        options.folder or os.environ.get(RUN_FOLDER_VARIABLE) or f"{run_folder_of(config, base_folder)}-job"
    )
    spec = prepare_job(config, base_folder, Path(folder))
    logging.basicConfig(format="%(asctime)s %(levelname)s: %(message)s")

    def run() -> int:
        try:
            train(spec)
        except UserError as error:
            print(f"p2pcodistill: {error}", file=sys.stderr)
            return error.exit_status
        if os.environ.get("RANK", "0") == "0":
            print(f"training checkpoints and, once it has finished, the model: {folder}")
        return 0

    run_and_exit(run)
