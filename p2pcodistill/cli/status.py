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
        help="show how a site is doing, from another terminal",
        description="Show how a site is doing: steps, loss, teachers and their age, links, refusals, disk. It reads the run "
        "folder, and may be called at any time, also when the node has ended.",
        epilog=_EPILOG,
    )
    status.add_argument(
        "run",
        metavar="RUN",
        type=Path,
        help="the run folder of a node, or of a simulation: a line for each site; or of a study: a row for each run",
    )
    status.add_argument(
        "--all",
        action="store_true",
        help="show all members of the run, as far as their cards tell, and who gained",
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
