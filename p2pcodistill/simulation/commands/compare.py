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
  p2pcodistill compare task.toml notes.csv --dirichlet 0.1 --sites 4 \\
      --seeds 0 1 2
  p2pcodistill compare task.toml notes.csv --sizes 1500 300 100 --test test.csv

Without --split-column or --test, a fifth of each site's examples is held out
for testing. If FILE defines [[arms]], as a scenario does, these training modes
are compared instead.
"""


def add_compare(commands: Commands) -> None:
    """Add the command to those of the command line."""
    parser = commands.add_parser(
        "compare",
        description="Partition a table among simulated sites, and compare these models at each site: a local-only "
        "baseline, FedAvg, the global model, a personalised model that is distilled from the global one, and "
        "a model trained centrally on the pooled data.",
        epilog=_EPILOG,
    )
    parser.add_argument(
        "file",
        metavar="FILE",
        type=Path,
        help="a TOML file with [task], and optionally [training] and [global_model]",
    )
    parser.add_argument(
        "data", metavar="DATA", type=Path, nargs="*", help="the tables to partition (default: task.data)"
    )
    how = parser.add_mutually_exclusive_group(required=True)
    how.add_argument(
        "--site-column",
        metavar="COLUMN",
        help="partition by this column, which names the site of each example",
    )
    how.add_argument(
        "--dirichlet",
        metavar="ALPHA",
        type=float,
        help="partition each class by a Dirichlet draw: 0.1 gives strong label skew, and 100 almost IID sites",
    )
    how.add_argument(
        "--sizes",
        metavar="ROWS",
        type=int,
        nargs="+",
        help="partition at random, into sites with these numbers of examples",
    )
    parser.add_argument(
        "--sites", metavar="N", type=int, help="the number of sites for --dirichlet (default: 4)"
    )
    parser.add_argument(
        "--sample",
        metavar="N",
        type=int,
        help="use only a random sample of N examples (or groups of examples)",
    )
    test = parser.add_mutually_exclusive_group()
    test.add_argument(
        "--split-column", metavar="COLUMN", help="the column that marks each example as train or test"
    )
    test.add_argument(
        "--test", metavar="DATA", type=Path, nargs="+", default=[], help="test all models on these tables"
    )
    parser.add_argument(
        "--seeds",
        metavar="SEED",
        type=int,
        nargs="+",
        default=[0],
        help="repeat the comparison with each of these seeds (default: 0)",
    )
    add_set(parser, "override a key of FILE")
    parser.add_argument(
        "--runs",
        metavar="FOLDER",
        type=Path,
        default=Path("runs"),
        help="folder in which the run folder is created (default: runs)",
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
