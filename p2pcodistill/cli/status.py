"""The command `status`: how a site is doing, from its run folder."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.assembly.features import each_feature
from p2pcodistill.cli.parsing import Commands

_EPILOG = """\
examples:
  p2pcodistill status runs/trial-berlin
  p2pcodistill status runs/trial-berlin --all
  p2pcodistill status runs/trial-berlin --json
"""


def add_status(commands: Commands) -> None:
    """Add this command to those of the command line."""
    status = commands.add_parser(
        "status",
        description="Show the progress and health of a site: its step and loss, its teachers and the age of their "
        "checkpoints, its connections, rejected messages and disk use. The command only reads the run folder, "
        "so you can call it at any time, also after the node has exited.",
        epilog=_EPILOG,
    )
    status.add_argument(
        "run",
        metavar="RUN",
        type=Path,
        help="the run folder of a node, of a simulation (shows one line per site) or of a study (one line per run)",
    )
    status.add_argument(
        "--all",
        action="store_true",
        help="show all members of the run and whether each has gained, from the status cards that they publish",
    )
    status.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    status.set_defaults(call=_status)


def _status(options: argparse.Namespace) -> int:
    from p2pcodistill.core.runfolder import STUDY_FILE
    from p2pcodistill.report.part import parts_of
    from p2pcodistill.report.terminal.status import show_status

    features = each_feature() if (options.run / STUDY_FILE).is_file() else ()
    if any(part.show_status(options.run, options.json, sys.stdout) for part in parts_of(features)):
        return 0
    if options.all:
        from p2pcodistill.report.federation import show_federation

        return show_federation(options.run, as_json=options.json, stream=sys.stdout)
    return show_status(options.run, as_json=options.json, stream=sys.stdout)
