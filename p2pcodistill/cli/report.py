"""The command `report`: writes the report of a run again, or compares several runs."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands

_EPILOG = """\
A run folder is what 'p2pcodistill simulate' or 'p2pcodistill node' writes, such
as runs/latest. The run may be finished, stopped or still running.

with one RUN:
  Prints the table of results and rebuilds report.html from the folder's logs.
  For a site, outgoing.csv lists every masked sum and checkpoint frame it sent.
  For a study, the report compares each site's models across folds and seeds.

with several RUNs:
  Compares the runs: loss curves over steps, seconds and bytes, the differences
  from a baseline for each seed, and the settings in which the runs differ. Runs
  with a different task or different validation data are shown separately.

examples:
  p2pcodistill report runs/latest
  p2pcodistill report fast=runs/pair-20261120-103000 \\
      slow=runs/pair-20261121-091500 --baseline fast:alone
"""


def add_report(commands: Commands) -> None:
    """Add this command to those of the command line."""
    report = commands.add_parser(
        "report",
        description="Write the HTML report of a run, or a report that compares several runs.",
        epilog=_EPILOG,
    )
    report.add_argument(
        "runs",
        metavar="RUN",
        nargs="+",
        help="a run folder, or NAME=FOLDER to label the run in tables and plots",
    )
    report.add_argument(
        "--baseline",
        metavar="RUN[:ARM]",
        help="the run and arm (training mode) to compare the others with (default: the local-only baseline of the "
        "first RUN); with a single RUN, give only ARM",
    )
    report.add_argument(
        "--out",
        metavar="FOLDER",
        type=Path,
        help="where to write the report (default: the run folder, or a temporary folder if that is read-only; for "
        "several runs, next to the first)",
    )
    report.set_defaults(call=_report)


def _report(options: argparse.Namespace) -> int:
    from p2pcodistill.report.runs import report_runs

    return report_runs(options.runs, baseline=options.baseline, out=options.out, stream=sys.stdout)
