"""The command `simulate`: runs a scenario on this machine."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, add_set, require_file_first
from p2pcodistill.errors import ConfigError

_EPILOG = """\
examples:
  p2pcodistill simulate pair
  p2pcodistill simulate simulations/pair.toml --data corpus/
  p2pcodistill simulate --resume latest

A simulation that was stopped, be it by Ctrl-C, kill or a reboot, can be resumed in
its run folder. Arms and trials that had finished are not run again.
"""


def add_simulate(commands: Commands) -> None:
    """Add this command to those of the command line."""
    simulate = commands.add_parser(
        "simulate",
        usage="%(prog)s [FILE] [options]",
        help="run several sites on this machine and compare them with baselines",
        description="Run a scenario on this machine, with real nodes or in virtual time, and write a report.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    simulate.add_argument(
        "file",
        metavar="FILE",
        nargs="?",
        type=Path,
        help="the scenario: a file (TOML), or the name of one in simulations/, such as pair",
    )
    simulate.add_argument(
        "--resume",
        metavar="RUN",
        type=Path,
        help="resume a simulation that was stopped, given its run folder, or 'latest' for the newest one",
    )
    simulate.add_argument(
        "--data",
        metavar="PATH",
        nargs="+",
        action="extend",
        type=Path,
        help="files or folders of text to use instead of the scenario's data",
    )
    simulate.add_argument(
        "--runs",
        metavar="FOLDER",
        type=Path,
        default=Path("runs"),
        help="folder in which run folders are created (default: runs)",
    )
    simulate.add_argument(
        "--namespaces",
        action="store_true",
        help="give each codistilling site its own network namespace and address (Linux, as root)",
    )
    add_set(simulate)
    simulate.set_defaults(call=_simulate)


def _simulate(options: argparse.Namespace) -> int:
    from p2pcodistill.simulation.processes.run import resume, simulate

    require_file_first(options.file, options.data)
    if options.resume is not None:
        for given, flag in (
            (options.file, "FILE"),
            (options.set, "--set"),
            (options.data, "--data"),
            (options.namespaces, "--namespaces"),
        ):
            if given:
                raise ConfigError(
                    f"--resume continues the scenario in the run folder as it was started: leave out {flag}"
                )
        return resume(options.resume, run_root=options.runs, stream=sys.stdout)
    if options.file is None:
        raise ConfigError("simulate needs a scenario: pass FILE, or --resume RUN to continue one")
    return simulate(
        options.file,
        data=options.data or (),
        overrides=options.set,
        run_root=options.runs,
        stream=sys.stdout,
        in_namespaces=options.namespaces,
    )
