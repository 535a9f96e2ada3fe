"""The command `compare`: whether training together would pay, tried on one machine before anybody is asked."""

from __future__ import annotations

import argparse
import math
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, add_set
from p2pcodistill.errors import ConfigError

_EPILOG = """\
examples:
  p2pcodistill compare task.toml patients.csv --site-column hospital
  p2pcodistill compare task.toml notes.csv --dirichlet 0.1 --sites 4 --seeds 0 1 2
  p2pcodistill compare task.toml notes.csv --sizes 1500 300 100 --test test.csv

A fifth of each site's rows are kept for the test, unless --split-column or --test
says otherwise. If FILE has [[arms]], as in a scenario, these are compared instead.
"""


def add_compare(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "compare",
        help="try on one table whether training together pays",
        description="Deal the rows of a table to simulated sites. Train each site alone, all by FedAvg, all with the\n"
        "global model, and one model on the pooled data. Codistil each site's own model from the global\n"
        "one. Report how good each is, site by site.",
        epilog=_EPILOG,
    )
    parser.add_argument(
        "file",
        metavar="FILE",
        type=Path,
        help="a TOML file with [task], and optionally [training] and [global_model]",
    )
    parser.add_argument(
        "data", metavar="DATA", type=Path, nargs="*", help="tables to deal (default: task.data)"
    )
    how = parser.add_mutually_exclusive_group(required=True)
    how.add_argument(
        "--site-column", metavar="COLUMN", help="the column that says which site a row belongs to"
    )
    how.add_argument(
        "--dirichlet",
        metavar="ALPHA",
        type=float,
        help="deal each label by a Dirichlet draw: 0.1 gives strong label skew, 100 almost IID sites",
    )
    how.add_argument(
        "--sizes", metavar="ROWS", type=int, nargs="+", help="deal at random, to sites of these sizes"
    )
    parser.add_argument(
        "--sites", metavar="N", type=int, help="the number of sites for --dirichlet (default: 4)"
    )
    parser.add_argument(
        "--sample", metavar="N", type=int, help="deal only N rows (or groups of rows), chosen at random"
    )
    test = parser.add_mutually_exclusive_group()
    test.add_argument(
        "--split-column", metavar="COLUMN", help="the column that says train or test for each row"
    )
    test.add_argument(
        "--test", metavar="DATA", type=Path, nargs="+", default=[], help="test all models on these tables"
    )
    parser.add_argument(
        "--seeds", metavar="SEED", type=int, nargs="+", default=[0], help="train once with each (default: 0)"
    )
    add_set(parser, "override a key of FILE")
    parser.add_argument(
        "--runs",
        metavar="FOLDER",
        type=Path,
        default=Path("runs"),
        help="where to keep everything (default: runs)",
    )
    parser.set_defaults(call=_compare, folder=None, is_brief=False)


def _compare(options: argparse.Namespace) -> int:
    if options.sites is not None and options.dirichlet is None:
        raise ConfigError("--sites is for --dirichlet: leave it out")
    if options.dirichlet is not None and not 0 < options.dirichlet < math.inf:
        raise ConfigError(f"--dirichlet has to be greater than 0, not {options.dirichlet}")
    if (
        min(options.sizes or [1]) < 1
        or (options.sample is not None and options.sample < 1)
        or min(options.seeds) < 0
    ):
        raise ConfigError("--sizes and --sample have to be at least 1, and --seeds at least 0")

    from p2pcodistill.simulation.comparison.dealing import MAX_SITES, Dealing
    from p2pcodistill.simulation.comparison.run import ComparisonRequest, compare

    num_sites = 4 if options.sites is None else options.sites
    if not 2 <= num_sites <= MAX_SITES:
        raise ConfigError(f"--sites has to be from 2 to {MAX_SITES}, not {num_sites}")
    comparison = ComparisonRequest(
        options.file,
        options.data,
        Dealing(
            num_sites, options.dirichlet, options.sizes or (), seed=options.seeds[0], max_units=options.sample
        ),
        site_column=options.site_column,
        split_column=options.split_column,
        test=options.test,
        seeds=options.seeds,
        overrides=options.set,
        folder=options.folder,
        is_brief=options.is_brief,
    )
    return compare(comparison, run_root=options.runs, stream=sys.stdout)
