"""The command `report`: writes the report of a run again, or compares several runs."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands

_EPILOG = """\
A run folder is what 'p2pcodistill simulate' or 'p2pcodistill node' writes, such as
runs/latest. The run may have finished, have been stopped, or still be running.

one RUN:
  Prints its table and writes its report.html again, from what the folder holds.
  For a site, outgoing.csv lists each sum and frame that has left it.
  For a study, it compares each site's models over the folds and seeds.

several RUNs:
  Compares them: loss curves over steps, seconds and bytes; tables with the
  differences to a baseline for each seed; and the settings in which the runs
  differ. Runs with another task or other held-out data are shown separately.

examples:
  p2pcodistill report runs/latest
  p2pcodistill report fast=runs/pair-20261120-103000 \\
      slow=runs/pair-20261121-091500 --baseline fast:alone
"""


def add_report(commands: Commands) -> None:
    """Add this command to those of the command line."""
    report = commands.add_parser(
        "report",
        help="write the report of a run again, or compare several runs",
        description="Write the report of a run again, or compare several runs.",
        epilog=_EPILOG,
    )
    report.add_argument(
        "runs",
        metavar="RUN",
        nargs="+",
        help="a run folder, or NAME=FOLDER to give the run a name in tables and figures",
    )
    report.add_argument(
        "--baseline",
        metavar="RUN[:ARM]",
        help="what to compare the others with (default: the first lone arm of the first RUN); with a single RUN, only ARM",
    )
    report.add_argument(
        "--out",
        metavar="FOLDER",
        type=Path,
        help="folder for the report (default: the RUN, or a temporary one if read-only; for several, beside the first)",
    )
    report.set_defaults(call=_report)


def _report(options: argparse.Namespace) -> int:
    from p2pcodistill.report.runs import report_runs

    return report_runs(options.runs, baseline=options.baseline, out=options.out, stream=sys.stdout)
